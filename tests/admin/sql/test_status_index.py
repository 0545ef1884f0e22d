"""Filters on status, service and time of creation: results, order and number of rows read."""

import itertools
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.admin.sample_invocations import session
from tests.admin.sql.generated_histories import STEP, invocations, status_of
from tests.admin.sql.query_harness import QueryOutcome, run_sql
from tests.engine import entries as e
from tests.engine.engine_harness import FIRST_MS, EngineHarness
from tests.engine.random_histories import TARGETS, Step, play

from perdure.admin.sql.access_path import access_ranges, table_of
from perdure.admin.sql.key_ranges import ALWAYS, Order, Range, Restriction, ScanRequirements, Span
from perdure.admin.sql.status_index import (
    PUBLIC_STATUS_NAMES,
    STORED_STATUS_NAMES,
    creation_span,
    statuses_of,
)
from perdure.core.ids import InvocationId, format_invocation_id, make_invocation_id
from perdure.engine.tables.invocations import Completed, Inboxed, Invoked, Scheduled, Status
from perdure.engine.tables.partition_store import TableId
from perdure.node.invoker.session.session_statistics import SessionStatistics

# --- Against direct reads of the tables --------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Known:
    """Columns of an invocation that the conditions of this test use."""

    id: str
    status: str
    created_at: int
    modified_at: int
    completed_at: int | None
    target: str
    service: str
    key: str | None


Passes = Callable[[Known], bool]
_WORDS = [*sorted({*STORED_STATUS_NAMES, *PUBLIC_STATUS_NAMES}), "nonsense"]


def _session(number: int) -> SessionStatistics:
    return session(is_running=number % 3 == 0, is_backing_off=number % 3 == 1)


def known(
    world: EngineHarness, sessions: dict[InvocationId, SessionStatistics], *, is_raw: bool
) -> list[Known]:
    """Returns all invocations by reading the tables directly."""
    found: list[Known] = []
    for id, row in invocations(world).items():
        status = status_of(row)
        if not is_raw and isinstance(row, Inboxed):
            status = "pending"
        elif not is_raw and isinstance(row, Invoked):
            running = sessions.get(id)
            status = "ready" if running is None or not running.is_backing_off else "backing-off"
            if running is not None and running.is_running:
                status = "running"
        match row:
            case Scheduled():
                modified_at = row.spec.created_at_ms
            case Inboxed():
                modified_at = row.inboxed_at_ms
            case Completed():
                modified_at = row.completed_at_ms
            case _:
                modified_at = row.progress.modified_at_ms
        found.append(
            Known(
                format_invocation_id(id),
                status,
                row.spec.created_at_ms,
                modified_at,
                row.completed_at_ms if isinstance(row, Completed) else None,
                row.spec.target.text(),
                row.spec.target.service,
                row.spec.target.key,
            )
        )
    return found


def _time(offset_ms: int) -> str:
    moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=FIRST_MS + offset_ms)
    return moment.isoformat(timespec="milliseconds")


def _compare(column: str, operator: str, offset_ms: int) -> tuple[str, Passes]:
    time_ms = FIRST_MS + offset_ms
    holds: dict[str, Callable[[int], bool]] = {
        "<": lambda value: value < time_ms,
        "<=": lambda value: value <= time_ms,
        "=": lambda value: value == time_ms,
        ">=": lambda value: value >= time_ms,
        ">": lambda value: value > time_ms,
    }

    def passes(row: Known) -> bool:
        value = getattr(row, column)
        return value is not None and holds[operator](value)

    return f"{column} {operator} '{_time(offset_ms)}'", passes


def _listed(words: list[str], is_negated: bool) -> tuple[str, Passes]:
    values = ", ".join(f"'{word}'" for word in words)
    text = f"status {'not in' if is_negated else 'in'} ({values})"
    return text, lambda row: (row.status in words) != is_negated


def _like(letter: str) -> tuple[str, Passes]:
    """Returns a condition that gives no key range."""
    return f"target like '{letter}%'", lambda row: row.target.startswith(letter)


def _is(target: str) -> tuple[str, Passes]:
    return f"target = '{target}'", lambda row: row.target == target


def _of_services(names: list[str]) -> tuple[str, Passes]:
    values = ", ".join(f"'{name}'" for name in names)
    return f"target_service_name in ({values})", lambda row: row.service in names


def _of_keys(keys: list[str]) -> tuple[str, Passes]:
    values = ", ".join(f"'{key}'" for key in keys)
    return f"target_service_key in ({values})", lambda row: row.key in keys


_SERVICES = [*sorted({target.service for target in TARGETS}), "nonsense"]
_KEYS = [*sorted({target.key for target in TARGETS if target.key is not None}), "", "nonsense"]
CONDITION: st.SearchStrategy[tuple[str, Passes]] = st.one_of(
    st.builds(
        _compare,
        st.sampled_from(["created_at", "created_at", "modified_at", "completed_at"]),
        st.sampled_from(["<", "<=", "=", ">=", ">"]),
        st.integers(-10, 5000),
    ),
    st.builds(_listed, st.lists(st.sampled_from(_WORDS), min_size=1, max_size=6), st.booleans()),
    st.builds(_like, st.sampled_from("SGWx")),
    st.builds(_is, st.just(e.SERVICE.text())),
    st.builds(_of_services, st.lists(st.sampled_from(_SERVICES), min_size=1, max_size=3)),
    st.builds(_of_services, st.lists(st.sampled_from(_SERVICES), min_size=1, max_size=1)),
    # Only with one partition: this engine's ids don't match the partitions of their keys.
    st.builds(_of_keys, st.lists(st.sampled_from(_KEYS), min_size=1, max_size=2)),
)
COLUMNS = st.sampled_from(
    [
        "id",
        "id, status, created_at",
        "id, target, created_at",
        "id, target_service_name, created_at",
        "id, target_service_name, target_service_key",
        "*",
    ]
)
ORDER = st.one_of(
    st.none(), st.tuples(st.integers(0, 6), st.booleans(), st.sampled_from([", id", ", id desc"]))
)


@pytest.mark.long
@given(
    st.lists(STEP, min_size=5, max_size=40),
    st.integers(1, 3),
    st.lists(
        st.tuples(st.booleans(), COLUMNS, st.lists(CONDITION, max_size=3), ORDER),
        min_size=10,
        max_size=10,
    ),
)
@settings(max_examples=40)
def test_filters_and_orders_match_full_scan(
    steps: list[Step],
    partition_count: int,
    statements: list[tuple[bool, str, list[tuple[str, Passes]], tuple[int, bool, str] | None]],
) -> None:
    world = EngineHarness(partition_count)
    play(world, steps)
    rows = invocations(world).items()
    running = [id for id, row in rows if isinstance(row, Invoked)]
    sessions = {id: _session(number) for number, id in enumerate(running) if number % 4}
    for is_raw, columns, conditions, order in statements:
        table = "sys_invocation_status" if is_raw else "sys_invocation"
        text = f"select {columns} from {table}"
        if partition_count > 1:
            conditions = [each for each in conditions if "_key " not in each[0]]
        if conditions:
            text += " where " + " and ".join(condition for condition, _ in conditions)
        expected = [
            row
            for row in known(world, sessions, is_raw=is_raw)
            if all(passes(row) for _, passes in conditions)
        ]
        if order is None:
            found = run_sql(world, text, sessions)
            assert {row["id"] for row in found.rows} == {row.id for row in expected}, text
            assert len(found.rows) == len(expected), text
            _check_names(found.rows, expected)
            continue
        count, is_descending, suffix = order
        text += f" order by created_at{' desc' if is_descending else ''}{suffix} limit {count}"
        expected.sort(key=lambda row: row.id, reverse=suffix.endswith("desc"))
        expected.sort(key=lambda row: row.created_at, reverse=is_descending)
        found = run_sql(world, text, sessions)
        assert [row["id"] for row in found.rows] == [row.id for row in expected[:count]], text
        _check_names(found.rows, expected)


def _check_names(rows: list[dict[str, Any]], expected: list[Known]) -> None:
    by_id = {row.id: row for row in expected}
    for row in rows:
        if "target_service_name" in row:
            assert row["target_service_name"] == by_id[row["id"]].service
        if "target_service_key" in row:
            assert row["target_service_key"] == by_id[row["id"]].key


# --- How much is read -----------------------------------------------------------------------------


@pytest.fixture(scope="module")
def many() -> EngineHarness:
    """4,000 completed invocations, one each second, of which every hundredth is suspended.

    Another service has 40 invocations on one key: the first is paused, the others wait for the
    lock.
    """
    world = EngineHarness(3)
    for number in range(4000):
        id = world.invoke(id=make_invocation_id(number * 0x9E3779B97F4A7C15 % 2**64, number))
        if number % 100 == 50:
            world.suspend(id, "#17")
        else:
            world.end(id, e.output(b"x"))
        world.advance(1000)
    holder, *_ = [world.invoke(e.exclusive("k"), id=make_invocation_id(7, n)) for n in range(40)]
    world.pause(holder)
    return world


def _read(world: EngineHarness, statement: str) -> tuple[int, int]:
    found: QueryOutcome = run_sql(world, statement)
    return len(found.rows), found.rows_read


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "rows", "read_max"),
    [
        ("select * from {} where status = 'suspended'", 40, 80),
        ("select id from {} where status = 'suspended'", 40, 40),
        ("select id, created_at from {} where status in ('suspended', 'paused')", 41, 41),
        ("select * from {} where status = 'paused'", 1, 3),
        ("select * from {} where status = 'scheduled'", 0, 0),
        ("select * from {} where status != 'completed'", 80, 161),
        ("select * from {} where status not in ('completed', 'suspended')", 40, 81),
        ("select count(*) as n from {} where status != 'completed'", 1, 80),
        ("select target, count(*) as n from {} where status <> 'completed' group by 1", 2, 160),
        ("select status, count(*) as n from {} group by 1", 4, 4040),
        ("select * from {} where created_at >= '{3990}'", 50, 101),
        ("select * from {} where created_at between '{100}' and '{119}'", 20, 40),
        ("select * from {} where '{20}' > created_at and status = 'completed'", 20, 40),
        ("select * from {} where created_at = '{17}'", 1, 2),
        ("select * from {} where created_at < '{17}' and created_at > '{17}'", 0, 0),
        ("select * from {} where created_at = '{17}' and created_at = '{18}'", 0, 0),
        ("select * from {} where status = 'paused' and status in ('suspended')", 0, 0),
        ("select * from {} where target = 'x' and status = 'paused' and status = 'x'", 0, 0),
        ("select * from {} order by created_at limit 10", 10, 260),
        ("select * from {} order by created_at desc limit 10", 10, 400),
        ("select * from {} where status = 'completed' order by created_at desc limit 5", 5, 60),
        (
            "select * from {} i where status != 'completed' order by i.created_at, i.id limit 5",
            5,
            200,
        ),
        ("select id from {} where completion_result = 'failure' and created_at > '{3900}'", 0, 200),
        ("select id, completed_at as t from {} order by created_at limit 3 offset 100", 3, 500),
        ("select t, id from (select id, created_at as t from {}) order by t limit 5", 5, 200),
    ],
)
@pytest.mark.parametrize("table", ["sys_invocation", "sys_invocation_status"])
def test_filters_on_status_and_time_read_few_rows(
    many: EngineHarness, table: str, statement: str, rows: int, read_max: int
) -> None:
    text = statement.replace("{}", table)
    for second in {int(part.split("}")[0]) for part in text.split("{")[1:]}:
        text = text.replace(f"{{{second}}}", _time(1000 * second))
    found, read = _read(many, text)
    assert found == rows
    assert read <= read_max


@pytest.mark.slow
@pytest.mark.parametrize("is_descending", [False, True])
def test_order_by_id_within_same_creation_time(is_descending: bool) -> None:
    world = EngineHarness(2)

    def make(count: int) -> list[str]:
        """So many at this moment; their texts in order."""
        ids = [
            world.invoke(id=make_invocation_id(n % 2 << 63 | count, 50 - n)) for n in range(count)
        ]
        world.advance(1)
        return sorted(format_invocation_id(id) for id in ids)

    first, last = make(40), make(5)
    expected = (last + first if is_descending else first + last)[:30]
    direction = "desc" if is_descending else "asc"
    found = run_sql(
        world, f"select id from sys_invocation order by created_at {direction}, id limit 30"
    )
    assert [row["id"] for row in found.rows] == expected


@pytest.mark.slow
def test_order_by_alias_named_created_at(many: EngineHarness) -> None:
    """An alias can give the name ``created_at`` to another column."""
    found = run_sql(
        many,
        "select id, modified_at as created_at from sys_invocation "
        "where status in ('suspended', 'pending') order by created_at desc, id limit 3",
    )
    assert len(found.rows) == 3
    every = run_sql(many, "select id, modified_at from sys_invocation").rows
    last = sorted(
        {row["modified_at"] for row in every if row["id"] in {a["id"] for a in found.rows}}
    )
    assert {row["created_at"] for row in found.rows} <= set(last)
    joined = run_sql(
        many,
        "select a.id from sys_invocation a join sys_invocation b on a.id = b.id "
        "where b.status = 'paused' order by a.created_at limit 3",
    )
    assert len(joined.rows) == 1


# --- Ranges ---------------------------------------------------------------------------------------


def _scan(words: dict[str, list[str]], **spans: tuple[int, int]) -> Restriction:
    return Restriction(
        {"status": frozenset(words["in"])} if "in" in words else {},
        {"status": frozenset(words["not in"])} if "not in" in words else {},
        {column: Span(*span) for column, span in spans.items()},
    )


def test_status_names_map_to_statuses() -> None:
    everything = set(Status)
    assert statuses_of(PUBLIC_STATUS_NAMES, _scan({})) == everything
    assert statuses_of(STORED_STATUS_NAMES, _scan({})) == everything
    assert statuses_of(STORED_STATUS_NAMES, _scan({"in": ["running", "inboxed"]})) == {
        Status.INBOXED
    }
    assert statuses_of(PUBLIC_STATUS_NAMES, _scan({"in": ["running"]})) == {Status.INVOKED}
    queued = {Status.INVOKED, Status.QUEUED}
    assert statuses_of(PUBLIC_STATUS_NAMES, _scan({"in": ["ready"]})) == queued
    # Excluding one name isn't enough: "ready" is stored as INVOKED, too.
    assert statuses_of(PUBLIC_STATUS_NAMES, _scan({"not in": ["running"]})) == everything
    excluded = ["running", "ready", "backing-off"]
    assert statuses_of(PUBLIC_STATUS_NAMES, _scan({"not in": excluded})) == everything - queued
    both = _scan({"in": ["paused", "completed"], "not in": ["completed"]})
    assert statuses_of(STORED_STATUS_NAMES, both) == {Status.PAUSED}
    assert statuses_of(STORED_STATUS_NAMES, _scan({}, completed_at=(5, 9))) == {Status.COMPLETED}
    assert statuses_of(STORED_STATUS_NAMES, _scan({}, inboxed_at=(5, 9))) == {Status.INBOXED}


def test_only_creation_columns_limit_creation_span() -> None:
    assert creation_span(_scan({})) == ALWAYS
    assert creation_span(_scan({}, created_at=(3, 9))) == (3, 9)
    assert creation_span(_scan({}, created_at=(3, 9), modified_at=(5, 7))) == (3, 9)
    assert creation_span(_scan({}, scheduled_at=(4, 1 << 64), completed_at=(8, 20))) == (4, 1 << 64)
    assert creation_span(_scan({}, last_start_at=(4, 5))) == ALWAYS


def test_scans_with_different_access_paths_read_whole_table() -> None:
    """Otherwise a row could come twice: from the table by id, and from the index by status."""

    def is_by_status(ranges: list[Range]) -> bool:
        return table_of(ranges) is TableId.STATUSES

    ids = Restriction({"id": frozenset((format_invocation_id(make_invocation_id(1, 1)),))})
    paused = _scan({"in": ["paused"]})
    assert not is_by_status(access_ranges(STORED_STATUS_NAMES, ScanRequirements((ids,)), 2))
    assert is_by_status(access_ranges(STORED_STATUS_NAMES, ScanRequirements((paused,)), 2))
    mixed = access_ranges(STORED_STATUS_NAMES, ScanRequirements((ids, paused)), 2)
    assert mixed == access_ranges(STORED_STATUS_NAMES, ScanRequirements(), 2)
    assert not is_by_status(mixed)


@given(
    st.lists(
        st.tuples(
            st.lists(st.sampled_from(_WORDS), min_size=1), st.integers(0, 9), st.integers(0, 9)
        ),
        min_size=1,
        max_size=3,
    )
)
def test_status_ranges_of_several_scans_do_not_overlap(
    scans: list[tuple[list[str], int, int]],
) -> None:
    need = ScanRequirements(
        tuple(_scan({"in": words}, created_at=(lower, upper)) for words, lower, upper in scans)
    )
    ranges = access_ranges(STORED_STATUS_NAMES, need, 2)
    for one, other in itertools.pairwise(ranges):
        assert (one.partition, one.upper) <= (other.partition, other.lower)
    ordered = ScanRequirements(need.scans[:1], None, Order(3, True))
    assert sorted(access_ranges(STORED_STATUS_NAMES, ordered, 2)) == access_ranges(
        STORED_STATUS_NAMES, ordered, 2
    )
