"""Key ranges in the ``statuses`` index, which sorts invocations by status and creation time.

Each key consists of the status, creation time and id. A statement that uses no other columns is
answered from the index alone.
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
"""Maps values of the ``status`` column to stored statuses. Several may map to the same one."""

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

# The names under which a queued invocation can appear. They are shared with invoked ones.
_QUEUED_NAMES = frozenset({"ready", "backing-off", "invoked"})

STATUS_KEY_COLUMNS = frozenset({"partition_key", "id", "status", "created_at"})
# These columns hold either the creation time or NULL, which matches no comparison. Later timestamps
# can't bound the creation time, because after a clock correction an invocation can appear to finish
# before it was created.
_CREATION_COLUMNS = ("created_at", "scheduled_at")


def status_ranges(names: StatusNames, need: ScanRequirements, count: int) -> list[Range]:
    """Returns the ``statuses`` index ranges that match a statement's status and time filters.

    ``count`` is the number of partitions.
    """
    ranges: list[Range] = []
    for scan in need.scans:
        partitions = partitions_of(scan, count, KEY_COLUMN)
        ranges += ranges_of_statuses(
            statuses_of(names, scan),
            creation_span(scan),
            range(count) if partitions is None else partitions,
        )
    # An ordered scan needs adjacent ranges kept apart, since each is sorted by time separately.
    return ranges if need.order is not None else merged(ranges)


def stored_statuses(shown: Iterable[str], names: StatusNames = PUBLIC_STATUS_NAMES) -> set[Status]:
    """Translates user-facing status names to the statuses that are stored in the tables.

    The mapping isn't one-to-one. For example, "ready" may be stored as ``INVOKED`` or ``QUEUED``.
    """
    shown = set(shown)
    statuses = {names[name] for name in shown}
    return statuses if shown.isdisjoint(_QUEUED_NAMES) else statuses | {Status.QUEUED}


def ranges_of_statuses(statuses: set[Status], span: Span, partitions: Iterable[int]) -> list[Range]:
    """Returns the index ranges for the given statuses, limited to creation times in ``span``."""
    if span.lower >= span.upper:
        return []
    return [
        _range(partition, status, span)
        for partition in sorted(partitions)
        for status in sorted(statuses)
    ]


def statuses_of(names: StatusNames, scan: Restriction) -> set[Status]:
    """Returns the stored statuses that can match a scan's filters."""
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
    """Returns the range of creation times that can match a scan's filters."""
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
