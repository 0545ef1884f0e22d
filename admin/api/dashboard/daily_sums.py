"""Adds up the daily statistics in a partition's tables, a few rows at a time."""

import asyncio
from collections.abc import Callable, Hashable, Sequence
from functools import cache
from operator import add
from typing import TypeVar

import msgspec

from perdure.admin.api.http.context import Context
from perdure.admin.api.http.table_scan import store_of
from perdure.core.errors import PartitionUnavailable
from perdure.core.ids import PartitionId
from perdure.engine.tables.daily_totals import HISTOGRAM, STATISTICS_SINCE, day_of, day_prefix

K = TypeVar("K", bound=Hashable)
Names = tuple[str, str, str]

# Reading this many rows takes about a millisecond.
_SLICE_ROWS = 64
# A call needs several iterations of the event loop. Without a pause, it would wait for a slice in
# each of them.
PAUSE_S = 0.001


class DailySums(msgspec.Struct, frozen=True):
    """A partition's statistics for some days. The lists are laid out as ``DailyTotals.counts``."""

    # When the partition began to count, or None if it hasn't.
    since_ms: int | None
    by_handler: dict[Names, Sequence[int]]
    # These have no histogram.
    by_day: dict[int, Sequence[int]]


async def read_sums(
    context: Context, partition: PartitionId, days: range, is_selected: Callable[[Names], bool]
) -> DailySums:
    """Adds up the selected handlers' rows in a partition that this node leads.

    Raises:
        PartitionUnavailable: This node has stopped leading the partition.
    """
    await context.gateway.confirm(partition)
    sums = DailySums(store_of(context, partition).sequences.get(STATISTICS_SINCE), {}, {})
    lower, is_selected = day_prefix(days.start), cache(is_selected)
    while context.forwarder.is_local(partition):  # A follower's tables may be replaced.
        table = store_of(context, partition).daily_totals
        rows = table.scan(lower, _SLICE_ROWS)
        for key, row in rows:
            if (day := day_of(key)) in days and is_selected(row.names):
                _add(sums.by_handler, row.names, row.counts)
                _add(sums.by_day, day, row.counts[:HISTOGRAM])
        if len(rows) < _SLICE_ROWS:
            return sums
        lower = table.after(rows[-1][0])
        await asyncio.sleep(PAUSE_S)
    raise PartitionUnavailable(f"this node no longer leads partition {partition}")


def _add(sums: dict[K, Sequence[int]], key: K, counts: Sequence[int]) -> None:
    if (known := sums.get(key)) is not None:
        # Rows with long durations have more buckets.
        counts = [*map(add, known, counts), *known[len(counts) :], *counts[len(known) :]]
    sums[key] = counts
