"""Metrics and status for the sources that a node reads."""

import msgspec

from perdure.core.summary import NO_DURATIONS, Summary, SummaryStatistics


class SourcePartitionStatistics(msgspec.Struct, frozen=True):
    """The status of a source partition that this node reads."""

    subscription: str
    part: str
    # The reason why reading is blocked, or an empty string.
    waits_for: str
    # The number of unread records, or None if unknown.
    lag: int | None
    # The source URL, such as ``kafka://main/orders``.
    source: str
    # True if reading is blocked by an error, rather than by startup or backpressure.
    is_failing: bool = False
    # The number of parked records that are waiting for an operator.
    parked_count: int = 0
    # The number of delivered records that stay in the source until they are backed up.
    held_count: int = 0
    # For a whole outbox table: the number of rows whose handlers aren't registered, and why some
    # handlers' rows need an operator.
    unregistered_count: int | None = None
    handler_problems: str = ""
    # For an outbox: why row-level security may be holding rows back.
    policy_warning: str = ""


class SourceStatistics(msgspec.Struct, frozen=True):
    """A status report on the sources that this node reads.

    ``records`` and ``parked`` hold each subscription's record counts since startup.
    """

    parts: tuple[SourcePartitionStatistics, ...]
    records: dict[str, int]
    parked: dict[str, int]
    # The time from a record's timestamp until its invocation was stored.
    delays: SummaryStatistics


NO_SOURCES = SourceStatistics((), {}, {}, NO_DURATIONS)


class SourceCounters:
    """Counts the records that this node has read or parked for each subscription."""

    def __init__(self) -> None:
        self.records: dict[str, int] = {}
        self.parked: dict[str, int] = {}
        self.delays = Summary()

    def count(self, subscription: str, record_count: int, parked_count: int) -> None:
        self.records[subscription] = self.records.get(subscription, 0) + record_count
        self.parked[subscription] = self.parked.get(subscription, 0) + parked_count
