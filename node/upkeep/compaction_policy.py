"""The compaction policy: when to compact a partition's tables, and how much space to reserve."""

from collections.abc import Iterable

from perdure.core.limits import COMPACTION_SLACK_BYTES, DISK_FREE_BYTES_MIN
from perdure.storage.compaction import Usage

# Oversized tables are compacted after a short idle period, or a longer wait if writes continue.
COMPACTION_IDLE_WAIT_MS = 2_000
COMPACTION_BUSY_WAIT_MS = 60_000
# Minimum time between a partition's compactions when it is idle, busy, or low on disk space.
COMPACTION_IDLE_INTERVAL_MS = 30_000
COMPACTION_BUSY_INTERVAL_MS = 600_000
COMPACTION_URGENT_INTERVAL_MS = 5_000


# When disk space is low, a compaction must reclaim at least this fraction (1/n) of the file.
_URGENT_PARTS = 16


def reserve_bytes(usages: Iterable[Usage]) -> int:
    """Returns how much disk space must stay free.

    The reserve is a fixed minimum, plus enough space to compact the largest partition.
    """
    return DISK_FREE_BYTES_MIN + max((usage.live_bytes for usage in usages), default=0)


class CompactionSchedule:
    """Decides when one partition is due for compaction.

    Tables are oversized once their file exceeds twice the live data plus
    ``COMPACTION_SLACK_BYTES``. At that size, a compaction reclaims more than it copies. A busy
    partition waits longer than an idle one, because new writes reuse the free pages.

    Times are monotonic milliseconds.
    """

    def __init__(self, usage: Usage, now_ms: float) -> None:
        self._usage = usage
        self._written_ms = -float("inf")
        self._within_bound_ms = now_ms
        self._compacted_ms = -float("inf")
        self._compacted_bytes = 0

    def observe(self, usage: Usage, now_ms: float) -> None:
        """Records the tables' current disk usage. This must be called regularly."""
        if usage.commits != self._usage.commits:
            self._written_ms = now_ms
        self._usage = usage
        if not self._is_oversized():
            self._within_bound_ms = now_ms

    def on_compacted(self, file_bytes: int, now_ms: float) -> None:
        """Records the end of a compaction.

        ``file_bytes`` is the new size of the table file, or 0 if the compaction failed.
        """
        self._compacted_ms, self._compacted_bytes = now_ms, file_bytes

    def is_due(self, now_ms: float, *, is_space_short: bool) -> bool:
        """Returns whether the tables should be compacted now."""
        usage, rested_ms = self._usage, now_ms - self._compacted_ms
        gain_min = max(COMPACTION_SLACK_BYTES, usage.file_bytes // _URGENT_PARTS)
        if is_space_short and usage.reclaimable_bytes >= gain_min:
            return rested_ms >= COMPACTION_URGENT_INTERVAL_MS
        if not self._is_oversized():
            return False
        if now_ms - self._written_ms >= COMPACTION_IDLE_WAIT_MS:
            # Only a file that has grown back risks repeated compactions and needs a rate limit.
            has_regrown = usage.file_bytes > self._compacted_bytes + COMPACTION_SLACK_BYTES
            return not has_regrown or rested_ms >= COMPACTION_IDLE_INTERVAL_MS
        has_waited = now_ms - self._within_bound_ms >= COMPACTION_BUSY_WAIT_MS
        return has_waited and rested_ms >= COMPACTION_BUSY_INTERVAL_MS

    def can_retry(self, now_ms: float) -> bool:
        """Returns whether a compaction that failed may be retried now."""
        return now_ms - self._compacted_ms >= COMPACTION_IDLE_INTERVAL_MS

    def _is_oversized(self) -> bool:
        return self._usage.file_bytes > 2 * self._usage.live_bytes + COMPACTION_SLACK_BYTES
