"""The rows that count each handler's finished invocations.

| table | key | row |
| --- | --- | --- |
| ``statistics`` | UTC day (u32), digest of the names | ``DailyTotals`` |

Names can be longer than a key may be, so they are stored in the row.
"""

from bisect import bisect_right
from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from math import isqrt

import msgspec

from perdure.core.limits import STATISTICS_ROWS_PER_DAY_MAX

HOUR_MS = 3_600_000
HOURS_PER_DAY = 24
DAY_MS = HOURS_PER_DAY * HOUR_MS
DURATION_CLASSES = 72
"""The number of buckets in a histogram of durations. The last one starts at about 15 months."""
FIRST_LONG_CLASS = 55
"""The bucket that starts at 1.8 days. It was the last one before apply version 13."""

# The sections of ``DailyTotals.counts``. The first two have a number for each hour. Durations
# by hour would make the table half as large again.
ENDED = 0
FAILED = ENDED + HOURS_PER_DAY
DURATION_MS = FAILED + HOURS_PER_DAY
HISTOGRAM = DURATION_MS + 1
# The number of long durations that were counted before apply version 13. They have no upper bound.
UNMEASURED = HISTOGRAM + FIRST_LONG_CLASS
# The buckets from ``FIRST_LONG_CLASS`` on. A row has only as many of them as it needs.
LONG_HISTOGRAM = UNMEASURED + 1
NO_COUNTS = (0,) * LONG_HISTOGRAM

STATISTICS_SINCE = b"counted"
"""The key in ``sequences`` for the time at which the partition began to count."""

# A duration belongs to the bucket round(2 * log2(duration + 1)). Logarithms can differ between
# platforms, so the shortest duration of each bucket but the first is computed with integers.
_BUCKET_STARTS_MS = tuple(isqrt(isqrt(1 << 2 * each - 1)) for each in range(1, DURATION_CLASSES))
LAST_BUCKET_START_MS = _BUCKET_STARTS_MS[-1]
"""The last bucket has no upper bound, so a percentile in it may be any longer duration."""
FIRST_LONG_START_MS = _BUCKET_STARTS_MS[FIRST_LONG_CLASS - 1]


class DailyTotals(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The invocations of one handler or Django task that ended in a partition on one UTC day."""

    # The service, the handler and the task. All are empty in the row that is shared beyond
    # ``STATISTICS_ROWS_PER_DAY_MAX``.
    names: tuple[str, str, str]
    # A single tuple is the cheapest to update and to add up.
    counts: tuple[int, ...] = NO_COUNTS
    # How much of this day's allowance for failures has been used.
    archived_bytes: int = 0
    # True once a failure hasn't fitted into the allowance.
    has_refused: bool = False


def duration_class(duration_ms: int) -> int:
    """Returns the index of the histogram bucket for a duration."""
    return bisect_right(_BUCKET_STARTS_MS, duration_ms)


def histogram_of(counts: Sequence[int]) -> list[int]:
    """Returns a row's histogram, with each unmeasured duration in the lowest bucket possible."""
    histogram = [*counts[HISTOGRAM:UNMEASURED], *(counts[LONG_HISTOGRAM:] or (0,))]
    histogram[FIRST_LONG_CLASS] += counts[UNMEASURED]
    return histogram


def day_prefix(day: int) -> bytes:
    """Returns the start of a day's keys. Days are counted from the Unix epoch."""
    return day.to_bytes(4)


def day_of(key: bytes) -> int:
    return int.from_bytes(key[:4])


@lru_cache(maxsize=STATISTICS_ROWS_PER_DAY_MAX)
def totals_key(day: int, names: tuple[str, str, str]) -> bytes:
    """Returns the key of a row in the ``statistics`` table."""
    return day_prefix(day) + blake2b("\0".join(names).encode(), digest_size=12).digest()
