"""An in-memory cache of a segment's latest records, for local followers.

It saves a follower near the tail from searching the log files, where the frames of all partitions
are interleaved. Records are evicted once the follower has moved past them.
"""

from collections import deque

from perdure.core.limits import KIB

# The cache size per segment. The latest batch is retained even if it is larger.
RECENT_BYTES_MAX = 256 * KIB


class TailCache:
    """Caches a segment's most recently stored records, as one contiguous range."""

    def __init__(self) -> None:
        self._batches: deque[tuple[int, tuple[bytes, ...]]] = deque()
        self._end = 0
        self._bytes = 0

    def add(self, first_offset: int, records: tuple[bytes, ...]) -> None:
        """Appends newly stored records, clearing the cache first if they follow a gap."""
        if first_offset != self._end:
            self._batches.clear()
            self._bytes = 0
        self._batches.append((first_offset, records))
        self._end = first_offset + len(records)
        self._bytes += sum(map(len, records))
        while self._bytes > RECENT_BYTES_MAX and len(self._batches) > 1:
            self._drop()

    def take(self, lower: int, upper: int, bytes_max: int) -> tuple[bytes, ...]:
        """Returns the cached records starting at ``lower``, if any, and evicts earlier batches."""
        while self._batches and self._batches[0][0] + len(self._batches[0][1]) <= lower:
            self._drop()
        if not self._batches or self._batches[0][0] > lower:
            return ()
        taken: list[bytes] = []
        size = 0
        for first, records in self._batches:
            if first >= upper or size >= bytes_max:
                break
            part = records[max(lower - first, 0) : upper - first]
            taken += part
            size += sum(map(len, part))
        return tuple(taken)

    def _drop(self) -> None:
        _, records = self._batches.popleft()
        self._bytes -= sum(map(len, records))
