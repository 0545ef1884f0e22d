"""Range and partition pruning: converts a statement's filters to the key ranges to read.

A range may include rows that the filters reject, but never omits a row that they accept.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple

import msgspec

from perdure.core.hashing import key_partition_key
from perdure.core.ids import (
    IdError,
    InvocationId,
    parse_invocation_id,
    partition_key_of,
    partition_of,
)
from perdure.engine.tables.invocations import FlowControl, filed_service
from perdure.engine.tables.keys import (
    after_prefix,
    index_suffix,
    invocation_key,
    object_group,
    scoped_prefix,
    service_prefix,
)
from perdure.engine.tables.partition_store import TableId

Values = Mapping[str, frozenset[object]]
"""Maps each column name to a set of values."""


class Span(NamedTuple):
    """The time interval ``[lower, upper)``, in milliseconds."""

    lower: int
    upper: int


ALWAYS = Span(0, 1 << 64)


class Restriction(msgspec.Struct, frozen=True):
    """The ``WHERE`` conditions that can narrow a table scan, keyed by column name.

    A row has to satisfy all of them.
    """

    # The column must have one of these values.
    equal: Values = msgspec.field(default_factory=dict[str, frozenset[object]])
    # The column must not be NULL, or have any of these values.
    unequal: Values = msgspec.field(default_factory=dict[str, frozenset[object]])
    # The column's timestamp must fall within this interval.
    spans: Mapping[str, Span] = msgspec.field(default_factory=dict[str, Span])


Restrictions = tuple[Restriction, ...]
"""One restriction per scan of a table. A row is needed if it satisfies any of them."""

ALL_ROWS: Restrictions = (Restriction(),)


class Order(NamedTuple):
    """A pushed-down ``ORDER BY created_at LIMIT n``.

    The scan may stop after the first ``limit`` rows and any rows that tie with the last one.
    """

    limit: int
    is_descending: bool


class ScanRequirements(msgspec.Struct, frozen=True):
    """The rows and columns that a statement needs from a table."""

    scans: Restrictions = ALL_ROWS
    # Every column that the statement uses, or None if that isn't known.
    columns: frozenset[str] | None = None
    order: Order | None = None


_PARTITION_KEY_END = 1 << 64
SERVICE_COLUMN, KEY_COLUMN = "target_service_name", "target_service_key"
LABEL_COLUMN_PREFIX = "labels."
"""A filter on ``labels->>'name'`` is treated as a filter on the column ``labels.name``."""
SCOPE_COLUMN = "scope"
"""This column's allowed values may include None, which represents ``scope IS NULL``."""


class Range(NamedTuple):
    """The key range ``[lower, upper)`` in one partition. Both bounds start with a table id."""

    partition: int
    lower: bytes
    upper: bytes


def invocation_ranges(
    table: TableId, need: ScanRequirements, count: int, key_column: str | None = None
) -> list[Range]:
    """Returns the key ranges that a statement has to read from a table sorted by invocation ID.

    ``count`` is the number of partitions. ``key_column`` names the SQL column for the object key,
    if there is one, since a filter on it can rule out partitions.
    """
    ranges: list[Range] = []
    for scan in need.scans:
        if "id" in scan.equal:
            for invocation in ids_in(scan.equal["id"]):
                ranges += _ranges_of_invocation(table, invocation, scan.equal, count)
            continue
        partitions = partitions_of(scan, count, key_column)
        if partitions is None:
            return whole_tables(table, range(count))
        ranges += whole_tables(table, partitions)
    return merged(ranges)


def partitions_of(scan: Restriction, count: int, key_column: str | None = None) -> set[int] | None:
    """Returns the partitions that may hold rows matching ``scan``, or None for all partitions.

    A row is assigned to a partition by hashing its scope, or its object key if it has no scope. A
    filter on ``key_column`` therefore helps only in combination with ``scope IS NULL``.
    """
    if "partition_key" in scan.equal:
        numbers = _numbers(scan.equal["partition_key"], _PARTITION_KEY_END)
        return {partition_of(number, count) for number in numbers}
    scopes = scan.equal.get(SCOPE_COLUMN)
    if scopes is None:
        return None
    hashed = texts_in(scopes)
    if None in scopes:
        if key_column is None or key_column not in scan.equal:
            return None
        hashed += texts_in(scan.equal[key_column])
    return {partition_of(key_partition_key(each), count) for each in hashed}


def object_ranges(table: TableId, need: ScanRequirements, count: int) -> list[Range]:
    """Returns the ranges to read from a table that is sorted by service and object key.

    A scoped object is stored in its scope's partition, under a name that combines service and
    scope.
    """
    ranges: list[Range] = []
    for scan in need.scans:
        services = _texts_of_column(scan.equal, "service_name")
        keys = _texts_of_column(scan.equal, "service_key")
        scopes = scan.equal.get(SCOPE_COLUMN)
        if scopes is None or None in scopes:
            ranges += _unscoped_ranges(table, services, keys, count)
        if scopes is None:
            ranges += _ranges_of_prefixes(table, services, scoped_prefix, range(count))
        else:
            for scope in texts_in(scopes):
                prefix = partial(_prefix_in_scope, scope)
                partition = partition_of(key_partition_key(scope), count)
                ranges += _ranges_of_prefixes(table, services, prefix, [partition])
    return merged(ranges)


def _unscoped_ranges(
    table: TableId, services: list[str] | None, keys: list[str] | None, count: int
) -> list[Range]:
    if keys is None:
        return _ranges_of_prefixes(table, services, service_prefix, range(count))
    if services is None:
        partitions = {partition_of(key_partition_key(key), count) for key in keys}
        return whole_tables(table, partitions)
    return [
        _range(table, key_partition_key(key), object_group(service, key), count)
        for key in keys
        for service in services
    ]


def _ranges_of_prefixes(
    table: TableId,
    services: list[str] | None,
    prefix_of: Callable[[str], bytes],
    partitions: Iterable[int],
) -> list[Range]:
    if services is None:
        return whole_tables(table, partitions)
    prefixes = [bytes([table]) + prefix_of(service) for service in services]
    return [
        Range(partition, prefix, after_prefix(prefix))
        for partition in partitions
        for prefix in prefixes
    ]


def _prefix_in_scope(scope: str, service: str) -> bytes:
    return service_prefix(filed_service(service, FlowControl(scope)))


def requested_ids(need: ScanRequirements, column: str = "id") -> list[InvocationId] | None:
    """Returns the invocation IDs in a statement's ``=`` and ``IN`` filters on ``column``.

    A statement may scan the same table several times. If any of these scans has no such filter, the
    statement isn't limited to specific IDs, and the result is None.
    """
    ids: list[InvocationId] = []
    for scan in need.scans:
        if column not in scan.equal:
            return None
        ids += ids_in(scan.equal[column])
    return sorted(set(ids))


def _ranges_of_invocation(
    table: TableId, invocation: InvocationId, equalities: Values, count: int
) -> list[Range]:
    number, filed = partition_key_of(invocation), invocation_key(invocation)
    if "index" in equalities and table is TableId.JOURNAL:
        indices = _numbers(equalities["index"], 1 << 32)
        return [_range(table, number, filed + index_suffix(i), count) for i in indices]
    return [_range(table, number, filed, count)]


def _range(table: TableId, partition_key: int, prefix: bytes, count: int) -> Range:
    lower = bytes([table]) + prefix
    return Range(partition_of(partition_key, count), lower, after_prefix(lower))


def whole_tables(table: TableId, partitions: Iterable[int]) -> list[Range]:
    """Returns ranges that cover the entire table in each of the given partitions."""
    lower, upper = bytes([table]), bytes([table + 1])
    return [Range(partition, lower, upper) for partition in sorted(partitions)]


def merged(ranges: list[Range]) -> list[Range]:
    """Sorts the ranges and merges any that overlap or are adjacent."""
    merged: list[Range] = []
    for key_range in sorted(ranges):
        last = merged[-1] if merged else None
        if last is None or last.partition != key_range.partition or last.upper < key_range.lower:
            merged.append(key_range)
        elif key_range.upper > last.upper:
            merged[-1] = last._replace(upper=key_range.upper)
    return merged


def _texts_of_column(equalities: Values, column: str) -> list[str] | None:
    return texts_in(equalities[column]) if column in equalities else None


def texts_in(values: Iterable[object]) -> list[str]:
    """Returns the strings among a filter's ``values``, in sorted order.

    Values of other types are dropped, because they can't match a text column.
    """
    return sorted(value for value in values if isinstance(value, str))


def _numbers(values: Iterable[object], end: int) -> list[int]:
    return sorted(value for value in values if isinstance(value, int) and 0 <= value < end)


def ids_in(values: Iterable[object]) -> list[InvocationId]:
    """Parses invocation ids, skipping invalid ones because they can't match any row."""
    ids: list[InvocationId] = []
    for text in texts_in(values):
        try:
            ids.append(parse_invocation_id(text))
        except IdError:
            continue
    return ids
