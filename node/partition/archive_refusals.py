"""Finds the handlers whose failures have recently exceeded the archive's daily allowance.

The daily statistics record this, so it survives restarts and failovers. The status is read often,
and a day can have a thousand rows, so each day is cached until it has another refusal.
"""

from perdure.engine.tables.daily_totals import DAY_MS, day_prefix
from perdure.engine.tables.partition_store import PartitionStore

# A refused failure would have been kept for a week, which touches up to eight UTC days.
_DAYS_BEFORE_TODAY = 7


class ArchiveRefusals:
    """The recent refusals in a partition that this node leads."""

    def __init__(self) -> None:
        self._by_day: dict[int, list[tuple[str, str, str]]] = {}

    def read(self, store: PartitionStore, now_ms: int) -> dict[tuple[str, str, str], int]:
        """Returns the latest day with a refusal, keyed by ``DailyTotals.names``."""
        today, cached = now_ms // DAY_MS, self._by_day
        days = range(max(today - _DAYS_BEFORE_TODAY, 0), today + 1)
        self._by_day = {day: cached[day] if day in cached else _scan(store, day) for day in days}
        return {names: day for day in days for names in self._by_day[day]}

    def invalidate(self, day: int) -> None:
        """Discards the cached result for a day."""
        self._by_day.pop(day, None)


def _scan(store: PartitionStore, day: int) -> list[tuple[str, str, str]]:
    keys = [*store.daily_totals.keys_back(day_prefix(day), day_prefix(day + 1))]
    return [row.names for row in map(store.daily_totals.get, keys) if row and row.has_refused]
