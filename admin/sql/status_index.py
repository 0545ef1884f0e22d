"""Ranges of the index ``statuses``, which has invocations by status and time of creation. Pure.

Its keys contain status, time of creation and id. Statements that use no other columns read only the
index.
"""

from collections.abc import Iterable, Mapping

from perdure.admin.sql.key_ranges import (
    ALWAYS,
    KEY_COLUMN,
    Range,
    Restriction,
    ScanRequirements,
    Span,
    merged,
    partitions_of,
)
from perdure.engine.tables.invocations import Status
from perdure.engine.tables.keys import after_prefix
from perdure.engine.tables.partition_store import TableId

StatusNames = Mapping[str, Status]
"""Values of the column ``status``; several names may stand for the same stored status."""

STORED_STATUS_NAMES: StatusNames = {
    status.name.lower(): status for status in Status if status is not Status.QUEUED
}
PUBLIC_STATUS_NAMES: StatusNames = {
    "scheduled": Status.SCHEDULED,
    "pending": Status.INBOXED,
    "ready": Status.INVOKED,
    "running": Status.INVOKED,
    "backing-off": Status.INVOKED,
    "suspended": Status.SUSPENDED,
    "paused": Status.PAUSED,
    "completed": Status.COMPLETED,
}

# What a queued invocation may be called, besides others.
_QUEUED_NAMES = frozenset({"ready", "backing-off", "invoked"})

STATUS_KEY_COLUMNS = frozenset({"partition_key", "id", "status", "created_at"})
# Columns with the time of creation, or NULL, for which no comparison is true. Later times don't
# limit it: if a clock was ahead and then corrected, an invocation can end before its creation.
_CREATION_COLUMNS = ("created_at", "scheduled_at")


def status_ranges(names: StatusNames, need: ScanRequirements, count: int) -> list[Range]:
    """Returns the ranges of the index that contain the rows for all scans."""
    ranges: list[Range] = []
    for scan in need.scans:
        partitions = partitions_of(scan, count, KEY_COLUMN)
        ranges += ranges_of_statuses(
            statuses_of(names, scan),
            creation_span(scan),
            range(count) if partitions is None else partitions,
        )
    # With an order, adjacent ranges stay separate, because only the rows within each are sorted.
    return ranges if need.order is not None else merged(ranges)


def stored_statuses(shown: Iterable[str], names: StatusNames = PUBLIC_STATUS_NAMES) -> set[Status]:
    """Returns the stored statuses that some names stand for."""
    shown = set(shown)
    statuses = {names[name] for name in shown}
    return statuses if shown.isdisjoint(_QUEUED_NAMES) else statuses | {Status.QUEUED}


def ranges_of_statuses(statuses: set[Status], span: Span, partitions: Iterable[int]) -> list[Range]:
    """Returns the ranges of invocations with one of ``statuses`` that were created in ``span``."""
    if span.lower >= span.upper:
        return []
    return [
        _range(partition, status, span)
        for partition in sorted(partitions)
        for status in sorted(statuses)
    ]


def statuses_of(names: StatusNames, scan: Restriction) -> set[Status]:
    """Returns the statuses that an invocation can have if it passes a scan's filters."""
    allowed, excluded = scan.equal.get("status"), scan.unequal.get("status", frozenset())
    statuses = stored_statuses(
        (name for name in names if name not in excluded and (allowed is None or name in allowed)),
        names,
    )
    if "completed_at" in scan.spans or "completion_result" in scan.equal:
        statuses &= {Status.COMPLETED}
    if "inboxed_at" in scan.spans:
        statuses &= {Status.INBOXED}
    return statuses


def creation_span(scan: Restriction) -> Span:
    """Returns when an invocation can have been created if it passes a scan's filters."""
    spans = [scan.spans[column] for column in _CREATION_COLUMNS if column in scan.spans]
    return Span(
        max((span.lower for span in spans), default=ALWAYS.lower),
        min((span.upper for span in spans), default=ALWAYS.upper),
    )


def _range(partition: int, status: Status, span: Span) -> Range:
    prefix = bytes((TableId.STATUSES, status))
    lower = prefix + max(span.lower, 0).to_bytes(8)
    if span.upper >= ALWAYS.upper:
        return Range(partition, lower, after_prefix(prefix))
    return Range(partition, lower, prefix + span.upper.to_bytes(8))
