"""Group commit: writes all frames from one event loop iteration with a single sync.

The next group accumulates while a sync is running, so groups grow with the load. Frames are
acknowledged only after their sync (I-3).

If syncs are short or rare, the event loop writes the group itself, because a round trip to a thread
costs as much as a short sync, and more on a busy machine. If syncs are long and frequent, or the
group is large, the writer thread takes over.

All public methods must be called on the event loop. A failed write or sync stops the log
permanently and calls ``on_failure``. If the disk is full, the group waits until there is space for
a new file.
"""

import asyncio
from collections import deque
from collections.abc import Callable

import msgspec

from perdure.core.clock import Clock
from perdure.core.errors import LogFailed
from perdure.core.executor import Executor
from perdure.core.limits import WAL_GROUP_BYTES_MAX
from perdure.core.structured_logging import logger
from perdure.storage.disk import DiskFullError
from perdure.storage.wal import SegmentKey, Wal
from perdure.storage.wal_format import FRAME_HEADER_BYTES, Frame, FrameType

log = logger("wal")

# After this time without a write, a MARK frame records the last synced group. Recovery can then
# distinguish damage to that group from a torn write.
WAL_MARK_IDLE_MS = 50
# The event loop syncs the log itself while a sync takes no longer than this. Beyond it, handing the
# group to the writer thread costs less than blocking the loop.
WAL_INLINE_SYNC_MS_MAX = 0.5
# The limit that applies instead when syncs are so rare that the loop is mostly idle.
WAL_INLINE_RARE_SYNC_MS_MAX = 4.0
# How often a node with a full disk checks for free space.
DISK_FULL_RETRY_MS = 1_000


# Larger groups go to the thread: writing megabytes blocks the loop as long as a slow sync.
_INLINE_BYTES_MAX = 256 * 1024
_SMOOTHING = 0.1
# Syncs count as rare if running them inline would take less than this share of the loop's time.
_SYNC_SHARE_MAX = 0.4
_INTERVAL_MS_MAX = 100.0
# Samples are capped, because an occasional tenfold outlier doesn't predict the next sync.
_SAMPLE_MS_MAX = 4 * WAL_INLINE_SYNC_MS_MAX
# The reported sync time covers the current period of this length and the previous one.
_REPORT_PERIOD_S = 30.0


class _Staged(msgspec.Struct, frozen=True):
    frame: Frame
    size: int
    on_durable: Callable[[], None] | None


class _RecentSyncs:
    """Measures the mean duration of recent syncs, for monitoring.

    Samples expire with time. Otherwise, one slow sync would be reported for as long as the node
    stays idle.
    """

    __slots__ = ("_count", "_ends_at", "_previous", "_total_ms")

    def __init__(self, now: float) -> None:
        self._ends_at = now + _REPORT_PERIOD_S
        self._count, self._total_ms = 0, 0.0
        self._previous = 0, 0.0

    def add(self, now: float, elapsed_ms: float) -> None:
        if now >= self._ends_at:
            self._advance(now)
        self._count += 1
        self._total_ms += elapsed_ms

    def mean_ms(self, now: float) -> float:
        if now >= self._ends_at:
            self._advance(now)
        count, total_ms = self._previous
        return (total_ms + self._total_ms) / max(count + self._count, 1)

    def _advance(self, now: float) -> None:
        skipped = (now - self._ends_at) // _REPORT_PERIOD_S
        self._previous = (0, 0.0) if skipped else (self._count, self._total_ms)
        self._count, self._total_ms = 0, 0.0
        self._ends_at += (skipped + 1) * _REPORT_PERIOD_S


class WalWriterStatistics(msgspec.Struct, frozen=True):
    """Group commit statistics. ``sync_ms`` is the mean of recent syncs, or 0 without any."""

    staged_bytes: int
    groups: int
    inline_groups: int
    sync_ms: float
    is_full: bool


class WalWriter:
    """Writes frames to the write-ahead log in groups, with one sync per group.

    No other code may append to ``wal`` or sync it while this writer is in use.
    """

    def __init__(
        self,
        wal: Wal,
        clock: Clock,
        writing: Executor,
        housekeeping: Executor,
        on_failure: Callable[[BaseException], None],
        checkpoint: Callable[[], Frame],
    ) -> None:
        self.wal = wal  # exposed for reading only
        self._wal = wal
        self._clock = clock
        self._writing = writing
        self._housekeeping = housekeeping
        self._on_failure = on_failure
        self._checkpoint = checkpoint
        self._loop = asyncio.get_running_loop()
        self._staged: deque[_Staged] = deque()
        self._staged_bytes = 0
        self._is_scheduled = False  # a flush is due, now or after the current one
        self._is_writing = False
        self._writing_since = 0.0
        self._is_failed = False
        self._is_blocked = False  # a group is waiting for disk space
        self._is_preparing = False  # the next file is being preallocated, which slows syncs
        self._is_marked = True  # nothing was written since the last MARK
        self._mark_timer: asyncio.TimerHandle | None = None
        self._full_timer: asyncio.TimerHandle | None = None
        self._last_group_at = 0.0
        self._recent_syncs = _RecentSyncs(self._loop.time())
        self._sync_ms = 0.0  # capped moving average, which decides where groups are written
        self._last_sync_ms = 0.0
        self._interval_ms = 0.0  # moving average of the time between groups
        self._groups = self._inline_groups = 0
        self._before_flush: list[Callable[[], None]] = []
        self._after_sync: list[Callable[[], None]] = []
        self.is_full = False
        self.on_checkpoint: Callable[[], None] = lambda: None  # called once one has been synced

    @property
    def staged_bytes(self) -> int:
        """The number of bytes waiting to be written."""
        return self._staged_bytes

    def is_stuck(self, after_ms: int) -> bool:
        """Returns whether the write in progress has been running for more than ``after_ms``."""
        return self._is_writing and self._loop.time() - self._writing_since > after_ms / 1000

    def before_flush(self, collect: Callable[[], None]) -> None:
        """Registers ``collect`` to run before each group is formed, so that it can stage frames."""
        self._before_flush.append(collect)

    def after_sync(self, callback: Callable[[], None]) -> None:
        """Registers ``callback`` to run after each sync, following the ``on_durable`` callbacks."""
        self._after_sync.append(callback)

    def stage(self, frame: Frame, on_durable: Callable[[], None] | None) -> None:
        """Queues a frame and schedules a flush. ``on_durable`` is called once it is synced."""
        size = FRAME_HEADER_BYTES + sum(map(len, frame.body))
        self._staged.append(_Staged(frame, size, on_durable))
        self._staged_bytes += size
        self.request_flush()

    def request_flush(self) -> None:
        """Schedules the staged frames to be written and synced.

        The flush starts in the next event loop iteration, or once the write in progress finishes.
        """
        if not self._is_scheduled:
            self._is_scheduled = True
            if not self._is_writing:
                self._loop.call_soon(self._flush)

    def recycle(self, is_dead: Callable[[SegmentKey, int], bool]) -> None:
        """Runs ``Wal.recycle`` in the background, to free log files that are no longer needed."""
        self._housekeeping.submit(
            lambda: self._wal.recycle(is_dead), self._on_recycled, self._on_spare_failed
        )

    def ensure_spare(self) -> None:
        """Preallocates the next file in the background, which also detects a full disk."""
        self._is_preparing = True
        self._housekeeping.submit(
            self._wal.ensure_spare, lambda _: self._on_capacity(), self._on_spare_failed
        )

    def release_space(self) -> None:
        """Frees the log's preallocated space in the background."""
        self._housekeeping.submit(self._wal.release_space, lambda _: None, self._on_spare_failed)

    def statistics(self) -> WalWriterStatistics:
        sync_ms = self._recent_syncs.mean_ms(self._loop.time())
        return WalWriterStatistics(
            self._staged_bytes, self._groups, self._inline_groups, sync_ms, self.is_full
        )

    def close(self) -> None:
        """Stops the writer and cancels its timers. Frames that are still staged aren't written."""
        self._is_failed = True
        for timer in (self._mark_timer, self._full_timer):
            if timer is not None:
                timer.cancel()

    # --- Groups ---------------------------------------------------------------------------------

    def _flush(self) -> None:
        if self._is_writing or self._is_failed or self._is_blocked:
            self._is_scheduled = False
            return
        for collect in self._before_flush:
            collect()  # frames staged here still join this flush
        self._is_scheduled = False
        if not self._staged:
            return
        group, size = self._take_group()
        if self._can_write_inline(size):
            self._inline_groups += 1
            try:
                elapsed_ms = self._write(group)
            except Exception as error:  # bulkhead: any write error is handled as a disk failure
                self._on_failed(group, error)
            else:
                self._on_written(group, elapsed_ms)
        else:
            self._is_writing = True
            self._writing_since = self._loop.time()
            self._writing.submit(
                lambda: self._write(group),
                lambda elapsed_ms: self._on_written(group, elapsed_ms),
                lambda error: self._on_failed(group, error),
            )

    def _can_write_inline(self, size: int) -> bool:
        """Returns whether a group of ``size`` bytes is cheap enough to write on the event loop."""
        is_rare = (
            self._last_sync_ms <= WAL_INLINE_RARE_SYNC_MS_MAX
            and self._sync_ms <= _SYNC_SHARE_MAX * self._interval_ms
        )
        return (
            not self._is_preparing
            and (self._sync_ms <= WAL_INLINE_SYNC_MS_MAX or is_rare)
            and size <= _INLINE_BYTES_MAX
            and not self._wal.must_roll(size)
        )

    def _take_group(self) -> tuple[list[_Staged], int]:
        group: list[_Staged] = []
        size = 0
        while self._staged and (not group or size + self._staged[0].size <= WAL_GROUP_BYTES_MAX):
            item = self._staged.popleft()
            group.append(item)
            size += item.size
        self._staged_bytes -= size
        if self._wal.wants_checkpoint and not self._staged:
            # A checkpoint reflects every staged frame. If it were written ahead of some of them, a
            # crash could restore a tail whose records never reached the disk (I-3).
            checkpoint = self._checkpoint()
            group.append(_Staged(checkpoint, 0, None))
            size += FRAME_HEADER_BYTES + sum(map(len, checkpoint.body))
        return group, size

    def _write(self, group: list[_Staged]) -> float:
        self._wal.append([item.frame for item in group])
        started = self._clock.monotonic()
        self._wal.sync()
        return (self._clock.monotonic() - started) * 1000

    def _on_written(self, group: list[_Staged], elapsed_ms: float) -> None:
        self._is_writing = False
        if self._is_failed:
            return
        for item in group:  # Acknowledge first, to keep the statistics off the commit path.
            if item.on_durable is not None:
                item.on_durable()
        for callback in self._after_sync:
            callback()
        if self._is_failed:
            return  # a callback closed the writer
        self._update_averages(group, elapsed_ms)
        if group[-1].frame.type == FrameType.CHECKPOINT:
            self.on_checkpoint()
        if self._staged or self._is_scheduled:
            self._is_scheduled = False
            self.request_flush()

    def _update_averages(self, group: list[_Staged], elapsed_ms: float) -> None:
        sample_ms = min(elapsed_ms, _SAMPLE_MS_MAX)
        self._sync_ms += (sample_ms - self._sync_ms) * (_SMOOTHING if self._groups else 1.0)
        self._groups += 1
        now = self._loop.time()
        self._recent_syncs.add(now, elapsed_ms)
        passed_ms = min((now - self._last_group_at) * 1000, _INTERVAL_MS_MAX)
        self._last_sync_ms = elapsed_ms
        self._interval_ms += (passed_ms - self._interval_ms) * _SMOOTHING
        self._last_group_at = now
        self._is_marked = group[-1].frame.type == FrameType.MARK and all(
            item.frame.type == FrameType.MARK for item in group
        )
        if self._mark_timer is None and not self._is_marked:
            self._mark_timer = self._loop.call_later(WAL_MARK_IDLE_MS / 1000, self._mark)
        if not (self._wal.has_spare or self.is_full or self._is_preparing):
            self.ensure_spare()

    def _mark(self) -> None:
        self._mark_timer = None
        if self._is_failed or self._is_marked:
            return
        idle = self._loop.time() - self._last_group_at
        if self._is_writing or self._staged or idle < WAL_MARK_IDLE_MS / 1000:
            delay = max(WAL_MARK_IDLE_MS / 1000 - idle, 0.001)
            self._mark_timer = self._loop.call_later(delay, self._mark)
            return
        self.stage(self._wal.mark_frame(), None)

    # --- Failures -------------------------------------------------------------------------------

    def _on_failed(self, group: list[_Staged], error: BaseException) -> None:
        self._is_writing = False
        if self._is_failed:
            return
        if isinstance(error, DiskFullError):
            # Nothing was written, so requeue the group at the front to preserve the order. Leave
            # out the checkpoint (size 0), which is regenerated on the retry.
            kept = [item for item in group if item.size]
            self._staged.extendleft(reversed(kept))
            self._staged_bytes += sum(item.size for item in kept)
            self._is_blocked = True
            # A flush requested during this write never runs, and must not suppress the retry.
            self._is_scheduled = False
            self._set_full()
            return
        # Never retry: the kernel may have dropped the dirty pages, so a second sync could succeed
        # without the data being on disk.
        self._is_failed = True
        if isinstance(error, OSError):
            failure = LogFailed(
                f"writing the log failed ({error}). Acknowledged data is safe. This process stops, "
                "because the log can't be trusted after a failed sync: check the disk, then restart"
            )
            failure.__cause__ = error
            self._on_failure(failure)
        else:
            self._on_failure(error)

    def _on_recycled(self, freed: int) -> None:
        if freed and self.is_full:
            self.ensure_spare()

    def _on_spare_failed(self, error: BaseException) -> None:
        self._is_preparing = False
        if self._is_failed:
            return
        if isinstance(error, DiskFullError):
            self._set_full()
        else:
            self._on_failed([], error)

    def _set_full(self) -> None:
        if not self.is_full:
            self.is_full = True
            log.error("wal.disk.full", next_step="free some space; nothing is lost")
        if self._full_timer is None:
            self._full_timer = self._loop.call_later(DISK_FULL_RETRY_MS / 1000, self._retry_full)

    def _on_capacity(self) -> None:
        self._is_preparing = False
        if self.is_full and not self._is_failed:
            self.is_full = False
            log.info("wal.disk.has_room")
            self._is_blocked = False
            self.request_flush()

    def _retry_full(self) -> None:
        self._full_timer = None
        if not self._is_failed and self.is_full:
            self.ensure_spare()
