"""The supervisor's handle for one worker: its process, its output and its reports."""

import asyncio
import json
import os
import socket
import subprocess
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress

from perdure.core.processes.child_process import Child, describe_exit, fork_child, start_child
from perdure.core.processes.record_frames import bind_to_pipe, decode_line, is_line_too_long
from perdure.core.processes.supervisor_link import CONNECTION, DRAIN, PING, RETURN, STAND_BY, Report
from perdure.core.structured_logging import logger

log = logger("handlers")

# The ping interval, and how long a worker may miss pings before a warning is logged.
HANDLER_PING_MS = 1_000
HANDLER_UNRESPONSIVE_MS = 30_000


Show = Callable[[str, list[bytes]], None]
"""Receives a worker's name and lines of its output, without line ends. It must not block."""

_READ_BYTES = 16 * 1024  # small, so that a flood of output doesn't hold up the event loop
_FINAL_READS = 64  # enough for a full pipe; a descendant that escaped may write forever
_LAST_LINES = 20


class WorkerFailed(Exception):
    """A new worker failed to become ready. The message explains why."""


class WorkerProcess:
    """A worker process. Start it with ``spawn`` or ``fork``, and then await ``watch``.

    ``outputs`` maps the file descriptors to capture (1, 2 or both) to callbacks. Descriptors with
    the same callback share a pipe, and descriptors that aren't captured are inherited.

    Raises:
        OSError: No file descriptors are available.
    """

    child: Child

    def __init__(self, name: str, outputs: Mapping[int, Show]) -> None:
        self.name = name
        self.services: list[str] | None = None  # known once it is ready
        self.deployment = ""  # known once it has registered
        self.is_connected = False
        self.problem = ""
        self.connection_count = 0
        self.on_report: Callable[[Report, str], None] = lambda _, __: None
        self.was_frozen = False  # True if the worker was killed for missing pings.
        self._has_stopped = False  # It has reported that it is about to exit.
        self._is_overdue = False  # It has been killed for not exiting in time.
        self._frozen_ms_max = 0
        self._ping_age_ms: int | None = None  # None once the last ping has been answered
        self._last_lines = deque[bytes](maxlen=_LAST_LINES)
        self._readers = list[_LineReader]()
        self._passed = deque[socket.socket]()  # connections that the worker hasn't received yet
        with ExitStack() as ours, ExitStack() as theirs:
            self._channel, self._their_channel = socket.socketpair()
            ours.enter_context(self._channel).setblocking(False)
            theirs.enter_context(self._their_channel)
            writers = dict[Show, int]()
            for show in set(outputs.values()):
                reader, writers[show] = os.pipe()
                ours.callback(os.close, reader)
                theirs.callback(os.close, writers[show])
                self._readers.append(_LineReader(reader, self._recording(show)))
            self._readers.append(
                _LineReader(self._channel.fileno(), self._on_reports, cuts_lines=False)
            )
            self._streams = {number: writers[show] for number, show in outputs.items()}
            self._ours, self._theirs = ours.pop_all(), theirs.pop_all()

    @property
    def is_ready(self) -> bool:
        return self.services is not None and self.child.exit_code is None

    @property
    def is_unresponsive(self) -> bool:
        """True if the worker has missed pings for long enough to warrant a warning."""
        limit_ms = min(HANDLER_UNRESPONSIVE_MS, self._frozen_ms_max)
        return self._ping_age_ms is not None and self._ping_age_ms >= limit_ms

    def spawn(
        self,
        command: Sequence[str],
        env: Mapping[str, str],
        *,
        shares_stdin: bool = False,
        directory: str = "",
    ) -> None:
        """Starts the worker by running ``command`` in a child process.

        The file descriptor for the worker's ``SupervisorLink`` is appended as the last argument.
        """
        with self._theirs, ExitStack() as on_failure:
            on_failure.push(self._ours)
            channel = self._their_channel.fileno()
            self.child = start_child(
                [*command, str(channel)],
                pass_fds=[channel],
                stdin=None if shares_stdin else subprocess.DEVNULL,
                stdout=self._streams.get(1),
                stderr=self._streams.get(2),
                env=bind_to_pipe(env, self._streams.get(2)),
                directory=directory,
            )
            on_failure.pop_all()

    def fork(self) -> int | None:
        """Starts the worker by forking this process.

        Returns None in the parent, and the file descriptor for ``SupervisorLink`` in the child.
        """
        with self._theirs, self._ours:
            if (child := fork_child()) is not None:
                self.child, self._ours = child, self._ours.pop_all()
                return None
            for number, writer in self._streams.items():
                os.dup2(writer, number)
            return self._their_channel.detach()

    async def watch(self) -> int:
        """Forwards output and reports until the process exits, and returns its exit code.

        The worker is killed if it misses pings for longer than the timeout that it has reported.
        """
        with self._ours:
            for reader in self._readers:
                reader.start()
            pinging = asyncio.create_task(self._ping(), name=f"{self.name}.ping")
            try:
                return await self.child.wait()
            finally:
                pinging.cancel()
                self.child.kill()  # if the wait was cancelled
                for reader in self._readers:
                    reader.finish()
                while self._passed:
                    self._passed.popleft().close()

    def drain(self) -> None:
        """Tells the worker to finish its steps and exit."""
        self._order(DRAIN)

    def stand_by(self) -> None:
        """Tells the worker to finish its steps, disconnect, and wait for another order."""
        self._order(STAND_BY)

    def resume(self) -> None:
        self._order(RETURN)

    def _order(self, order: bytes) -> None:
        try:
            self._channel.send(order)
        except OSError:  # The socket is full, but EOF also makes the worker drain.
            with suppress(OSError):
                self._channel.shutdown(socket.SHUT_WR)

    def kill_after(self, delay_s: float) -> None:
        """Kills the worker if it is still running after the delay, and logs why."""
        asyncio.get_running_loop().call_later(delay_s, self._kill_overdue)

    def _kill_overdue(self) -> None:
        if self.child.exit_code is not None or self._is_overdue:
            return
        self._is_overdue = True
        reason = (
            "it finished its work, but a thread or an exit handler kept it from exiting"
            if self._has_stopped
            else "it was still running after its grace period"
        )
        log.warning("handlers.killed", process=self.name, pid=self.child.pid, reason=reason)
        self.child.kill()

    def give(self, connection: socket.socket) -> bool:
        """Passes a connection to the worker. Returns False if it can't take one now.

        On success, the caller must not close the connection. This object closes it once the worker
        has received it, because macOS may shut down a socket whose only reference is in transit.
        """
        try:
            socket.send_fds(self._channel, [CONNECTION], [connection.fileno()])
        except OSError:
            return False
        self._passed.append(connection)
        self.connection_count += 1
        return True

    def describe_failure(self) -> str:
        """Returns why the worker has failed, or an empty string if it hasn't."""
        if self.problem or self.child.exit_code is None:
            return self.problem
        outputs = (each for line in self._last_lines for each in decode_line(line))
        texts = ("\n".join(filter(None, (each.text, each.exception))) for each in outputs)
        lines = [line for text in texts for line in text.split("\n")][-_LAST_LINES:]
        return "\n".join([*lines, f"the worker exited ({describe_exit(self.child.exit_code)})"])

    async def _ping(self) -> None:
        """Pings the worker periodically, and kills it if a ping goes unanswered for too long.

        The time is measured by counting sleep intervals. A clock would make the worker look frozen
        after both processes had been suspended.
        """
        while not self.was_frozen:
            await asyncio.sleep(HANDLER_PING_MS / 1000)
            if self._ping_age_ms is not None:
                self._on_missed_ping(self._ping_age_ms + HANDLER_PING_MS)
            elif self._frozen_ms_max:
                with suppress(OSError):
                    self._channel.send(PING)
                    self._ping_age_ms = 0

    def _on_missed_ping(self, age_ms: int) -> None:
        was_reported, self._ping_age_ms = self.is_unresponsive, age_ms
        name, pid, limit_ms = self.name, self.child.pid, self._frozen_ms_max
        if self.is_unresponsive and not was_reported:
            log.warning("handlers.unresponsive", process=name, pid=pid, limit_ms=limit_ms)
        if age_ms >= limit_ms:
            log.error("handlers.frozen", process=name, pid=pid, frozen_ms=age_ms)
            self.was_frozen = True
            self.child.kill()

    def _recording(self, show: Show) -> Callable[[list[bytes]], None]:
        def record(lines: list[bytes]) -> None:
            self._last_lines.extend(lines)
            show(self.name, lines)

        return record

    def _on_reports(self, lines: list[bytes]) -> None:
        for line in lines:
            if not line:
                self.connection_count -= 1
                continue
            try:
                kind, text = json.loads(line)
                report = Report(kind)
            except ValueError:  # The worker died while writing, or runs a newer release.
                continue
            if report is Report.RECEIVED:
                self._passed.popleft().close()
                continue
            if report is Report.ALIVE:
                self._frozen_ms_max, self._ping_age_ms = int(text), None
                continue
            if report is Report.READY:
                self.services, self.problem, self.is_connected = text.split(), "", True
            elif report is Report.REGISTERED:
                self.deployment = text
            elif report is Report.DISCONNECTED:
                self.is_connected = False
            elif report is Report.STOPPED:  # it answers no more pings
                self._has_stopped = True
                self._frozen_ms_max, self._ping_age_ms = 0, None
            elif report is Report.PROBLEM and self.services is None:
                self.problem = text
            self.on_report(report, text)


class _LineReader:
    """Reads a pipe or socket on the event loop, and passes complete lines to ``on_lines``.

    With ``cuts_lines``, an unfinished line is passed on early once it is too long.
    """

    def __init__(
        self,
        descriptor: int,
        on_lines: Callable[[list[bytes]], None],
        *,
        cuts_lines: bool = True,
    ) -> None:
        self._descriptor = descriptor
        self._on_lines = on_lines
        self._cuts_lines = cuts_lines
        self._rest = b""

    def start(self) -> None:
        os.set_blocking(self._descriptor, False)
        asyncio.get_running_loop().add_reader(self._descriptor, self._read)

    def finish(self) -> None:
        """Delivers the remaining output, including a partial line, without waiting for EOF."""
        for _ in range(_FINAL_READS):
            if not self._read():
                break
        asyncio.get_running_loop().remove_reader(self._descriptor)
        if self._rest:
            self._on_lines([self._rest])

    def _read(self) -> bool:
        try:
            data = os.read(self._descriptor, _READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        if not data:
            asyncio.get_running_loop().remove_reader(self._descriptor)
            return False
        *lines, self._rest = (self._rest + data).split(b"\n")
        if self._cuts_lines and is_line_too_long(self._rest):
            lines, self._rest = [*lines, self._rest], b""
        if lines:
            self._on_lines(lines)
        return True
