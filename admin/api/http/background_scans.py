"""Runs slow table scans in background tasks, so that requests don't have to wait for them.

Requests with the same cache key share one scan. Unlike with ``SharedResults``, a request can get a
partial result while the scan is still running.
"""

import asyncio
from collections.abc import AsyncGenerator, Hashable
from contextlib import aclosing
from time import process_time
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
# The result of an infrequent scan is reused for this multiple of the CPU time that the process used
# during the scan, which limits it to 1% of a core. The maximum applies if a busy node has inflated
# that time, and the minimum lets requests share a short scan.
_INFREQUENT_FACTOR = 100
_INFREQUENT_S_MIN, _INFREQUENT_S_MAX = 2.0, 900.0
# It outlasts the longest pause between a page's requests, so that it is served during a refresh.
_INFREQUENT_IDLE_S = 120.0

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

    def __init__(self, initial: Any, is_infrequent: bool) -> None:
        self.result = initial
        self.is_infrequent = is_infrequent
        self.is_partial = True
        self.task: asyncio.Task[None] | None = None
        self.requested_at = self.fresh_until = 0.0
        # An infrequent scan's result is reused until this time, unless the data is known to have
        # changed since the scan started.
        self.reused_until = 0.0
        self.has_changed = False

    @property
    def is_due(self) -> bool:
        """True if the latest request needs a new scan."""
        until = self.fresh_until if self.has_changed else max(self.fresh_until, self.reused_until)
        return self.requested_at >= until

    def is_idle(self, now: float) -> bool:
        """Returns whether the entry can be dropped, because clients have stopped requesting it."""
        idle_s = _INFREQUENT_IDLE_S if self.is_infrequent else _IDLE_S
        return now - max(self.requested_at, self.reused_until) > idle_s

    def start(self, progress: AsyncGenerator[Any, None]) -> asyncio.Task[None]:
        """Returns the task that runs the scan, starting a new one if necessary."""
        if self.task is None or self.task.done():
            self.reused_until, self.has_changed = 0.0, False
            self.task = asyncio.create_task(self._run(progress), name="admin scan")
        return self.task

    async def _run(self, progress: AsyncGenerator[Any, None]) -> None:
        loop = asyncio.get_running_loop()
        started_at, cpu_at, latest = loop.time(), process_time(), self.result
        try:
            async with aclosing(progress):
                async for latest in progress:
                    # During a refresh, keep serving the previous complete result.
                    if self.is_partial:
                        self.result = latest
                    if self.is_idle(loop.time()):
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
        if self.is_infrequent:
            reuse_s = max((process_time() - cpu_at) * _INFREQUENT_FACTOR, _INFREQUENT_S_MIN)
            self.reused_until = loop.time() + min(reuse_s, _INFREQUENT_S_MAX)


class BackgroundScans:
    """Runs table scans in the background on demand, and keeps their results in an LRU cache.

    Args:
        is_infrequent: Reuse results for much longer, which suits pages that stay open all day.
    """

    def __init__(self, *, is_infrequent: bool = False) -> None:
        self._is_infrequent = is_infrequent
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
        is_stale = scan.is_due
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

    def mark_changed(self) -> None:
        """Makes infrequent scans refresh as soon as ordinary ones would.

        Their results are served until then. Discarding them would let a steady stream of changes
        keep any scan from finishing.
        """
        for scan in self._scans.values():
            scan.has_changed = True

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
        scan = self._scans[key] = self._scans.pop(key, _Scan(initial, self._is_infrequent))
        scan.requested_at = now
        return scan

    def _drop_idle(self, now: float) -> None:
        for key, scan in list(self._scans.items()):
            if len(self._scans) <= _SCANS_MAX and not scan.is_idle(now):
                return
            del self._scans[key]
            if scan.task is not None:
                scan.task.cancel()
