"""Keeps the last records of a segment in memory, for followers on this node.

A follower close to the tail doesn't have to search the log's files, where the frames of all
partitions alternate. Records are removed once they were read.
"""

from collections import deque

from perdure.core.limits import KIB

# Latest records of a segment that are kept in memory until the follower on this node has read them.
RECENT_BYTES_MAX = 256 * KIB


class TailCache:
    """Consecutive records, up to the last one stored."""

    def __init__(self) -> None:
        self._batches: deque[tuple[int, tuple[bytes, ...]]] = deque()
        self._end = 0
        self._bytes = 0

    def add(self, first_offset: int, records: tuple[bytes, ...]) -> None:
        """Adds records that were stored."""
        if first_offset != self._end:
            self._batches.clear()
            self._bytes = 0
        self._batches.append((first_offset, records))
        self._end = first_offset + len(records)
        self._bytes += sum(map(len, records))
        while self._bytes > RECENT_BYTES_MAX and len(self._batches) > 1:
            self._drop()

    def take(self, lower: int, upper: int, bytes_max: int) -> tuple[bytes, ...]:
        """Returns the records from ``lower`` on, if they are cached, and removes those below it."""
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
