"""Chooses the table or index from which a SQL statement reads invocations, and builds the rows.

Fetching a row through an index costs more than reading it in a table scan. An index is therefore
used only if it narrows the scan, provides the requested order or contains all the required columns.

All scans in a statement use the same table or index, so that no row appears twice.
"""

import re
from collections.abc import Callable, Iterator

from perdure.admin.sql.invocation_columns import InvocationRow, stored_row
from perdure.admin.sql.key_ranges import (
    ALWAYS,
    KEY_COLUMN,
    SERVICE_COLUMN,
    Range,
    Restriction,
    ScanRequirements,
    invocation_ranges,
    partitions_of,
    texts_in,
    whole_tables,
)
from perdure.admin.sql.key_search import groups_of_keys, searched_keys
from perdure.admin.sql.label_index import label_ranges, narrowest
from perdure.admin.sql.outcome_index import (
    OUTCOME_KEY_COLUMNS,
    failure_ranges,
    selects_only_failures,
)
from perdure.admin.sql.read_view import RawRow, ReadView
from perdure.admin.sql.status_index import (
    STATUS_KEY_COLUMNS,
    StatusNames,
    creation_span,
    ranges_of_statuses,
    status_ranges,
    statuses_of,
)
from perdure.admin.sql.target_index import TARGET_KEY_COLUMNS, object_range, target_ranges
from perdure.engine.tables.invocations import (
    FLAGGED_SECTION,
    TIME_AND_ID_BYTES,
    Status,
    split_status_key,
    split_target_key,
)
from perdure.engine.tables.keys import (
    after_prefix,
    invocation_key,
    split_invocation_key,
    split_object_group,
)
from perdure.engine.tables.partition_store import TableId

# The most per-object ranges to merge. A service with more objects is read through ``statuses``.
_OBJECTS_MAX = 256
_IDEMPOTENCY_KEY = "idempotency_key"
# With more keys, decoding a row can be faster than searching it.
_SEARCHED_KEYS_MAX = 16


def access_ranges(names: StatusNames, need: ScanRequirements, count: int) -> list[Range]:
    """Chooses the table or index to read invocations from, and returns the key ranges to scan.

    ``names`` maps the values of the SQL ``status`` column to stored statuses. ``count`` is the
    number of partitions.
    """
    if _is_search_by_key(names, need):
        partitions = partitions_of(need.scans[0], count, KEY_COLUMN)
        return whole_tables(TableId.TARGETS, range(count) if partitions is None else partitions)
    tables = {_table_for(names, need, scan) for scan in need.scans}
    if TableId.INVOCATIONS in tables:
        return invocation_ranges(TableId.INVOCATIONS, need, count, KEY_COLUMN)
    if TableId.STATUSES in tables:
        return status_ranges(names, need, count)
    return target_ranges(need, count)


def can_order(scan: Restriction) -> bool:
    """Returns whether an index can supply a scan's rows already sorted by ``created_at``.

    This is true for every scan except a lookup by invocation ID or idempotency key. These bypass
    the indexes, and match too few rows for a limit to end the scan.
    """
    return "id" not in scan.equal and _IDEMPOTENCY_KEY not in scan.equal


def table_of(ranges: list[Range]) -> TableId:
    """Returns the table that ``ranges`` belong to, or ``INVOCATIONS`` if the list is empty."""
    return TableId(ranges[0].lower[0]) if ranges else TableId.INVOCATIONS


def invocation_rows(
    names: StatusNames, view: ReadView, need: ScanRequirements, ranges: list[Range]
) -> Iterator[list[InvocationRow]]:
    """Yields batches of the rows in ``ranges``, in creation order if ``need.order`` is set."""
    if _is_search_by_key(names, need):
        ranges = _find_by_key(names, view, need, ranges)
    elif table_of(ranges) is TableId.TARGETS:
        ranges = _split_by_object(names, view, need, ranges)
    ranges = narrowest(view, _alternatives(names, view, need, ranges))
    read = _row_reader(ranges, need)
    if need.order is not None:
        batches = view.merge(ranges, TIME_AND_ID_BYTES, need.order)
    else:
        batches = view.scan(ranges, _search_for_keys(need) if read is _row_from_table else None)
    for batch in batches:
        rows = (read(view, raw) for raw in batch)
        yield [row for row in rows if row is not None]


def flagged_ranges(need: ScanRequirements, count: int) -> list[Range]:
    """Returns the index ranges of the invocations that have an incomplete saga."""
    prefix = bytes((TableId.OUTCOMES, FLAGGED_SECTION))
    return [Range(partition, prefix, after_prefix(prefix)) for partition in range(count)]


def flagged_rows(
    view: ReadView, need: ScanRequirements, ranges: list[Range]
) -> Iterator[list[InvocationRow]]:
    """Yields batches of the rows in ``flagged_ranges``, whose keys end like those of targets."""
    for batch in view.scan(ranges):
        yield [row for raw in batch if (row := _row_by_target(view, raw)) is not None]


def _search_for_keys(need: ScanRequirements) -> Callable[[bytes], object] | None:
    """Returns a test that rejects most rows with other idempotency keys, without decoding them.

    A stored row contains its key verbatim. Its ID can't be derived instead, because that also
    depends on the handler, the object, the scope and the tenant.
    """
    if not all(_IDEMPOTENCY_KEY in scan.equal for scan in need.scans):
        return None
    keys = [key for scan in need.scans for key in texts_in(scan.equal[_IDEMPOTENCY_KEY])]
    if len(keys) > _SEARCHED_KEYS_MAX:
        return None
    return re.compile(b"|".join(re.escape(key.encode()) for key in keys)).search


def _alternatives(
    names: StatusNames, view: ReadView, need: ScanRequirements, ranges: list[Range]
) -> list[list[Range]]:
    """Returns the lists of ranges that are worth comparing, each of which covers every match."""
    partitions = {each.partition for each in ranges}
    # With several scans, label ranges could select a row twice.
    by_label = label_ranges(need.scans[0], partitions) if len(need.scans) == 1 else []
    is_for_failures = all(
        selects_only_failures(scan)
        and "id" not in scan.equal
        and Status.COMPLETED in statuses_of(names, scan)
        for scan in need.scans
    )
    by_outcome = failure_ranges(view, need.scans, partitions) if is_for_failures else None
    if by_outcome is None:
        return [*by_label, ranges]
    # A service may have fewer invocations than the others have failures.
    by_target = [ranges] if table_of(ranges) is TableId.TARGETS else []
    return [*by_label, by_outcome, *by_target]


def _is_search_by_key(names: StatusNames, need: ScanRequirements) -> bool:
    """Returns whether to look for the requested object keys in every service (a skip scan).

    This is done if the statement filters by object key but not by service or invocation ID. If it
    also excludes completed invocations, the ``statuses`` index is used instead.
    """
    scan = need.scans[0]
    return (
        searched_keys(need, SERVICE_COLUMN, KEY_COLUMN) is not None
        and "id" not in scan.equal
        and Status.COMPLETED in statuses_of(names, scan)
    )


def _find_by_key(
    names: StatusNames, view: ReadView, need: ScanRequirements, ranges: list[Range]
) -> list[Range]:
    """Returns the ``targets`` index ranges for the requested object keys, in every service.

    Falls back to the ``statuses`` index if there are too many services to search.
    """
    scan, span = need.scans[0], creation_span(need.scans[0])
    keys = searched_keys(need, SERVICE_COLUMN, KEY_COLUMN) or []
    groups = groups_of_keys(view, ranges, keys)
    if groups is None:
        partitions = {each.partition for each in ranges}
        return ranges_of_statuses(statuses_of(names, scan), span, partitions)
    return [object_range(partition, group, span) for partition, group in groups]


def _table_for(names: StatusNames, need: ScanRequirements, scan: Restriction) -> TableId:
    """Chooses the table or index that is likely to read the fewest rows for a scan.

    There are no row counts to go by. The heuristic assumes that an object has few invocations, that
    most invocations have completed, and that a service accounts for only part of the total.
    """
    if "id" in scan.equal:
        return TableId.INVOCATIONS
    names_service = SERVICE_COLUMN in scan.equal
    if names_service and KEY_COLUMN in scan.equal:
        return TableId.TARGETS
    if Status.COMPLETED not in statuses_of(names, scan):
        return TableId.STATUSES
    if names_service:
        return TableId.TARGETS
    if (
        need.order is not None
        or _is_covered(STATUS_KEY_COLUMNS, need)
        or creation_span(scan) != ALWAYS
    ):
        return TableId.STATUSES
    return TableId.INVOCATIONS


def _split_by_object(
    names: StatusNames, view: ReadView, need: ScanRequirements, ranges: list[Range]
) -> list[Range]:
    """Splits ranges of the ``targets`` index into one range per virtual object, if necessary.

    The index is sorted by creation time only within each object, so a statement that sorts or
    filters by time has to read each object separately. If there are too many objects, the result
    consists of ranges of the ``statuses`` index instead.
    """
    scan = need.scans[0]
    span = creation_span(scan)
    if len(need.scans) > 1 or KEY_COLUMN in scan.equal or (need.order is None and span == ALWAYS):
        return ranges
    groups = view.distinct_prefixes(ranges, TIME_AND_ID_BYTES, _OBJECTS_MAX)
    if groups is None:
        return ranges_of_statuses(
            statuses_of(names, scan), span, {each.partition for each in ranges}
        )
    return [object_range(partition, group, span) for partition, group in groups]


def _is_covered(key_columns: frozenset[str], need: ScanRequirements) -> bool:
    """Returns whether an index on ``key_columns`` covers every column that the statement needs."""
    return need.columns is not None and need.columns <= key_columns


# --- Rows by access path --------------------------------------------------------------------------

_RowReader = Callable[[ReadView, RawRow], InvocationRow | None]


def _row_reader(ranges: list[Range], need: ScanRequirements) -> _RowReader:
    table = table_of(ranges)
    if table is TableId.STATUSES:
        return _row_from_status_key if _is_covered(STATUS_KEY_COLUMNS, need) else read_by_status
    # If ``statuses`` ranges follow the ``outcomes`` ranges, they hold successes too.
    if table_of(ranges[-1:]) is TableId.OUTCOMES and _is_covered(OUTCOME_KEY_COLUMNS, need):
        return _row_from_outcome_key
    if table in (TableId.LABELS, TableId.OUTCOMES):
        return _row_by_target  # The keys of all indexes end with the creation time and id.
    if table is not TableId.TARGETS:
        return _row_from_table
    if not _is_covered(TARGET_KEY_COLUMNS, need):
        return _row_by_target
    needs_key = KEY_COLUMN in (need.columns or ())
    return _row_with_object_key if needs_key else _row_from_target_key


def _row_from_table(view: ReadView, raw: RawRow) -> InvocationRow | None:
    return stored_row(view, raw.partition, split_invocation_key(raw.key), raw.value)


def _row_from_status_key(view: ReadView, raw: RawRow) -> InvocationRow | None:
    return InvocationRow(view, raw.partition, *split_status_key(raw.key))


def _row_from_outcome_key(view: ReadView, raw: RawRow) -> InvocationRow | None:
    _, created_at_ms, id = split_target_key(raw.key)
    row = InvocationRow(view, raw.partition, Status.COMPLETED, created_at_ms, id)
    row.is_indexed_failure = True
    return row


def read_by_status(view: ReadView, raw: RawRow) -> InvocationRow | None:
    """Fetches the invocation for a ``statuses`` index entry. Returns None for a stale entry."""
    status, _, id = split_status_key(raw.key)
    value = view.get(raw.partition, TableId.INVOCATIONS, invocation_key(id))
    if value is None:
        return None
    row = stored_row(view, raw.partition, id, value)
    # Growing the database file replaces the snapshot, so the status may have changed.
    return row if row.status is status else None


def _row_from_target_key(view: ReadView, raw: RawRow) -> InvocationRow | None:
    group, created_at_ms, id = split_target_key(raw.key)
    names = split_object_group(group)
    if names is None:
        return _row_by_target(view, raw)
    row = InvocationRow(view, raw.partition, None, created_at_ms, id)
    row.service, row.key = names
    return row


def _row_with_object_key(view: ReadView, raw: RawRow) -> InvocationRow | None:
    """Builds an invocation's row, including its object key, from a ``targets`` index entry.

    In the index, an object with an empty key looks the same as a plain service, which has no key.
    Such a row is read from the ``invocations`` table instead.
    """
    row = _row_from_target_key(view, raw)
    return row if row is None or row.key else _row_by_target(view, raw)


def _row_by_target(view: ReadView, raw: RawRow) -> InvocationRow | None:
    _, created_at_ms, id = split_target_key(raw.key)
    value = view.get(raw.partition, TableId.INVOCATIONS, invocation_key(id))
    if value is None:
        return None
    row = stored_row(view, raw.partition, id, value)
    # If the snapshot was replaced, this may be a different invocation that reuses the id.
    return row if row.created_at_ms == created_at_ms else None
