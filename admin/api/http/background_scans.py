"""Runs slow table scans in background tasks, so that requests don't have to wait for them.

Requests with the same cache key share one scan. Unlike with ``SharedResults``, a request can get a
partial result while the scan is still running.
"""

import asyncio
from collections.abc import AsyncGenerator, Hashable
from contextlib import aclosing
from typing import Any, Generic, TypeVar, cast

import msgspec

from perdure.core.errors import PartitionUnavailable, PerdureError
from perdure.core.structured_logging import logger

T = TypeVar("T")

SCAN_WAIT_S = 0.1
"""How long a request waits for a scan."""

# A result is reused for this many times as long as its scan took, up to ``_REUSE_S_MAX``. The
# smaller factor applies regardless, so that a very long scan doesn't run most of the time.
_REUSE_FACTOR, _REUSE_FACTOR_MIN = 20, 5
_REUSE_S_MAX = 30.0
# A scan is stopped and its result dropped if no client has requested it for this long.
_IDLE_S = 30.0
_SCANS_MAX = 64

log = logger("admin")


class ScanResult(msgspec.Struct, Generic[T], frozen=True):
    """The latest result of a scan."""

    value: T
    # True if no scan has finished yet.
    is_partial: bool
    # True if a scan is still running, and will produce a newer result.
    is_stale: bool


class _Scan:
    """A cache entry, which holds a scan's latest result and the task that refreshes it.

    ``result`` is partial until the first scan finishes.
    """

    def __init__(self, initial: Any) -> None:
        self.result = initial
        self.is_partial = True
        self.task: asyncio.Task[None] | None = None
        self.requested_at = self.fresh_until = 0.0

    def start(self, progress: AsyncGenerator[Any, None]) -> asyncio.Task[None]:
        """Returns the task that runs the scan, starting a new one if necessary."""
        if self.task is None or self.task.done():
            self.task = asyncio.create_task(self._run(progress), name="admin scan")
        return self.task

    async def _run(self, progress: AsyncGenerator[Any, None]) -> None:
        loop = asyncio.get_running_loop()
        started_at, latest = loop.time(), self.result
        try:
            async with aclosing(progress):
                async for latest in progress:
                    # During a refresh, keep serving the previous complete result.
                    if self.is_partial:
                        self.result = latest
                    if loop.time() - self.requested_at > _IDLE_S:
                        return
                    await asyncio.sleep(0)
        except PerdureError:  # the partition has moved, and its new leader gets the next request
            return
        except Exception as error:  # bulkhead: no request may be waiting for this task
            log.error("admin.request.failed", cause=error, target="a background scan")
            return
        self.result, self.is_partial = latest, False
        seconds = loop.time() - started_at
        reuse_s = min(seconds * _REUSE_FACTOR, _REUSE_S_MAX)
        self.fresh_until = loop.time() + max(reuse_s, seconds * _REUSE_FACTOR_MIN)


class BackgroundScans:
    """Runs table scans in the background on demand, and keeps their results in an LRU cache."""

    def __init__(self) -> None:
        self._scans: dict[Hashable, _Scan] = {}
        self._detached: set[asyncio.Task[None]] = set()  # keeps tasks alive after ``clear``

    async def read(
        self, key: Hashable, initial: T, progress: AsyncGenerator[T, None]
    ) -> ScanResult[T]:
        """Returns the cached result for ``key``, waiting briefly for a new scan if it is stale.

        Args:
            initial: The value to return until the first scan has yielded something.
            progress: A generator that performs the scan, and yields the result so far after each
                small piece of work. It is unused if the cached result is fresh, or if a scan is
                already running for this key.
        """
        scan = self._find(key, initial)
        is_stale = scan.requested_at >= scan.fresh_until
        if is_stale:
            _, pending = await asyncio.wait([scan.start(progress)], timeout=SCAN_WAIT_S)
            is_stale = bool(pending)
        return ScanResult(scan.result, scan.is_partial, is_stale)

    async def read_once(self, key: Hashable, progress: AsyncGenerator[T, None]) -> T:
        """Waits for a scan to finish, and returns its complete result.

        A cached result is never refreshed, so use this only for data that doesn't change.

        Raises:
            PartitionUnavailable: The scan was interrupted.
        """
        scan = self._find(key, None)
        if scan.is_partial:
            await asyncio.wait([scan.start(progress)])
        if scan.is_partial:
            raise PartitionUnavailable("reading was interrupted: retry the request")
        return cast(T, scan.result)

    def clear(self) -> None:
        """Forgets all results. Running scans serve only the requests that await them."""
        for scan in self._scans.values():
            if scan.task is not None and not scan.task.done():
                self._detached.add(scan.task)
                scan.task.add_done_callback(self._detached.discard)
        self._scans.clear()

    def _find(self, key: Hashable, initial: object) -> _Scan:
        now = asyncio.get_running_loop().time()
        self._drop_idle(now)
        # Reinserting the scan keeps the dictionary ordered by last use.
        scan = self._scans[key] = self._scans.pop(key, _Scan(initial))
        scan.requested_at = now
        return scan

    def _drop_idle(self, now: float) -> None:
        for key, scan in list(self._scans.items()):
            if len(self._scans) <= _SCANS_MAX and now - scan.requested_at <= _IDLE_S:
                return
            del self._scans[key]
            if scan.task is not None:
                scan.task.cancel()
