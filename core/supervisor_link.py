"""A worker's end of the socket to its supervisor, usually a ``WorkerGroup``.

The worker sends one JSON array per line: a ``Report`` and its text. The supervisor sends single
bytes. A worker that sends nothing is still restarted when it exits, and killed with its supervisor.
"""

import asyncio
import json
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum

DRAIN = b"D"
"""Finish the running steps, however long they take, and exit."""
CONNECTION = b"+"
"""Serve the attached connection. Report ``RECEIVED``, and send an empty line when it closes."""
PING = b"?"
"""Report ``ALIVE``, which shows that the event loop is running."""

_SEND_S = 5.0


class Report(StrEnum):
    """The types of message that a worker sends to its supervisor."""

    READY = "ready"  # The text lists the worker's services.
    PROBLEM = "problem"  # The text explains why the worker can't become ready.
    REPLACE = "replace"  # The text explains why the worker should be replaced.
    STOPPED = "stopped"  # The worker has no work left, and is about to exit.
    RUNNING = "running"  # The text lists an isolated worker's steps as JSON.
    ALIVE = "alive"  # The text is the ping timeout in milliseconds, or 0 for none.
    RECEIVED = "received"  # a connection has arrived, so the supervisor can close its own copy


class SupervisorLink:
    """Sends reports from any thread, and receives the supervisor's commands on the event loop."""

    current: "SupervisorLink | None" = None

    def __init__(self, descriptor: int) -> None:
        self.draining = asyncio.Event()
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
            elif order != CONNECTION:
                self.draining.set()
            if not order:  # the supervisor is gone
                self._loop.remove_reader(self._receiver.fileno())
                return

    def close(self) -> None:
        """Reports that the worker is about to exit."""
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
