"""A summary metric for durations: their count, their sum and recent quantiles.

Recording a duration costs two additions and a store, so it is cheap enough for hot paths. Sorting
is deferred until the statistics are read.
"""

from array import array

import msgspec

RECENT_COUNT = 512
"""The number of recent samples used for quantiles. It must be a power of two."""
QUANTILES = (0.5, 0.9, 0.99, 1.0)


class SummaryStatistics(msgspec.Struct, frozen=True):
    """A snapshot of a ``Summary``, in seconds."""

    count: int
    # The sum of all durations.
    seconds: float
    # The values at ``QUANTILES``, or empty if nothing has been recorded.
    quantiles: tuple[float, ...]


NO_DURATIONS = SummaryStatistics(0, 0.0, ())


class Summary:
    """Records durations, retaining the most recent ones in a ring buffer."""

    __slots__ = ("_count", "_recent", "_seconds")

    def __init__(self) -> None:
        self._count = 0
        self._seconds = 0.0
        self._recent = array("d")

    def add(self, seconds: float) -> None:
        if self._count < RECENT_COUNT:
            self._recent.append(seconds)
        else:
            self._recent[self._count & (RECENT_COUNT - 1)] = seconds
        self._count += 1
        self._seconds += seconds

    def statistics(self) -> SummaryStatistics:
        ordered = sorted(self._recent)
        if not ordered:
            return NO_DURATIONS
        last = len(ordered) - 1
        values = tuple(ordered[round(last * quantile)] for quantile in QUANTILES)
        return SummaryStatistics(self._count, self._seconds, values)
