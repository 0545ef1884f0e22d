"""Stops the engine processes of a standalone machine together, and completes their backup.

Each partition exists in only one process. If that process exited early, the others could neither
finish their calls nor back them up. They therefore wait for each other in shared memory.
"""

import asyncio
import mmap
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from enum import IntEnum

from perdure.core.clock import Clock
from perdure.core.errors import PerdureError
from perdure.core.limits import ENGINE_STOP_MS
from perdure.core.structured_logging import logger

log = logger("snapshots")

# Added to ``shutdown-timeout``, so that a slow request can't use up the time for the backup.
LAST_BACKUP_MS = ENGINE_STOP_MS // 2
# How long the first process continues to serve the metadata after that deadline.
LATE_EXIT_MS = ENGINE_STOP_MS // 6

_POLL_S = 0.02
_RETRY_S = 0.5


class _Phase(IntEnum):
    RUNNING = 0
    DRAINED = 1  # its ports are closed, and its workers have exited
    READ_ONLY = 2  # its partitions no longer change
    SAVED = 3  # it has completed the backup, or given up
    EXITED = 4


class JointStop:
    """The shared state of a stop. Create it before forking, so that every process inherits it.

    Args:
        names: The engine processes. The first stores the metadata and completes the backup.
        timeout_ms: The ``shutdown-timeout`` setting.
    """

    def __init__(self, names: Sequence[str], timeout_ms: int, clock: Clock) -> None:
        self._names = tuple(names)
        self._timeout_s = (timeout_ms + LAST_BACKUP_MS) / 1000
        self._clock = clock
        self._phases = mmap.mmap(-1, len(names))
        # In monotonic time, or 0 until the stop begins.
        self._deadline = memoryview(mmap.mmap(-1, 8)).cast("d")

    # --- In the supervisor ----------------------------------------------------------------------

    def begin(self, grace_s: float) -> None:
        """Announces that the whole machine is stopping. ``grace_s`` is the time for its workers."""
        self._deadline[0] = self._clock.monotonic() + grace_s + self._timeout_s

    @property
    def has_begun(self) -> bool:
        return bool(self._deadline[0])

    def mark_exited(self, name: str) -> None:
        self._enter(name, _Phase.EXITED)

    # --- In an engine process -------------------------------------------------------------------

    async def join(
        self,
        name: str,
        make_read_only: Callable[[], Awaitable[None]],
        back_up: Callable[[], Awaitable[object]] | None,
    ) -> bool:
        """Returns once the process ``name``, which has stopped serving, may close its partitions.

        A process that is stopping alone returns immediately. ``back_up`` is None if no backup is
        needed. If it doesn't succeed in time, the first process logs an error and returns False.
        """
        if not self.has_begun:
            return True
        first, *others = self._names
        async with self._until_deadline():
            self._enter(name, _Phase.DRAINED)
            await self._wait_for(self._names, _Phase.DRAINED)
            if back_up is not None:
                await make_read_only()
                self._enter(name, _Phase.READ_ONLY)
                await self._wait_for(self._names, _Phase.READ_ONLY)
                if name != first:
                    await self._wait_for([first], _Phase.SAVED)
        if name != first:
            return True
        if reason := await self._save(back_up) if back_up is not None else "":
            advice = f"{reason}. Keep the data directory, and start the server again to back it up"
            log.error("snapshots.backup.incomplete", missing="the latest calls", advice=advice)
        self._enter(name, _Phase.SAVED)
        async with self._until_deadline(LATE_EXIT_MS):
            await self._wait_for(others, _Phase.EXITED)
        return not reason

    async def _save(self, back_up: Callable[[], Awaitable[object]]) -> str:
        """Completes the backup. Returns why that failed, or an empty string."""
        reason = (
            "the upload didn't finish in time: check the object store, or raise shutdown-timeout"
        )
        # The deadline includes the workers' grace period, which may be infinite.
        async with self._until_deadline(), asyncio.timeout(self._timeout_s):
            while True:
                if absent := [n for n in self._names if self._phase(n) is not _Phase.READ_ONLY]:
                    return f"these engine processes didn't take part: {', '.join(absent)}"
                try:
                    await back_up()
                except PerdureError as error:
                    reason = str(error)
                    if not error.retriable:
                        break
                    await asyncio.sleep(_RETRY_S)
                else:
                    return ""
        return reason

    @asynccontextmanager
    async def _until_deadline(self, extra_ms: int = 0) -> AsyncIterator[None]:
        left_s = self._deadline[0] + extra_ms / 1000 - self._clock.monotonic()
        with suppress(TimeoutError):
            async with asyncio.timeout(left_s):
                yield

    async def _wait_for(self, names: Sequence[str], phase: _Phase) -> None:
        while any(self._phase(name) < phase for name in names):  # noqa: ASYNC110 - other processes
            await asyncio.sleep(_POLL_S)

    def _phase(self, name: str) -> _Phase:
        return _Phase(self._phases[self._names.index(name)])

    def _enter(self, name: str, phase: _Phase) -> None:
        self._phases[self._names.index(name)] = phase
