"""``sys_vqueues`` and ``sys_vqueue_entry_status`` have an entry for each invocation and edit."""

from typing import Any

import pytest
from tests.admin.sql.query_harness import run_sql
from tests.engine.engine_harness import DAY_MS, FIRST_MS, EngineHarness
from tests.engine.entries import exclusive, output

from perdure.core.ids import format_invocation_id
from perdure.engine.commands.commands import Kill, PatchState
from perdure.engine.commands.effects import BackOff
from perdure.engine.outcomes import CANCELED, KILLED
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.ruleset import Rule

BOTH = pytest.mark.parametrize("table", ["sys_vqueues", "sys_vqueue_entry_status"])


@pytest.fixture(scope="module")
def engine() -> EngineHarness:
    return EngineHarness()


@pytest.fixture(scope="module")
def ids(engine: EngineHarness) -> dict[str, str]:
    """Returns the id of one invocation in each state."""
    flow = FlowControl("s", "key")
    objects = ["running", "suspended", "paused"]
    found = {name: engine.invoke(exclusive(name), flow=flow) for name in objects}
    for name in ["late", "succeeded", "failed", "cancelled", "killed"]:
        found[name] = engine.invoke(flow=flow)
    engine.suspend(found["suspended"], "#17")
    engine.pause(found["paused"])
    engine.effects(found["late"], BackOff(FIRST_MS + 9000, 3, 2))
    engine.end(found["succeeded"], output(b"x"))
    engine.fail(found["failed"], 500, "no")
    engine.fail(found["cancelled"], CANCELED.code, CANCELED.message)
    engine.fail(found["killed"], KILLED.code, KILLED.message)
    found["new"] = engine.invoke(exclusive("running"), flow=flow)
    found["scheduled"] = engine.invoke(execute_at_ms=FIRST_MS + 5000, flow=flow)
    return {name: format_invocation_id(id) for name, id in found.items()}


def entry(engine: EngineHarness, table: str, id: str) -> dict[str, Any]:
    (row,) = run_sql(engine, f"select * from {table} where entry_id = '{id}'").rows
    return row


@BOTH
@pytest.mark.parametrize(
    ("name", "stage", "status", "has_lock"),
    [
        ("new", "inbox", "new", False),
        ("scheduled", "inbox", "scheduled", False),
        ("late", "inbox", "backing-off", False),
        ("running", "running", "started", True),
        ("suspended", "suspended", "started", True),
        ("paused", "paused", "started", True),
        ("succeeded", "finished", "succeeded", False),
        ("failed", "finished", "failed", False),
        ("cancelled", "finished", "cancelled", False),
        ("killed", "finished", "killed", False),
    ],
)
def test_stage_and_status(
    engine: EngineHarness,
    ids: dict[str, str],
    table: str,
    name: str,
    stage: str,
    status: str,
    has_lock: bool,
) -> None:
    row = entry(engine, table, ids[name])
    assert (row["stage"], row["status"], row["has_lock"]) == (stage, status, has_lock)
    assert row["entry_kind"] == "invocation"
    queue = row["id" if table == "sys_vqueues" else "vqueue_id"]
    columns = "select vqueue_id, canonical_id from sys_invocation_status"
    assert run_sql(engine, f"{columns} where id = '{ids[name]}'").rows == [
        {"vqueue_id": queue, "canonical_id": row["canonical_id"]}
    ]


def test_what_web_ui_reads_of_a_long_retry_delay(
    engine: EngineHarness, ids: dict[str, str]
) -> None:
    found = run_sql(
        engine,
        "select entry_id, retry_attempts, retry_count_since_last_stored_command as since, "
        "to_unixtime(next_at) as next_at from sys_vqueue_entry_status "
        "where stage = 'inbox' and status = 'backing-off'",
    )
    next_at = (FIRST_MS + 9000) // 1000
    assert found.rows == [
        {"entry_id": ids["late"], "retry_attempts": 3, "since": 2, "next_at": next_at}
    ]


def test_expiry_of_a_result(engine: EngineHarness, ids: dict[str, str]) -> None:
    row = entry(engine, "sys_vqueue_entry_status", ids["succeeded"])
    kept = "arrow_cast(next_at, 'Int64') - arrow_cast(transitioned_at, 'Int64') as kept"
    where = f"where entry_id = '{row['entry_id']}'"
    found = run_sql(engine, f"select {kept} from sys_vqueue_entry_status {where}").rows
    assert found == [{"kept": DAY_MS}]


def test_filters_read_few_rows(engine: EngineHarness, ids: dict[str, str]) -> None:
    """Without finished entries, the index by status is read, and the rows that it names."""
    other = EngineHarness(3)
    for _ in range(200):
        other.end(other.invoke(), output(b""))
    waiting = other.invoke(execute_at_ms=FIRST_MS + DAY_MS)
    found = run_sql(other, "select entry_id from sys_vqueues where stage = 'inbox'")
    assert found.rows == [{"entry_id": format_invocation_id(waiting)}]
    assert found.rows_read <= 2
    for where in ("stage <> 'finished'", "stage in ('inbox', 'running')", "stage = 'nonsense'"):
        assert run_sql(other, f"select * from sys_vqueues where {where}").rows_read <= 2
    count = run_sql(other, "select count(*) as n from sys_vqueues")
    assert count.rows == [{"n": 201}]


@BOTH
@pytest.mark.parametrize("flow", [None, FlowControl("t")])
def test_edit_of_state_that_waits_for_its_object(table: str, flow: FlowControl | None) -> None:
    engine = EngineHarness()
    running = engine.invoke(exclusive("k"), flow=flow)
    (call,) = run_sql(engine, "select vqueue_id, target_service_name from sys_invocation").rows
    edit = PatchState(call["target_service_name"], "k", True, None, (), flow)
    engine.propose(edit, engine.partitions[0])
    where = "where entry_kind = 'state-mutation'"
    (row,) = run_sql(engine, f"select * from {table} {where}").rows
    assert (row["stage"], row["status"], row["has_lock"]) == ("inbox", "new", False)
    assert row["entry_id"].startswith("mut_1") and len(row["entry_id"]) == 38
    assert row["id" if table == "sys_vqueues" else "vqueue_id"] == call["vqueue_id"]
    assert entry(engine, table, row["entry_id"]) == row
    engine.end(running, output(b""))
    assert run_sql(engine, f"select * from {table} {where}").rows == []


def test_queue_waits_for_the_next_start_of_a_rate() -> None:
    engine = EngineHarness()
    rate = Rule(rate=(1, 3_600_000))
    engine.set_rules(s=rate)
    first, second = engine.invoke(flow=FlowControl("s")), engine.invoke(flow=FlowControl("s"))
    (queue,) = run_sql(
        engine,
        "select head_entry_id, blocked_on, to_unixtime(scheduled_at) as at from sys_scheduler",
    ).rows
    due = (engine.now_ms + 3_600_000) // 1000
    head = format_invocation_id(second)
    assert queue == {"head_entry_id": head, "blocked_on": "limit-key-rate", "at": due}
    (limit,) = run_sql(engine, "select usage, num_waiters from sys_user_limits").rows
    assert limit == {"usage": 1, "num_waiters": 1}
    engine.end(first, output(b""))
    engine.operate(Kill, second)
    assert run_sql(engine, "select * from sys_user_limits").rows == [], "only a rate is remembered"


def test_shared_pools_are_shown_by_their_name() -> None:
    engine = EngineHarness(2)
    engine.set_rules(**{"@ai/*": 1})
    flow = FlowControl("", pools=("@ai/acme",))
    ids = [engine.invoke(flow=flow) for _ in range(2)]
    engine.deliver_messages()
    limits = run_sql(engine, "select scope, l1, usage, num_waiters from sys_user_limits").rows
    assert sorted(limits, key=len) == [
        {"scope": "@ai", "usage": 1, "num_waiters": 0},
        {"scope": "@ai", "l1": "acme", "usage": 1, "num_waiters": 1},
    ]
    statement = "select head_entry_id, blocked_on_json from sys_scheduler"
    (queue,) = run_sql(engine, statement).rows
    assert queue["head_entry_id"] == format_invocation_id(ids[1])
    assert '"scope":"@ai","limit_key":"acme"' in queue["blocked_on_json"]
    shown = run_sql(engine, "select status, scope, vqueue_id from sys_invocation order by 1").rows
    assert shown == [{"status": "pending"}, {"status": "ready"}]


def test_queue_counts_what_has_left_it() -> None:
    engine = EngineHarness(2)
    engine.set_rules(s=Rule(concurrency=1))
    ids = [engine.invoke(flow=FlowControl("s")) for _ in range(4)]
    engine.suspend(ids[0], "#17")
    engine.pause(ids[1])
    for _ in range(2):
        engine.invoke(exclusive("a"))
    names = ["num_inbox", "num_running", "num_suspended", "num_paused"]
    table = "sys_vqueue_meta order by scope nulls last"
    scope, lock = run_sql(engine, f"select * from {table}").rows
    assert [scope[name] for name in names] == [1, 1, 1, 1]
    assert [lock[name] for name in names] == [1, 1, 0, 0]
    assert run_sql(engine, f"select num_running from {table}").rows == [{"num_running": 1}] * 2
