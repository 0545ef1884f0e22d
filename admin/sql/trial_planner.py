"""Plans each statement in a child process before the node does, to find out what it costs.

DataFusion holds the GIL while it optimizes a plan, and can't be interrupted. A process, however,
can be killed. The child is ``trial_process.py``.
"""

import asyncio
import contextlib
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncGenerator
from enum import Enum

import perdure
from perdure.core.errors import PerdureError, QueryTooLarge, QueryUnavailable
from perdure.core.limits import (
    MIB,
    QUERY_PLAN_BLOCKING_MS,
    QUERY_PLAN_CPU_MS,
    QUERY_PLAN_MEMORY_BYTES,
)
from perdure.core.processes.child_process import start_child
from perdure.core.processes.memory import resident_bytes_of
from perdure.core.processes.own_release import find_python
from perdure.core.timer import Timer

# A statement is sent after its length, which takes this many bytes.
LENGTH_BYTES = 4
# How often both processes check the child's resource use during a trial.
CHECK_INTERVAL_S = 0.01
# The child's exit code if its version of perdure isn't the node's.
EXIT_OTHER_VERSION = 3

_MODULE = "perdure.admin.sql.trial_process"
# Starting the child takes up to a second, so it is reused until it has been idle for this long.
_IDLE_S = 600
# The child limits its own CPU time. This timeout is for a child that doesn't get to run.
_RESPONSE_TIMEOUT_S = 60
_ADVICE = (
    "use IN (…) or a join with VALUES instead of a long CASE, and use fewer joins, WITH clauses "
    "and nested expressions"
)


class Response(Enum):
    """What the child sends once it has started, and after each statement."""

    READY = b"r"
    TOO_SLOW = b"s"
    TOO_LARGE = b"l"
    EXITED = b""


class TrialPlanner:
    """Runs one trial at a time, in a child process that is started on demand.

    Statements take turns, so the delays that they cause the node never add up: between any two, the
    node is free for the length of a trial.
    """

    def __init__(self, partition_count: int) -> None:
        self._partition_count = partition_count
        self._process: _Process | None = None
        self._turn = asyncio.Lock()
        self._idle = Timer()
        self._is_closed = False

    @contextlib.asynccontextmanager
    async def admit(self, statement: str) -> AsyncGenerator[None]:
        """Enters the block if the node can afford to plan the statement, which may be invalid.

        The next trial waits for the block, in which the node should plan the statement.

        Raises:
            QueryTooLarge: Planning exceeded a limit, or crashed.
            QueryUnavailable: The child process can't be started, or doesn't respond.
        """
        async with self._turn:
            # A bundled application has no interpreter to start.
            if sys.executable and not getattr(sys, "frozen", False):
                await self._run_trial(statement)
            yield

    def close(self) -> None:
        """Kills the child process. Any trial in progress fails."""
        self._is_closed = True
        self._idle.cancel()
        self._stop()

    async def _run_trial(self, statement: str) -> None:
        self._idle.cancel()
        try:
            async with asyncio.timeout(_RESPONSE_TIMEOUT_S):
                await self._running_process().try_statement(statement)
        except OSError as error:
            self._stop()
            cause = str(error) or f"no response within {_RESPONSE_TIMEOUT_S} seconds"
            raise _unavailable(cause) from error
        finally:
            if self._process is not None:
                self._idle.start(_IDLE_S, self._stop)

    def _running_process(self) -> "_Process":
        if self._is_closed:
            raise QueryTooLarge("the statement was cancelled")
        if self._process is None or self._process.has_exited():
            self._stop()
            self._process = _Process(self._partition_count)
        return self._process

    def _stop(self) -> None:
        if self._process is not None:
            self._process.close()
            self._process = None


class _Process:
    """A child process and the connection to it."""

    def __init__(self, partition_count: int) -> None:
        ours, theirs = socket.socketpair()
        with theirs, contextlib.ExitStack() as on_error:
            on_error.enter_context(ours)
            self._child = start_child(
                [find_python(), "-P", "-m", _MODULE, str(partition_count), perdure.__version__],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            on_error.pop_all()
        ours.setblocking(False)
        self._connection = ours
        self._is_in_use = False
        # None until the child has started.
        self._resident_bytes_max: int | None = None

    def has_exited(self) -> bool:
        return self._child.poll() is not None

    async def try_statement(self, statement: str) -> None:
        """Runs a trial, and kills the child if the trial fails or is cancelled."""
        self._is_in_use = True
        try:
            if self._resident_bytes_max is None:
                await self._wait_until_started()
            with contextlib.ExitStack() as on_error:
                on_error.callback(self._kill)
                await self._send(statement)
                if (response := await self._receive()) is not Response.READY:
                    raise self._refusal(response)
                on_error.pop_all()
        finally:
            self._is_in_use = False
            if self._child.exit_code is not None:
                self._connection.close()

    def close(self) -> None:
        self._kill()
        if not self._is_in_use:  # Otherwise, the event loop is still watching the socket.
            self._connection.close()

    def _kill(self) -> int:
        self._child.kill()
        return self._child.join()

    async def _wait_until_started(self) -> None:
        if await self._receive() is not Response.READY:
            if (code := self._kill()) == EXIT_OTHER_VERSION:
                raise QueryUnavailable(
                    f"this node runs perdure {perdure.__version__}, which is no longer installed, "
                    "so it can't plan statements: restart the node"
                )
            raise _unavailable(f"`python -m {_MODULE}` exited with code {code}")
        self._resident_bytes_max = self._resident_bytes() + QUERY_PLAN_MEMORY_BYTES

    async def _send(self, statement: str) -> None:
        text = statement.encode(errors="replace")
        request = len(text).to_bytes(LENGTH_BYTES) + text
        await asyncio.get_running_loop().sock_sendall(self._connection, request)

    async def _receive(self) -> Response:
        """Waits for a response, and watches the child's memory in the meantime.

        The child can't do that itself while DataFusion holds its GIL.
        """
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._connection.fileno(), readable.set)
        try:
            while not readable.is_set():
                limit = self._resident_bytes_max
                if limit is not None and self._resident_bytes() > limit:
                    return Response.TOO_LARGE
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(CHECK_INTERVAL_S):
                        await readable.wait()
        finally:
            loop.remove_reader(self._connection.fileno())
        try:
            return Response(self._connection.recv(1))
        except ConnectionResetError:  # The child exited before it had read the statement.
            return Response.EXITED

    def _resident_bytes(self) -> int:
        # Without /proc, only the child's own checks apply.
        return resident_bytes_of(self._child.pid) or 0

    def _refusal(self, response: Response) -> PerdureError:
        if response is Response.TOO_LARGE:
            cause = f"needs more than {QUERY_PLAN_MEMORY_BYTES // MIB} MiB of memory"
        elif response is Response.TOO_SLOW:
            cause = f"takes more than {QUERY_PLAN_CPU_MS / 1000:g} s of CPU time"
        elif (code := self._kill()) == -signal.SIGPROF:
            cause = f"would block the node for more than {QUERY_PLAN_BLOCKING_MS / 1000:g} s"
        else:
            return QueryTooLarge(
                f"the process that planned the statement exited with code {code}: retry, and "
                "simplify the statement if this happens again"
            )
        return QueryTooLarge(f"planning the statement {cause}: {_ADVICE}")


def _unavailable(cause: str) -> QueryUnavailable:
    return QueryUnavailable(
        f"the process that plans statements isn't available ({cause}): check that the node has "
        "enough memory and can start processes, then retry"
    )
