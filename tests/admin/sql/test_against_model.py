"""Results of statements compared with direct reads of the tables, after random histories."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.admin.sql.generated_histories import LIMIT, STEP, invocations, status_of
from tests.admin.sql.query_harness import Row, run_sql
from tests.engine.engine_harness import EngineHarness
from tests.engine.random_histories import (
    TARGETS,
    Step,
    play,
)

from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.tables.invocations import Completed, Failure, Inboxed, Invocation, Scheduled
from perdure.engine.tables.keys import object_group, split_object_group
from perdure.engine.tables.objects import WaitingInvocation


def expected(world: EngineHarness, id: InvocationId, row: Invocation) -> Row:
    shown: Row = {
        "id": format_invocation_id(id),
        "status": status_of(row),
        "target": row.spec.target.text(),
        "target_service_name": row.spec.target.service,
        "target_handler_name": row.spec.target.handler,
    }
    if row.spec.target.key is not None:
        shown["target_service_key"] = row.spec.target.key
    if not isinstance(row, Scheduled | Inboxed):
        shown["journal_size"] = row.progress.journal_length
        if row.progress.pin is not None:
            shown["pinned_deployment_id"] = row.progress.pin.deployment_id
    if isinstance(row, Completed):
        shown["completion_result"] = "success" if row.is_success else "failure"
        result = world.result(id)
        if isinstance(result, Failure):
            shown["completion_failure"] = f"[{result.code}] {result.message}"
    return shown


_COLUMNS = (
    "id, status, target, target_service_name, target_handler_name, target_service_key, "
    "journal_size, pinned_deployment_id, completion_result, completion_failure"
)


def check_invocations(world: EngineHarness) -> None:
    rows = invocations(world)
    table = {format_invocation_id(id): expected(world, id, row) for id, row in rows.items()}
    found = run_sql(world, f"select {_COLUMNS} from sys_invocation_status")
    assert {row["id"]: row for row in found.rows} == table
    for status in {row["status"] for row in table.values()}:
        found = run_sql(world, f"select id from sys_invocation_status where status = '{status}'")
        ids = {row["id"] for row in table.values() if row["status"] == status}
        assert {row["id"] for row in found.rows} == ids
    for target in TARGETS:
        # No filter by key: this engine's ids don't match the partitions of their keys.
        found = run_sql(world, f"select id from sys_invocation where target = '{target.text()}'")
        assert {row["id"] for row in found.rows} == {
            format_invocation_id(id) for id, row in rows.items() if row.spec.target == target
        }
    found = run_sql(
        world,
        "select target_service_name, count(1) as n from sys_invocation group by 1 order by 1",
    )
    names = [row.spec.target.service for row in rows.values()]
    assert [(row["target_service_name"], row["n"]) for row in found.rows] == [
        (name, names.count(name)) for name in sorted(set(names))
    ]


def check_journals(world: EngineHarness) -> None:
    for id in invocations(world):
        text = format_invocation_id(id)
        entries = world.entries(id)
        found = run_sql(
            world,
            f"select index, raw, raw_length from sys_journal where id = '{text}' "
            "order by index desc",
        )
        assert [(row["index"], row["raw"], row["raw_length"]) for row in found.rows] == [
            (int.from_bytes(key), entry.payload.hex(), len(entry.payload))
            for key, entry in reversed(entries)
        ]
        # Only the invocation's own rows are read: its entries, and the row that locates them.
        assert found.rows_read == len(entries) + 1
        found = run_sql(world, f"select * from sys_invocation_status where id = '{text}'")
        assert found.rows_read <= 2  # its row, and the result when it failed
        events = world.partition_for(id).store.events.scan(id)
        found = run_sql(world, f"select event_type from sys_journal_events where id = '{text}'")
        assert len(found.rows) == found.rows_read == len(events)


def check_objects(world: EngineHarness) -> None:
    stores = [partition.store for partition in world.partitions]
    state: set[tuple[str, str, str, str]] = set()
    holders: set[tuple[str, str, str]] = set()
    inbox: set[str] = set()
    promises: set[tuple[str, str, str, bool]] = set()
    groups = {(target.service, target.key): world.partitions for target in TARGETS if target.key}
    for service, key in groups:
        group = object_group(service, key)
        for store in stores:
            for _, entry in store.state.scan(group):
                state.add((service, key, entry.key.decode(), entry.value.hex()))
            for _, waiting in store.inbox.scan(group):
                if isinstance(waiting, WaitingInvocation):
                    inbox.add(format_invocation_id(waiting.id))
            for _, promise in store.promises.scan(group):
                promises.add((service, key, promise.name, promise.result is not None))
    for store in stores:
        for group, lock in store.locks.scan(b"", LIMIT):
            names = split_object_group(group)
            assert names is not None
            holders.add((*names, format_invocation_id(lock.holder)))
    found = run_sql(world, "select * from state").rows
    keys = ("service_name", "service_key", "key", "value")
    assert {tuple(row[key] for key in keys) for row in found} == state
    found = run_sql(world, "select * from sys_keyed_service_status").rows
    columns = ("service_name", "service_key", "invocation_id")
    assert {tuple(row[column] for column in columns) for row in found} == holders
    assert {row["id"] for row in run_sql(world, "select id from sys_inbox").rows} == inbox
    found = run_sql(world, "select * from sys_promise").rows
    keys = ("service_name", "service_key", "key", "completed")
    assert {tuple(row[key] for key in keys) for row in found} == promises
    if world.partition_count > 1:
        return  # this engine's objects are not in the partitions of their keys
    for service, key in groups:
        found = run_sql(
            world,
            f"select key, value from state where service_name = '{service}' "
            f"and service_key = '{key}'",
        ).rows
        expected = {(name, value) for s, k, name, value in state if (s, k) == (service, key)}
        assert {(row["key"], row["value"]) for row in found} == expected


@pytest.mark.long
@given(st.lists(STEP, min_size=5, max_size=40), st.integers(1, 3))
@settings(max_examples=25)
def test_results_match_tables_after_random_histories(
    steps: list[Step], partition_count: int
) -> None:
    world = EngineHarness(partition_count)
    play(world, steps)
    check_invocations(world)
    check_journals(world)
    check_objects(world)
