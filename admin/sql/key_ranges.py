"""Turns the filters of a statement into ranges of keys, so that fewer rows are read. Pure.

A range may contain rows that the filters drop. It never misses a row that they let pass.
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
"""Values by column."""


class Span(NamedTuple):
    """Times ``[lower, upper)``, in ms."""

    lower: int
    upper: int


ALWAYS = Span(0, 1 << 64)


class Restriction(msgspec.Struct, frozen=True):
    """Conditions that hold for every row of one scan, by column.

    ``equal``: the column has one of these values. ``unequal``: it has none of these. ``spans``: its
    time is in this span.
    """

    equal: Values = msgspec.field(default_factory=dict[str, frozenset[object]])
    unequal: Values = msgspec.field(default_factory=dict[str, frozenset[object]])
    spans: Mapping[str, Span] = msgspec.field(default_factory=dict[str, Span])


Restrictions = tuple[Restriction, ...]
"""One for each scan of a table; a row is needed if it meets any of them."""

ALL_ROWS: Restrictions = (Restriction(),)


class Order(NamedTuple):
    """``ORDER BY created_at LIMIT n``: the first ``limit`` rows are enough, plus all rows with
    the same time as the last of them."""

    limit: int
    is_descending: bool


class ScanRequirements(msgspec.Struct, frozen=True):
    """The rows that a statement needs of a table. ``columns``: all that it uses; None: unknown."""

    scans: Restrictions = ALL_ROWS
    columns: frozenset[str] | None = None
    order: Order | None = None


_PARTITION_KEY_END = 1 << 64
SERVICE_COLUMN, KEY_COLUMN = "target_service_name", "target_service_key"
LABEL_COLUMN_PREFIX = "labels."
"""A filter on ``labels->>'name'`` is one on a column with this prefix and the name."""
SCOPE_COLUMN = "scope"
"""Its filters may have None as a value, for ``scope IS NULL``."""


class Range(NamedTuple):
    """The keys ``[lower, upper)`` of one partition. They begin with the number of the table."""

    partition: int
    lower: bytes
    upper: bytes


def invocation_ranges(
    table: TableId, need: ScanRequirements, count: int, key_column: str | None = None
) -> list[Range]:
    """Returns the ranges to read of a table that is sorted by invocation id.

    ``key_column``: the column with the object's key. Its hash determines the partition.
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
    """Returns the partitions that can have rows for a scan; None if all can.

    An object's key determines its partition only outside of scopes.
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
    """Returns the ranges to read of a table that is sorted by service and object key.

    Objects in scopes are filed under other names, in the partition of their scope.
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
    """Returns the invocation ids that a statement names; None if it doesn't filter by id."""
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
    """Returns the ranges of a table in some partitions."""
    lower, upper = bytes([table]), bytes([table + 1])
    return [Range(partition, lower, upper) for partition in sorted(partitions)]


def merged(ranges: list[Range]) -> list[Range]:
    """Returns the ranges sorted, with overlapping and adjacent ones joined."""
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
    """Returns the texts among values; a text column equals no other value."""
    return sorted(value for value in values if isinstance(value, str))


def _numbers(values: Iterable[object], end: int) -> list[int]:
    return sorted(value for value in values if isinstance(value, int) and 0 <= value < end)


def ids_in(values: Iterable[object]) -> list[InvocationId]:
    """Returns the valid invocation ids among values; no row has an invalid one."""
    ids: list[InvocationId] = []
    for text in texts_in(values):
        try:
            ids.append(parse_invocation_id(text))
        except IdError:
            continue
    return ids
