"""Key ranges contain every row that passes the filters, and few others."""

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.admin.sql.key_range_checks import NAMES, covers, is_ordered

from perdure.admin.sql.key_ranges import (
    Restriction,
    ScanRequirements,
    Values,
    invocation_ranges,
    object_ranges,
    requested_ids,
)
from perdure.core.hashing import key_partition_key
from perdure.core.ids import InvocationId, format_invocation_id, partition_key_of, partition_of
from perdure.engine.tables.invocations import FlowControl, filed_service
from perdure.engine.tables.keys import invocation_key, object_group
from perdure.engine.tables.partition_store import TableId

TABLE = TableId.INVOCATIONS
IDS = [InvocationId(bytes([n * 17]) * 8 + bytes([n]) * 16) for n in range(12)]


def equal(*scans: Values) -> ScanRequirements:
    """Returns a need with one scan for each set of equality filters."""
    return ScanRequirements(tuple(Restriction(scan) for scan in scans))


_SUBSET = st.frozensets(st.sampled_from(IDS), min_size=0, max_size=4)


@given(st.lists(st.one_of(st.none(), _SUBSET), min_size=1, max_size=3), st.integers(1, 5))
def test_filter_by_id_gives_ranges_of_these_ids_only(
    scans: list[frozenset[InvocationId] | None], count: int
) -> None:
    need = equal(
        *(
            {} if ids is None else {"id": frozenset(format_invocation_id(each) for each in ids)}
            for ids in scans
        )
    )
    ranges = invocation_ranges(TABLE, need, count)
    assert is_ordered(ranges)
    is_whole = any(ids is None for ids in scans)
    chosen = frozenset[InvocationId]().union(*(ids for ids in scans if ids is not None))
    for each in IDS:
        partition = partition_of(partition_key_of(each), count)
        expected = is_whole or each in chosen
        assert covers(ranges, partition, bytes([TABLE]) + invocation_key(each)) == expected
    found = requested_ids(need)
    assert found == (None if is_whole else sorted(chosen))


def test_invalid_id_gives_no_range() -> None:
    conditions = equal({"id": frozenset(("nope", "dp_15mdtU1BEGtqYqnNyeRqqEF"))})
    assert invocation_ranges(TABLE, conditions, 3) == []
    assert requested_ids(conditions) == []


def test_no_filter_reads_every_partition() -> None:
    assert [r.partition for r in invocation_ranges(TABLE, ScanRequirements(), 3)] == [0, 1, 2]
    assert [r.partition for r in object_ranges(TableId.STATE, ScanRequirements(), 2)] == [0, 1]


def test_object_key_determines_partition() -> None:
    key, none = frozenset(("k",)), frozenset((None,))
    in_any_scope = equal({"target_service_key": key})
    assert len(invocation_ranges(TABLE, in_any_scope, 4, "target_service_key")) == 4
    conditions = equal({"target_service_key": key, "scope": none})
    ranges = invocation_ranges(TABLE, conditions, 4, "target_service_key")
    number = key_partition_key("k")
    in_scope = equal({"target_service_key": frozenset(("other",)), "scope": key})
    assert invocation_ranges(TABLE, in_scope, 4, "target_service_key") == ranges
    assert [r.partition for r in ranges] == [partition_of(number, 4)]
    assert covers(ranges, ranges[0].partition, bytes([TABLE]) + b"\x07" * 24)
    assert len(invocation_ranges(TableId.JOURNAL, conditions, 4)) == 4
    same = equal({"partition_key": frozenset((number, -1, 1 << 64))})
    assert invocation_ranges(TABLE, same, 4) == ranges


def test_journal_index_narrows_range() -> None:
    conditions = equal({"id": frozenset((format_invocation_id(IDS[3]),)), "index": frozenset((2,))})
    (found,) = invocation_ranges(TableId.JOURNAL, conditions, 1)
    prefix = bytes([TableId.JOURNAL]) + invocation_key(IDS[3])
    assert covers([found], 0, prefix + b"\x00\x00\x00\x02")
    assert not covers([found], 0, prefix + b"\x00\x00\x00\x01")
    assert not covers([found], 0, prefix + b"\x00\x00\x00\x03")


_SOME = st.one_of(st.none(), st.frozensets(st.sampled_from(NAMES), max_size=3))
_SCOPES = (None, "s", "t")
_SOME_SCOPES = st.one_of(st.none(), st.frozensets(st.sampled_from(_SCOPES), max_size=2))


@given(st.lists(st.tuples(_SOME, _SOME, _SOME_SCOPES), min_size=1, max_size=3), st.integers(1, 4))
@settings(max_examples=300)
@pytest.mark.slow
def test_object_ranges_contain_all_matching_rows(
    scans: list[tuple[frozenset[str] | None, frozenset[str] | None, frozenset[str | None] | None]],
    count: int,
) -> None:
    conditions = equal(
        *(
            {
                name: values
                for name, values in (
                    ("service_name", services),
                    ("service_key", keys),
                    ("scope", scopes),
                )
                if values is not None
            }
            for services, keys, scopes in scans
        )
    )
    ranges = object_ranges(TableId.STATE, conditions, count)
    assert is_ordered(ranges)
    for service, key, scope in itertools.product(NAMES, NAMES, _SCOPES):
        passes = any(
            (services is None or service in services)
            and (keys is None or key in keys)
            and (scopes is None or scope in scopes)
            for services, keys, scopes in scans
        )
        partition = partition_of(key_partition_key(scope or key), count)
        filed = filed_service(service, FlowControl(scope) if scope is not None else None)
        row = bytes([TableId.STATE]) + object_group(filed, key) + b"suffix"
        assert not passes or covers(ranges, partition, row)


def test_object_range_excludes_other_objects() -> None:
    conditions = equal({"service_name": frozenset("A"), "service_key": frozenset("B")})
    ranges = object_ranges(TableId.STATE, conditions, 1)
    for service, key in (("A", "BB"), ("AB", "B"), ("A", "A"), ("B", "B")):
        assert not covers(ranges, 0, bytes([TableId.STATE]) + object_group(service, key))
    services = equal({"service_name": frozenset("A")})
    ranges = object_ranges(TableId.STATE, services, 1)
    assert not covers(ranges, 0, bytes([TableId.STATE]) + object_group("AB", "x"))
