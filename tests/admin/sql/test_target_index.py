"""Filters on service and key: results, order and number of rows read."""

import itertools
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.admin.sql.key_range_checks import NAMES, covers, is_ordered
from tests.admin.sql.query_harness import QueryOutcome, run_sql
from tests.engine import entries as e
from tests.engine.engine_harness import FIRST_MS, EngineHarness

from perdure.admin.sql.access_path import access_ranges, table_of
from perdure.admin.sql.key_ranges import Order, Restriction, ScanRequirements, Span
from perdure.admin.sql.status_index import STORED_STATUS_NAMES
from perdure.admin.sql.target_index import target_ranges
from perdure.core.hashing import key_partition_key
from perdure.core.ids import InvocationId, format_invocation_id, make_invocation_id, partition_of
from perdure.engine.tables.invocations import HandlerKind, Status, Target, target_key
from perdure.engine.tables.partition_store import TableId

PARTITIONS = 3
LONG_KEY, LONG_SERVICE = "k" * 300, "S" * 250


def _target(service: str, key: str) -> Target:
    return Target(service, "add", key, HandlerKind.EXCLUSIVE)


def _keyed_id(key: str, number: int) -> InvocationId:
    return make_invocation_id(key_partition_key(key), number)


@pytest.fixture(scope="module")
def many() -> EngineHarness:
    """Invocations of several services, one each second, most of them completed.

    ``Svc`` has 900, of which every hundredth is suspended. ``Other`` has 20. ``Few`` has ten keys
    with 20 each, and 30 of a long key. ``Lots`` has 400 keys. A service with a long name has 15.
    """
    world = EngineHarness(PARTITIONS)
    numbers = itertools.count(1)

    def make(target: Target, is_suspended: bool = False) -> None:
        number = next(numbers)
        if target.key is None:
            id = make_invocation_id(number * 0x9E3779B97F4A7C15 % 2**64, number)
        else:
            id = _keyed_id(target.key, number)
        world.invoke(target, id=id)
        if is_suspended:
            world.suspend(id, "#17")
        else:
            world.end(id, e.output(b"x"))
        world.advance(1000)

    for number in range(900):
        make(e.SERVICE, number % 100 == 50)
        if number % 45 == 0:
            make(e.OTHER)
        if number < 400:
            make(_target("Lots", f"l{number}"))
        if number < 200:
            make(_target("Few", f"f{number % 10}"))
        if number < 30:
            make(_target("Few", LONG_KEY))
        if number < 15:
            make(_target(LONG_SERVICE, "x"))
    return world


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "rows", "read_max"),
    [
        ("select * from {} where target_service_name = 'Other'", 20, 40),
        ("select id, created_at from {} where target_service_name = 'Other'", 20, 20),
        ("select count(*) as n from {} where target_service_name = 'Svc'", 1, 900),
        ("select target_service_name as s, count(*) as n from {} where 'Lots' = "
         "target_service_name or target_service_name = 'Other' group by 1", 2, 420),
        ("select id from {} where target_service_name in ('Other', 'Unknown')", 20, 20),
        ("select id from {} where target_service_name = 'Unknown'", 0, 0),
        ("select id from {} where target_service_name = 'Sv'", 0, 0),
        # A long key's names are not in the index.
        ("select count(*) as n from {} where target_service_name = 'Few'", 1, 260),
        ("select * from {} where target_service_name = 'Few' and target_service_key = '?'", 30, 60),
        ("select * from {} where target_service_name = '!' and target_service_key = 'x'", 15, 30),
        ("select * from {} where target_service_name = '!'", 15, 30),
        ("select * from {} where target_service_name = 'Few' and target_service_key = 'f3'",
         20, 40),
        ("select id from {} where target_service_name = 'Few' and target_service_key = 'f3'",
         20, 20),
        ("select id from {} where target_service_name in ('Few', 'Lots') "
         "and target_service_key in ('f3', 'l17')", 21, 21),
        # Calls in a scope may be in any partition.
        ("select id from {} where target_service_name = 'Svc' and target_service_key = ''",
         0, 1800),
        ("select id from {} where target_service_name = 'Svc' and target_service_key = '' "
         "and scope is null", 0, 1000),
        # Without the service, each service of a partition takes one more read, and so does each
        # object of one with a very long name.
        ("select * from {} where target_service_key = 'f3'", 20, 90),
        ("select id from {} where target_service_key in ('f3', '?') and scope is null", 50, 170),
        ("select * from {} where target_service_key = 'f3' order by created_at limit 2", 2, 80),
        ("select * from {} where target_service_key = 'f3' and created_at < '{100}'", 2, 60),
        # With a limit or a time span, only a part is read.
        ("select * from {} where target_service_name = 'Few' and target_service_key = 'f3' "
         "order by created_at desc limit 2", 2, 20),
        ("select * from {} where target_service_name = 'Svc' order by created_at limit 5", 5, 60),
        ("select * from {} where target_service_name = 'Svc' order by created_at desc limit 5",
         5, 60),
        ("select * from {} where target_service_name = 'Other' order by created_at limit 30",
         20, 120),
        ("select * from {} where target_service_name = 'Few' order by created_at desc limit 3",
         3, 260),
        ("select * from {} where target_service_name = 'Svc' and created_at < '{20}'", 4, 12),
        ("select * from {} where target_service_name = 'Few' and created_at < '{100}'", 42, 100),
        ("select * from {} where target_service_name = 'Few' and target_service_key = 'f3' "
         "and created_at < '{100}'", 2, 4),
        # After 256 distinct keys, the scan switches to the index by status and time.
        ("select * from {} where target_service_name = 'Lots' and created_at < '{100}'",
         21, 257 + 200),
        ("select * from {} where target_service_name = 'Lots' order by created_at limit 3",
         3, 257 + 400),
        # Unfinished invocations are found by status.
        ("select * from {} where target_service_name = 'Svc' and status = 'suspended'", 9, 18),
        ("select * from {} where target_service_name = 'Few' and target_service_key = 'f3' "
         "and status = 'completed'", 20, 40),
    ],
)  # fmt: skip
@pytest.mark.parametrize("table", ["sys_invocation", "sys_invocation_status"])
def test_filters_on_service_and_key_read_few_rows(
    many: EngineHarness, table: str, statement: str, rows: int, read_max: int
) -> None:
    text = statement.replace("{}", table).replace("?", LONG_KEY).replace("!", LONG_SERVICE)
    for second in {int(part.split("}")[0]) for part in text.split("{")[1:]}:
        moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=FIRST_MS + 1000 * second)
        text = text.replace(f"{{{second}}}", moment.isoformat(timespec="milliseconds"))
    found = run_sql(many, text)
    assert len(found.rows) == rows
    assert found.rows_read <= read_max


@pytest.mark.slow
@pytest.mark.parametrize("service", ["Svc", "Other", "Few", "Lots", LONG_SERVICE])
@pytest.mark.parametrize("direction", ["asc", "desc"])
def test_invocations_of_service_in_order_of_creation(
    many: EngineHarness, service: str, direction: str
) -> None:
    columns = "id, target_service_name, target_service_key, status, created_at"
    rows = [
        row
        for row in run_sql(many, f"select {columns} from sys_invocation").rows
        if row["target_service_name"] == service
    ]
    rows.sort(key=lambda row: row["created_at"], reverse=direction == "desc")
    found: QueryOutcome = run_sql(
        many,
        f"select {columns} from sys_invocation where target_service_name = '{service}' "
        f"order by created_at {direction} limit 37",
    )
    assert found.rows == rows[:37]


def test_stale_index_entry_gives_no_row() -> None:
    """An entry is stale when the snapshot is replaced during a scan."""
    world = EngineHarness()
    id = world.invoke(e.exclusive("k"))
    partition = world.partition_for(id)
    partition.store.targets.put(target_key(e.exclusive("k"), FIRST_MS - 1, id), 0)
    gone = make_invocation_id(5, 5)
    partition.store.targets.put(target_key(e.exclusive("k"), FIRST_MS, gone), 0)
    name = e.exclusive("k").service
    found = run_sql(
        world, f"select id, status from sys_invocation where target_service_name = '{name}'"
    )
    assert [row["id"] for row in found.rows] == [format_invocation_id(id)]


# --- Ranges ---------------------------------------------------------------------------------------

_NAME = st.sampled_from(NAMES)
_SCAN = st.tuples(
    st.frozensets(_NAME, min_size=1, max_size=2),
    st.one_of(st.none(), st.frozensets(_NAME, max_size=2)),
    st.one_of(st.none(), st.frozensets(_NAME.map(key_partition_key), max_size=2)),
    st.one_of(st.none(), st.tuples(st.integers(0, 9), st.integers(0, 9))),
)


@given(st.lists(_SCAN, min_size=1, max_size=3), st.integers(1, 4), st.booleans())
def test_target_ranges_contain_all_matching_rows(
    scans: list[
        tuple[frozenset[str], frozenset[str] | None, frozenset[int] | None, tuple[int, int] | None]
    ],
    count: int,
    is_ordered_by_time: bool,
) -> None:
    scans = scans[:1] if is_ordered_by_time else scans
    restrictions: list[Restriction] = []
    for services, keys, numbers, span in scans:
        equal: dict[str, frozenset[object]] = {"target_service_name": frozenset(services)}
        if keys is not None:
            equal["target_service_key"] = frozenset(keys)
        if numbers is not None:
            equal["partition_key"] = frozenset(numbers)
        spans = {"created_at": Span(*span)} if span is not None else {}
        restrictions.append(Restriction(equal, {}, spans))
    order = Order(1, False) if is_ordered_by_time else None
    need = ScanRequirements(tuple(restrictions), None, order)
    ranges = target_ranges(need, count)
    assert ranges == access_ranges(STORED_STATUS_NAMES, need, count)
    assert is_ordered(sorted(ranges))
    for service, key, made in itertools.product(NAMES, NAMES, (0, 4, 9)):
        number = key_partition_key(key)
        passes = any(
            service in services
            and (keys is None or key in keys)
            and (numbers is None or number in numbers)
            and (span is None or span[0] <= made < span[1])
            for services, keys, numbers, span in scans
        )
        filed = bytes([TableId.TARGETS]) + target_key(
            _target(service, key), made, make_invocation_id(number, 1)
        )
        is_read = covers(ranges, partition_of(number, count), filed)
        assert is_read or not passes
        if is_read and not passes:
            # Additional rows are of the same service and key, but of another time or scan.
            assert any(
                keys is None or (service in services and key in keys)
                for services, keys, *_ in scans
            )


def test_choice_of_access_path() -> None:
    service: dict[str, frozenset[object]] = {"target_service_name": frozenset(("Svc",))}
    keyed = {**service, "target_service_key": frozenset[object](("k",))}
    some_id = format_invocation_id(make_invocation_id(1, 1))

    def way(*scans: dict[str, frozenset[object]]) -> TableId:
        return table_of(
            access_ranges(STORED_STATUS_NAMES, ScanRequirements(tuple(map(Restriction, scans))), 2)
        )

    suspended = frozenset[object]((Status.SUSPENDED.name.lower(),))
    assert way(service) is way(keyed) is way(service, keyed) is TableId.TARGETS
    assert way({**service, "status": suspended}) is TableId.STATUSES
    assert way({**keyed, "status": suspended}) is TableId.TARGETS
    assert way({**keyed, "id": frozenset((some_id,))}) is TableId.INVOCATIONS
    # All scans of a statement use the same table or index.
    assert way(keyed, {"status": suspended}) is TableId.STATUSES
    assert way(keyed, {}) is TableId.INVOCATIONS
    by_key = {"target_service_key": frozenset[object](("k",))}
    assert way(by_key) is TableId.TARGETS
    assert way(by_key, keyed) is TableId.INVOCATIONS
