"""Filters on failures: the same results as a full scan, from far fewer rows."""

import random
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.admin.sql.generated_histories import LIMIT, invocations
from tests.admin.sql.query_harness import run_sql
from tests.engine import entries as e
from tests.engine.engine_harness import FIRST_MS, PIN, EngineHarness, upgraded
from tests.engine.entries import DAY_MS

from perdure.access.permissions import Grant
from perdure.admin.sql import access_path
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.commands.apply_version import APPLY_VERSION, LIFECYCLE, VERSIONS
from perdure.engine.commands.commands import Cancel, Invoke, Kill, Purge, RaiseApplyVersion, Rerun
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import (
    FLAGGED_SECTION,
    Completed,
    Invoked,
    Source,
    SourceKind,
    continued_at_ms,
    outcome_key,
)

FAILED = "completion_result = 'failure'"
OBJECT = e.exclusive("k")
OF_OBJECTS = f"target_service_name = '{OBJECT.service}'"
OF_SERVICE = f"target_service_name = '{e.SERVICE.service}'"
STATEMENTS = [
    f"select count(*) as n from {{}} where {FAILED}",
    f"select id, status, created_at, completion_result from {{}} where {FAILED}",
    f"select * from {{}} where status = 'completed' and {FAILED}",
    f"select id from {{}} where status != 'completed' and {FAILED}",
    f"select target_service_name, target_handler_name, count(*) as n from {{}} where {FAILED} "
    "group by 1, 2",
    "select id from {} where completion_result != 'success'",
    "select id from {} where completion_result != 'failure'",
    "select id from {} where completion_result in ('failure', 'success')",
    "select id from {} where completion_result is not null",
    "select id from {} where completion_result is distinct from 'success'",
    f"select id from {{}} where {FAILED} or status != 'completed'",
    "select id from {} where completion_failure is not null",
    "select id from {} where completion_failure is null",
    "select id from {} where completion_failure like '%no'",
    "select id from {} where completion_failure not ilike '%KILLED'",
    "select id from {} where completion_failure = '[409] killed'",
    f"select id from {{}} where {FAILED} and {OF_OBJECTS}",
    f"select id from {{}} where {FAILED} and target_service_key = 'k1'",
    f"select id from {{}} where {FAILED} and created_at > to_timestamp_millis({FIRST_MS + 9})",
    f"select id from {{}} where {FAILED} and created_at < '1969-01-01T00:00:00Z'",
    f"select id from {{}} where {FAILED} order by created_at desc, id limit 7",
    f"select id from {{}} where {FAILED} and {OF_SERVICE} order by created_at, id limit 3",
    f"select id from {{}} where {FAILED} and created_at <= to_timestamp_millis({FIRST_MS + 5}) "
    f"union all select id from {{}} where {FAILED} "
    f"and created_at >= to_timestamp_millis({FIRST_MS + 4})",
    f"select a.id from {{}} a join {{}} b on a.created_at = b.created_at where a.{FAILED}",
]
GRANTS = [None, [Grant(services=(OBJECT.service,), keys=("k1",))]]


def _call(world: EngineHarness, dice: random.Random) -> None:
    id = world.new_id(dice.randrange(world.partition_count))
    target = dice.choice([e.SERVICE, e.exclusive(f"k{world.serial}")])
    source, entry = Source(SourceKind.INGRESS), input_entry([], b"")
    call = Invoke(id, target, source, None, 0, None, DAY_MS, DAY_MS, entry)
    if world.partition_for(id).store.apply_version == APPLY_VERSION and dice.random() < 0.5:
        call = replace(call, completion_retention_ms=5, failure_retention_ms=DAY_MS)
    world.propose(call, world.partition_for(id))


def _play(world: EngineHarness, dice: random.Random, count: int) -> None:
    """Starts invocations, ends them in every way, and continues or purges some of them."""
    for _ in range(count):
        _call(world, dice)
        for id, row in invocations(world).items():
            if isinstance(row, Invoked) and dice.random() < 0.3:
                _end(world, id, dice)
            elif isinstance(row, Completed) and dice.random() < 0.01:
                world.operate(Purge, id)
            elif isinstance(row, Completed) and not row.is_success and dice.random() < 0.05:
                rerun = Rerun(id, row.spec.accepted_lsn, id, 1, PIN, DAY_MS, DAY_MS, continues=True)
                if world.partition_for(id).store.apply_version == APPLY_VERSION:
                    world.propose(rerun, world.partition_for(id))
        world.advance(dice.randrange(2))


def _end(world: EngineHarness, id: InvocationId, dice: random.Random) -> None:
    match dice.randrange(4):
        case 0:
            world.end(id, e.output(b"x"))
        case 1:
            world.end(id, e.output_failure(500, "no"))
        case 2:
            world.operate(Kill, id)
        case _:
            world.operate(Cancel, id)
            world.end(id, e.output_failure(409, "canceled"))


def _assert_like_full_scans(world: EngineHarness, table: str) -> None:
    for template in STATEMENTS:
        for grants in GRANTS:
            text = template.replace("{}", table)
            rows = run_sql(world, text, grants=grants).rows
            with patch.object(access_path, "selects_only_failures", lambda _: False):
                expected = run_sql(world, text, grants=grants).rows
            if "order by" not in text:
                rows, expected = sorted(rows, key=repr), sorted(expected, key=repr)
            assert rows == expected, text
    failures = [
        format_invocation_id(id)
        for id, row in invocations(world).items()
        if isinstance(row, Completed) and not row.is_success
    ]
    listed = run_sql(world, f"select id from {table} where {FAILED}").rows
    assert sorted(row["id"] for row in listed) == sorted(failures) != []


@pytest.mark.long
@pytest.mark.parametrize("table", ["sys_invocation", "sys_invocation_status"])
def test_results_match_full_scans_throughout_an_upgrade(table: str) -> None:
    world, dice = upgraded(2, LIFECYCLE - 1), random.Random(table)
    _play(world, dice, 25)
    for partition in world.partitions:
        world.propose(RaiseApplyVersion(APPLY_VERSION, VERSIONS[APPLY_VERSION]), partition)
        _play(world, dice, 40)
        _assert_like_full_scans(world, table)
    failures = [
        row
        for row in invocations(world).values()
        if isinstance(row, Completed) and not row.is_success
    ]
    assert {row.outcome for row in failures} == {0, 2, 3, 4}
    assert any(row.is_archived for row in failures)
    assert any(continued_at_ms(row.spec) for row in failures)


@pytest.mark.slow
def test_section_for_sagas_is_not_counted() -> None:
    world = upgraded()
    failed, running = world.invoke(), world.invoke()
    world.fail(failed, 500, "no")
    outcomes = world.partitions[0].store.outcomes
    for id in (failed, running):
        outcomes.put(outcome_key(FLAGGED_SECTION, world.now_ms, id), 0)
    assert len(outcomes.scan(b"", LIMIT)) == 3
    rows = run_sql(world, f"select id from sys_invocation where {FAILED}").rows
    assert rows == [{"id": format_invocation_id(failed)}]


@pytest.fixture(scope="module")
def many() -> EngineHarness:
    """2,000 completed invocations, of which 100 have failed, and 3 successes of an object."""
    world = upgraded()
    for number in range(2_000):
        world.end(world.invoke(), e.output(b"x") if number % 20 else e.output_failure(500, "no"))
        world.advance(1)
    for _ in range(3):
        world.end(world.invoke(OBJECT), e.output(b"x"))
    return world


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "rows", "read_max"),
    [
        (f"select count(*) as n from {{}} where {FAILED}", 1, 102),
        (f"select id from {{}} where status = 'completed' and {FAILED}", 100, 102),
        ("select id from {} where completion_result <> 'success'", 100, 102),
        (f"select target_handler_name, count(*) as n from {{}} where {FAILED} group by 1", 1, 202),
        ("select id from {} where completion_failure is not null", 100, 302),
        ("select id from {} where completion_failure like '%no'", 100, 302),
        ("select id from {} where completion_failure ilike '%NO%'", 100, 302),
        (f"select target from {{}} where {FAILED} order by created_at desc limit 5", 5, 20),
        (f"select id from {{}} where {FAILED} and {OF_SERVICE}", 100, 900),
        (f"select id from {{}} where {FAILED} and {OF_OBJECTS}", 0, 111),
    ],
)
def test_filters_on_failures_read_few_rows(
    many: EngineHarness, statement: str, rows: int, read_max: int
) -> None:
    outcome = run_sql(many, statement.format("sys_invocation"))
    assert len(outcome.rows) == rows
    assert outcome.rows_read <= read_max
