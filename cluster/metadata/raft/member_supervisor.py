"""Runs a node's metadata member as a child process, and restarts it unless its disk has failed.

A Raft leader has to send heartbeats every 50 ms. In a separate process, it can do so even while the
node's event loop is busy, and its disk syncs don't delay the node. The process exits when its
standard input is closed, and is killed if the node dies.
"""

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Sequence

from perdure.cluster.metadata.raft.member_pipe import MemberPipe
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import DataDirectoryUnwritable
from perdure.core.processes.child_process import Child, start_child
from perdure.core.processes.own_release import find_python
from perdure.core.retry import RestartBackoff, with_jitter
from perdure.core.structured_logging import logger

log = logger("metadata")

# The bounds of the backoff between restarts.
METADATA_RESTART_FIRST_MS = 100
METADATA_RESTART_MAX_MS = 10_000
# If its disk fails, the process exits with the sum of this and the system's error number.
EXIT_DISK_FAILED = 100


_STOP_S = 5.0

# With -P, files in the working directory can't shadow modules.
MEMBER_COMMAND = (sys.executable, "-P", "-m", "perdure.cluster.metadata.raft.member_process")


class MemberProcess:
    """Supervises a metadata member process.

    ``settings`` is written to the process as its first line of input. Send requests through
    ``pipe``, and cancel ``run`` to stop the process.
    """

    def __init__(
        self,
        settings: bytes,
        clock: Clock,
        entropy: Entropy,
        command: Sequence[str] = MEMBER_COMMAND,
    ) -> None:
        self.pipe = MemberPipe()
        self._settings = settings
        self._clock = clock
        self._entropy = entropy
        self._command = command
        self.starts = 0
        self.process_id: int | None = None

    async def run(self) -> None:
        """Starts the process, and restarts it with exponential backoff until cancelled.

        Raises:
            DataDirectoryUnwritable: The member's disk failed, so the node has to stop.
        """
        backoff = RestartBackoff(METADATA_RESTART_FIRST_MS, METADATA_RESTART_MAX_MS)
        while True:
            started = self._clock.monotonic()
            code: int | str
            try:
                code = await self._run_child()
            except OSError as failure:  # the system can't start a process now
                code = str(failure)
            if isinstance(code, int) and code > EXIT_DISK_FAILED:
                raise DataDirectoryUnwritable(
                    "the node stops because its metadata member can't write to the data directory "
                    f"({os.strerror(code - EXIT_DISK_FAILED)}): check the disk and the directory's "
                    "permissions, then restart the node"
                )
            lifetime_s = self._clock.monotonic() - started
            delay_ms = with_jitter(backoff.next_delay_ms(lifetime_s), self._entropy)
            log.warning("metadata.process.ended", code=code, restart_ms=int(delay_ms))
            await asyncio.sleep(delay_ms / 1000)

    async def _run_child(self) -> int:
        """Runs the process once and returns its exit code."""
        self.starts += 1
        program, *arguments = self._command
        child = await _spawn([find_python() if program == sys.executable else program, *arguments])
        self.process_id = child.pid
        log.info("metadata.process.started", process=child.pid, starts=self.starts)
        try:
            # The process may end before it reads its settings. uvloop reports that as a
            # RuntimeError.
            with contextlib.suppress(ConnectionError, RuntimeError):
                child.stdin.write(self._settings + b"\n")
            await self.pipe.connect(child.stdin, child.stdout)
            return await child.wait()
        finally:
            self.process_id = None
            await _stop(child)


class _PipedChild:
    """A child process with connections to its standard input and output."""

    def __init__(
        self,
        child: Child,
        stdin: asyncio.WriteTransport,
        stdout: asyncio.StreamReader,
        connections: contextlib.ExitStack,
    ) -> None:
        self.pid, self.kill = child.pid, child.kill
        self.stdin, self.stdout = stdin, stdout
        self._child, self._connections = child, connections

    async def wait(self) -> int:
        code = await self._child.wait()
        self._connections.close()
        return code


async def _spawn(command: Sequence[str]) -> _PipedChild:
    with contextlib.ExitStack() as theirs, contextlib.ExitStack() as ours:

        async def connect(protocol: asyncio.Protocol) -> tuple[asyncio.Transport, int]:
            # Use a socket pair, because uvloop closes a pipe's descriptor twice, and another thread
            # may have reused the number in between.
            near, far = socket.socketpair()
            theirs.enter_context(far)
            ours.enter_context(near)
            loop = asyncio.get_running_loop()
            transport, _ = await loop.create_unix_connection(lambda: protocol, sock=near)
            ours.callback(transport.abort)
            return transport, far.fileno()

        stdout = asyncio.StreamReader()
        stdin, their_input = await connect(asyncio.Protocol())
        _, their_output = await connect(asyncio.StreamReaderProtocol(stdout))
        child = start_child(command, stdin=their_input, stdout=their_output)
        return _PipedChild(child, stdin, stdout, ours.pop_all())


async def _stop(child: _PipedChild) -> None:
    child.stdin.close()
    try:
        async with asyncio.timeout(_STOP_S):
            await child.wait()
    except TimeoutError:
        child.kill()
        await child.wait()
