"""The worker's side of the control socket between a worker process and its supervisor.

The supervisor, usually a ``WorkerGroup``, sends single-byte commands. The worker sends reports, one
JSON array per line, such as ``["ready", "Greeter Cart"]``. A worker that never reports is still
restarted when it exits, and killed when its supervisor dies.
"""

import asyncio
import json
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum

DRAIN = b"D"
"""Tells the worker to finish its running steps, however long they take, and then exit."""
STAND_BY = b"S"
"""Like ``DRAIN``, but the worker then stays alive, disconnected, until ``RETURN`` or ``DRAIN``."""
RETURN = b"R"
"""Tells a worker on standby to take work again."""
CONNECTION = b"+"
"""Passes a client connection to the worker, as a file descriptor attached to this byte.

The worker replies with ``Report.RECEIVED``, and sends an empty line when the connection closes.
"""
PING = b"?"
"""Asks the worker to reply with ``Report.ALIVE``, to show that its event loop isn't blocked."""

_SEND_S = 5.0


class Report(StrEnum):
    """The types of message that a worker sends to its supervisor."""

    READY = "ready"  # The text lists the worker's services.
    REGISTERED = "registered"  # The text is the ID of the worker's deployment.
    DISCONNECTED = "disconnected"  # It has no connection to the server until the next READY.
    PROBLEM = "problem"  # The text explains why the worker can't become ready.
    REPLACE = "replace"  # The text explains why the worker should be replaced.
    STOPPED = "stopped"  # The worker has no work left, and is about to exit.
    RUNNING = "running"  # The text lists an isolated worker's steps as JSON.
    ALIVE = "alive"  # The text is the ping timeout in milliseconds, or 0 for none.
    RECEIVED = "received"  # a connection has arrived, so the supervisor can close its own copy


class SupervisorLink:
    """A worker's control connection to its supervisor.

    Reports can be sent from any thread. The supervisor's commands are handled on the event loop.
    """

    current: "SupervisorLink | None" = None

    def __init__(self, descriptor: int) -> None:
        self.draining = asyncio.Event()
        # The latest of ``STAND_BY`` and ``RETURN`` has set one of these, and cleared the other.
        self.standing_by, self.returning = asyncio.Event(), asyncio.Event()
        self.on_connection: Callable[[socket.socket], None] = socket.socket.close
        self._frozen_ms_max = 0
        self._receiver = socket.socket(fileno=descriptor)
        self._receiver.set_inheritable(False)
        self._sender = self._receiver.dup()
        self._sender.settimeout(_SEND_S)
        self._receiver.setblocking(False)
        self._sending = threading.RLock()
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(descriptor, self.receive)
        SupervisorLink.current = self

    def report(self, report: Report, text: str = "") -> None:
        self._send(json.dumps([report, text]).encode() + b"\n")

    def limit_freezes(self, frozen_ms_max: int) -> None:
        """Asks the supervisor to kill this worker if it ignores a ping for ``frozen_ms_max`` ms."""
        self._frozen_ms_max = frozen_ms_max
        self.report(Report.ALIVE, str(frozen_ms_max))

    def report_closed_connection(self) -> None:
        self._send(b"\n")

    def receive(self) -> None:
        """Handles all pending commands from the supervisor."""
        while True:
            try:
                order, descriptors, _, _ = socket.recv_fds(self._receiver, 1, 1)
            except BlockingIOError:
                return
            except OSError:
                order, descriptors = b"", []
            if order == CONNECTION:
                self.report(Report.RECEIVED)
                if not descriptors:  # dropped, because too many files are open
                    self.report_closed_connection()
            for descriptor in descriptors:
                connection = socket.socket(fileno=descriptor)
                connection.set_inheritable(False)
                self.on_connection(connection)
            if order == PING:
                self.report(Report.ALIVE, str(self._frozen_ms_max))
            elif order == STAND_BY:
                self.returning.clear()
                self.standing_by.set()
            elif order == RETURN:
                self.standing_by.clear()
                self.returning.set()
            elif order != CONNECTION:
                self.draining.set()
            if not order:  # the supervisor is gone
                self._loop.remove_reader(self._receiver.fileno())
                return

    def close(self) -> None:
        """Tells the supervisor that this worker is about to exit, and closes the socket."""
        SupervisorLink.current = None
        self.report(Report.STOPPED)
        self._loop.remove_reader(self._receiver.fileno())
        self._receiver.close()
        self._sender.close()

    def _send(self, data: bytes) -> None:
        with self._sending, suppress(OSError):
            self._sender.sendall(data)


def request_replacement(reason: str) -> bool:
    """Asks the supervisor to start another worker, and then to let this one drain.

    It can be called from any thread, and more than once. ``reason`` appears in the log. Returns
    False if this process is not a supervised worker.
    """
    if (link := SupervisorLink.current) is not None:
        link.report(Report.REPLACE, reason)
    return link is not None
