"""Counts what a node reads from sources, and shows where each part is."""

import msgspec

from perdure.core.summary import NO_DURATIONS, Summary, SummaryStatistics


class SourcePartitionStatistics(msgspec.Struct, frozen=True):
    """A part that this node reads.

    - ``waits_for``: why it isn't read now, or "". ``is_failing``: not only for a moment, or because
      earlier invocations have not ended.
    - ``lag``: records that were not read yet, None if unknown.
    - ``source``: what the subscription reads, as ``kafka://main/orders``.
    - ``parked_count``: records that can't be invocations, and wait for an operator.
    """

    subscription: str
    part: str
    waits_for: str
    lag: int | None
    source: str
    is_failing: bool = False
    parked_count: int = 0


class SourceStatistics(msgspec.Struct, frozen=True):
    """Parts that this node reads, and counters by subscription since its start.

    ``delays``: from the time of a record until its invocation was stored.
    """

    parts: tuple[SourcePartitionStatistics, ...]
    records: dict[str, int]
    parked: dict[str, int]
    delays: SummaryStatistics


NO_SOURCES = SourceStatistics((), {}, {}, NO_DURATIONS)


class SourceCounters:
    """Counters of a node since its start."""

    def __init__(self) -> None:
        self.records: dict[str, int] = {}
        self.parked: dict[str, int] = {}
        self.delays = Summary()

    def count(self, subscription: str, record_count: int, parked_count: int) -> None:
        self.records[subscription] = self.records.get(subscription, 0) + record_count
        self.parked[subscription] = self.parked.get(subscription, 0) + parked_count
