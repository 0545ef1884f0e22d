"""Key ranges in the ``outcomes`` index, for filters such as ``completion_result = 'failure'``.

Each key consists of the outcome, creation time and id. Successes aren't indexed, and neither are
invocations that completed before apply version 7.
"""

from collections.abc import Collection

import msgspec

from perdure.admin.sql.key_ranges import ALWAYS, Range, Restriction, Restrictions, Span
from perdure.admin.sql.read_view import ReadView
from perdure.admin.sql.status_index import STATUS_KEY_COLUMNS, creation_span, ranges_of_statuses
from perdure.admin.sql.target_index import object_range
from perdure.engine.commands.apply_version import LIFECYCLE
from perdure.engine.tables.invocations import InvocationOutcome, Status
from perdure.engine.tables.meta import META_KEY, Meta
from perdure.engine.tables.partition_store import TableId
from perdure.engine.tables.timers import UNINDEXED_OUTCOMES

OUTCOME_KEY_COLUMNS = STATUS_KEY_COLUMNS | {"completion_result"}
# SQL shows all of these outcomes as "failure". The table's section for sagas isn't among them.
_SECTIONS = [
    bytes((TableId.OUTCOMES, outcome))
    for outcome in InvocationOutcome
    if outcome is not InvocationOutcome.SUCCEEDED
]


def selects_only_failures(scan: Restriction) -> bool:
    """Returns whether a scan's filters reject every invocation that hasn't failed."""
    return (
        "success" not in scan.equal.get("completion_result", {"success"})
        or "success" in scan.unequal.get("completion_result", ())
        or "completion_failure" in scan.equal
        or "completion_failure" in scan.unequal
    )


def failure_ranges(
    view: ReadView, scans: Restrictions, partitions: Collection[int]
) -> list[Range] | None:
    """Returns ranges that contain each failure in the scans' time spans exactly once.

    The ranges of the ``outcomes`` index come first. They are followed by ranges of the ``statuses``
    index, if any invocations are left from the time for which ``outcomes`` is incomplete. Returns
    None if a partition has no ``outcomes`` index yet.
    """
    spans = [creation_span(scan) for scan in scans]
    lower, upper = min(each.lower for each in spans), max(each.upper for each in spans)
    indexed: list[Range] = []
    unindexed: list[Range] = []
    for partition in sorted(partitions):
        start_ms = _indexed_from_ms(view, partition)
        if start_ms is None:
            return None
        after, before = Span(max(lower, start_ms), upper), Span(lower, min(upper, start_ms))
        if after.lower < after.upper:
            indexed += (object_range(partition, section, after) for section in _SECTIONS)
        unindexed += ranges_of_statuses({Status.COMPLETED}, before, [partition])
    return indexed + [each for each in unindexed if view.first_key(*each) is not None]


def _indexed_from_ms(view: ReadView, partition: int) -> int | None:
    """Returns the creation time from which a partition's index is complete, or None."""
    meta = view.get(partition, TableId.META, META_KEY[1:])
    if meta is None or msgspec.msgpack.decode(meta, type=Meta).apply_version < LIFECYCLE:
        return None
    marker = view.get(partition, TableId.SEQUENCES, UNINDEXED_OUTCOMES)
    return ALWAYS.lower if marker is None else msgspec.msgpack.decode(marker, type=int) + 1
