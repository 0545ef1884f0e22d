"""Statements in a cluster see the partitions of all nodes, and leave no snapshot open."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
from tests.admin.sql.query_harness import run_sql as run_on_single_node
from tests.admin.sql.two_nodes import PARTITIONS, Node, two_nodes
from tests.cluster.transport.fabric_harness import FabricHarness, on_tls, until
from tests.engine.engine_harness import EngineHarness, invoked
from tests.engine.entries import OTHER, SERVICE, exclusive, output, run, set_state, sleep

from perdure.access.permissions import make_grant
from perdure.admin.sql import query_service as query_module
from perdure.admin.sql.query_service import QueryLimits, Statement
from perdure.admin.sql.remote_scan_server import QUERY_REMOTE_SCANS_PER_PEER_MAX
from perdure.admin.sql.result_chunk import ResultFormat
from perdure.admin.sql.scan_messages import CloseReadView, NextChunk, OpenReadView, OpenScan
from perdure.core.errors import (
    PartitionUnavailable,
    PerdureError,
    QueryRefused,
    QueryTooLarge,
    ResponseLost,
    RightMissing,
    TooManyRequests,
)
from perdure.core.hashing import key_partition_key
from perdure.core.ids import format_invocation_id, make_invocation_id, partition_of

pytestmark = pytest.mark.slow

STEPS = 150


@pytest.fixture(scope="module")
def world() -> EngineHarness:
    """Invocations of three services in all partitions, created one after the other."""
    world = EngineHarness(PARTITIONS)
    for number in range(STEPS):
        key = str(number % 7)
        target = (SERVICE, OTHER, exclusive(key))[number % 3]
        at = key_partition_key(key) if target.key else (number * 0x9E3779B97F4A7C15) % (1 << 64)
        world.now_ms += number % 3
        id = world.invoke(target, id=make_invocation_id(at, number), body=b"%d" % number)
        if world.status(id) != "invoked":
            continue
        if target.key:
            world.end(id, set_state(b"n", b"%d" % number), output())
        elif number % 4 == 0:
            world.effects(id, sleep(1, world.now_ms + 60_000))
            world.suspend(id, 1)
        elif number % 4 == 1:
            world.fail(id, 500, "no")
        else:
            world.effects(id, run(1, "step"))
    for partition in world.partitions:
        partition.flush()
    return world


def drive(
    world: EngineHarness,
    check: Callable[[Node, Node], Awaitable[None]],
    limits: QueryLimits | None = None,
) -> None:
    """Runs a check on two nodes, and waits until both have closed all snapshots."""

    async def main(harness: FabricHarness) -> None:
        nodes = await two_nodes(harness, world, limits or QueryLimits())
        try:
            await check(*nodes)
            await until(lambda: all(node.held == 0 for node in nodes))
        finally:
            for node in nodes:
                node.query.close()

    on_tls(main)


STATEMENTS = (
    "select * from sys_invocation",
    "select id, status from sys_invocation_status where status = 'suspended'",
    "select id, target from sys_invocation where status != 'completed' order by created_at desc, id"
    " limit 20",
    "select id, created_at from sys_invocation where target_service_name = 'Counter' "
    "order by created_at limit 15",
    "select id from sys_invocation where target_service_key in ('1', '2')",
    "select target_service_name, count(1) as n from sys_invocation group by 1 order by 1",
    "select count(*) as n from sys_invocation_status",
    "select id, index, name, entry_type, raw from sys_journal where entry_type like 'Command%'",
    "select * from state where value_utf8 > '100'",
    "select a.id from sys_invocation a join sys_invocation_status b on a.id = b.id "
    "where b.completion_failure is not null and a.created_at > '2023-01-01T00:00:00Z'",
    "select * from sys_inbox union all select * from sys_inbox",
    "select event_type, count(*) as n from sys_journal_events group by 1 order by 1",
    "select id from sys_invocation where id = 'inv_none'",
    "select id from sys_invocation where scope is null",
    "select * from state where scope is null",
    "select name from sys_service",
    "select 1 as one",
    "select (select count(*) from state) as states, count(*) as n from public.sys_invocation "
    "where exists (select 1 from sys_journal) and status != 'completed'",
    "select count(*) as n from sys_invocation where exists (select 1 from sys_journal)",
)


def test_every_node_returns_same_rows_as_single_node(world: EngineHarness) -> None:
    expected = {
        statement: sorted(run_on_single_node(world, statement).rows, key=str)
        for statement in STATEMENTS
    }

    async def check(one: Node, two: Node) -> None:
        for statement, rows in expected.items():
            for node in (one, two):
                assert sorted(await node.run_sql(statement), key=str) == rows, statement

    drive(world, check)


def test_payloads_are_hidden_on_every_node(world: EngineHarness) -> None:
    async def check(one: Node, two: Node) -> None:
        for node in (one, two):
            keys = await node.run_sql("select service_key from state order by 1")
            assert len(keys) > 3
            select = "select service_key, value, value_utf8 from state"
            assert await node.run_sql(f"{select} order by 1", has_payloads=False) == keys
            for condition in ("value_utf8 > '0'", "value is not null", "length(value_utf8) > 0"):
                statement = f"{select} where {condition}"
                assert len(await node.run_sql(statement)) == len(keys)
                assert await node.run_sql(statement, has_payloads=False) == []
            count = "select count(raw) + count(entry_json) as n from sys_journal"
            assert await node.run_sql(count, has_payloads=False) == [{"n": 0}]

    drive(world, check)


def test_caller_with_limits_sees_its_rows_on_every_node(world: EngineHarness) -> None:
    tables = (("sys_invocation", "target_service_name", "id"), ("state", "service_name", "key"))

    async def check(one: Node, two: Node) -> None:
        for node in (one, two):
            found = await node.run_sql(
                "select distinct target_service_name as n from sys_invocation"
            )
            services = [row["n"] for row in found]
            assert len(services) > 1
            for service in services:
                for pattern, same in ((service, f"= '{service}'"), ("S*", "like 'S%'")):
                    grants = [make_grant("viewer", services=[pattern])]
                    for table, column, shown in tables:
                        rows = f"select {shown} from {table}"
                        expected = await node.run_sql(f"{rows} where {column} {same} order by 1")
                        assert await node.run_sql(f"{rows} order by 1", grants=grants) == expected
            keys = await node.run_sql("select service_key from state")
            own = make_grant("viewer", keys=[keys[0]["service_key"]])
            strange = make_grant("viewer", keys=["no such"], handlers=["no such"])
            count = "select count(*) as n from state"
            assert await node.run_sql(count, grants=[strange]) == [{"n": 0}]
            assert await node.run_sql(count, grants=[strange, own]) != [{"n": 0}]
            with pytest.raises(RightMissing, match="sys_journal"):
                await node.run_sql("select count(*) from sys_journal", grants=[own])

    drive(world, check)


def test_order_by_across_nodes(world: EngineHarness) -> None:
    statement = "select id from sys_invocation order by created_at desc, id limit 30"

    expected = run_on_single_node(world, statement).rows
    assert len(expected) == 30

    async def check(one: Node, two: Node) -> None:
        assert await one.run_sql(statement) == expected

    drive(world, check)


def test_running_sessions_come_from_leaders(world: EngineHarness) -> None:
    local, other = invoked(world, 2)[0][0], invoked(world, 1)[0][0]

    async def check(one: Node, two: Node) -> None:
        one.run(local, 3)
        two.run(other, 5)
        # Sessions on a node that doesn't lead the partition are ignored.
        one.run(other, 99)
        expected = sorted([(format_invocation_id(local), 3), (format_invocation_id(other), 5)])
        for node in (one, two):
            rows = await node.run_sql("select id, retry_count from sys_invocation_state")
            assert sorted((row["id"], row["retry_count"]) for row in rows) == expected
            rows = await node.run_sql(
                "select id, retry_count, last_failure from sys_invocation "
                "where status = 'backing-off'"
            )
            assert sorted((row["id"], row["retry_count"]) for row in rows) == expected
            assert all("it hurts" in row["last_failure"] for row in rows)
            text = format_invocation_id(other)
            rows = await node.run_sql(
                f"select in_flight from sys_invocation_state where id = '{text}'"
            )
            assert rows == [{"in_flight": False}]

    drive(world, check)


def test_only_leaders_of_needed_partitions_flush(world: EngineHarness) -> None:
    async def check(one: Node, two: Node) -> None:
        await one.run_sql("select id from sys_invocation")
        assert [each.flushes for each in one.led] == [1, 0, 1, 0]
        assert [each.flushes for each in two.led] == [0, 1, 0, 1]
        id = format_invocation_id(invoked(world, 1)[0][0])
        await one.run_sql(f"select id from sys_invocation where id = '{id}'")
        assert [each.flushes for each in one.led] == [1, 0, 1, 0]
        assert [each.flushes for each in two.led] == [0, 2, 0, 1]

    drive(world, check)


def test_waits_for_new_leader(world: EngineHarness) -> None:
    """Before the first chunk, a change of leader only delays the result."""

    async def check(one: Node, two: Node) -> None:
        del one.leaders[1]
        two.led[3].is_right = False
        query = asyncio.ensure_future(one.run_sql("select count(*) as n from sys_invocation"))
        await until(lambda: one.asked_for > 2)
        one.leaders[1] = 2
        await until(lambda: two.led[3].refusals > 2)
        two.led[3].is_right = True
        assert await query == [{"n": STEPS}]

    drive(world, check)


@pytest.mark.parametrize("problem", ["no leader", "former leader", "deposed leader"])
def test_fails_without_leader(
    world: EngineHarness, monkeypatch: pytest.MonkeyPatch, problem: str
) -> None:
    monkeypatch.setattr(query_module, "QUERY_RETRY_TIMEOUT_MS", 100)

    async def check(one: Node, two: Node) -> None:
        if problem == "no leader":
            del one.leaders[1]
        elif problem == "former leader":
            two.led[1].is_leading = False
        else:
            two.led[1].is_right = False
        with pytest.raises(PartitionUnavailable):
            await one.run_sql("select id from sys_invocation")
        # Statements that don't need the partition succeed.
        id = format_invocation_id(invoked(world, 3)[0][0])
        assert await one.run_sql(f"select id from sys_invocation where id = '{id}'") == [{"id": id}]
        assert await one.run_sql("select name from sys_service") == []

    drive(world, check)


def test_deposed_local_leader_is_not_read(
    world: EngineHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query_module, "QUERY_RETRY_TIMEOUT_MS", 100)

    async def check(one: Node, two: Node) -> None:
        one.led[0].is_right = False
        with pytest.raises(PartitionUnavailable):
            await one.run_sql("select id from sys_invocation")

    drive(world, check)


# The result is much larger than two chunks.
_LONG = "select a.raw, b.id from sys_journal a, sys_journal b, sys_journal c"


def test_closing_result_closes_remote_snapshots(world: EngineHarness) -> None:
    async def check(one: Node, two: Node) -> None:
        result = await one.query.execute(Statement(_LONG, ResultFormat.JSON))
        assert result.remaining is not None
        assert two.held == 2
        await result.remaining.aclose()
        assert one.held == 0

    drive(world, check)


def test_lost_leader_fails_result_midway(world: EngineHarness) -> None:
    async def check(one: Node, two: Node) -> None:
        result = await one.query.execute(
            Statement("select * from sys_invocation", ResultFormat.JSON)
        )
        assert result.remaining is not None
        await two.member.fabric.aclose()
        with pytest.raises(PartitionUnavailable, match="node 2, the leader of partitions 1, 3"):
            async for _ in result.remaining:
                pass
        assert one.held == 0
        assert one.query.statistics().failed == 1

    drive(_large(), check)


def test_lost_session_closes_snapshots(world: EngineHarness) -> None:
    async def check(one: Node, two: Node) -> None:
        result = await one.query.execute(Statement(_LONG, ResultFormat.JSON))
        assert result.remaining is not None
        assert two.held == 2
        await one.member.fabric.aclose()
        await until(lambda: two.held == 0)
        with suppress(PerdureError):
            await result.remaining.aclose()

    drive(world, check)


def test_statement_times_out(world: EngineHarness) -> None:
    async def check(one: Node, two: Node) -> None:
        with pytest.raises(QueryTooLarge, match="took longer"):
            # Slow, but with little memory.
            await one.run_sql(_LONG.replace("a.raw, b.id", "max(sha512(a.id || b.id || c.id))"))

    drive(world, check, QueryLimits(timeout_ms=500))


def test_silent_leader_fails_after_timeout(world: EngineHarness) -> None:
    async def check(one: Node, two: Node) -> None:
        two.led[1].is_silent = True
        with pytest.raises(PartitionUnavailable):
            await one.run_sql("select id from sys_invocation")

    drive(world, check, QueryLimits(timeout_ms=300))


def test_bug_of_another_node_is_answered_at_once(world: EngineHarness) -> None:
    async def check(one: Node, two: Node) -> None:
        def fail() -> None:
            raise RuntimeError("a bug")

        two.led[1].tables.snapshot = fail
        request = OpenReadView(1, (1,), (), 60_000)
        with pytest.raises(ResponseLost, match="internal error"):
            await one.member.fabric.request(two.member.fabric.me.node, request, 60)

    drive(world, check)


def test_remote_statements_are_limited(world: EngineHarness) -> None:
    async def check(one: Node, two: Node) -> None:
        me, transport = two.member.fabric.me.node, one.member.fabric
        for ticket in range(QUERY_REMOTE_SCANS_PER_PEER_MAX):
            await transport.request(me, OpenReadView(ticket, (1,), (), 1_000), 20.0)
        assert two.held == QUERY_REMOTE_SCANS_PER_PEER_MAX
        with pytest.raises(TooManyRequests):
            await transport.request(me, OpenReadView(99, (1,), (), 1_000), 20.0)
        await until(lambda: two.held == 0)
        with pytest.raises(PartitionUnavailable):
            await transport.request(me, NextChunk(0, 1), 20.0)
        with pytest.raises(PartitionUnavailable):
            await transport.request(me, OpenReadView(100, (PARTITIONS,), (), 1_000), 20.0)

    drive(world, check)


def test_unknown_columns_of_another_release_are_rejected(world: EngineHarness) -> None:
    async def check(one: Node, two: Node) -> None:
        me, transport = two.member.fabric.me.node, one.member.fabric
        await transport.request(me, OpenReadView(1, (1,), (), 5_000), 20.0)
        for number, (table, column) in enumerate((("sys_other", "id"), ("state", "other"))):
            scan = OpenScan(1, number, table, (column,), (), (), None, None)
            with pytest.raises(QueryRefused, match="another node's release"):
                await transport.request(me, scan, 20.0)
        scan = OpenScan(1, 3, "state", ("key",), (), (), None, b"no expression")
        with pytest.raises(QueryRefused):
            await transport.request(me, scan, 20.0)
        transport.send(me, CloseReadView(1))

    drive(world, check)


@pytest.mark.long
def test_row_larger_than_message_between_nodes() -> None:
    world, value = EngineHarness(PARTITIONS), b"x" * (20 << 20)
    key = next(key for key in map(str, range(100)) if _is_led_by_second_node(key))
    id = world.invoke(exclusive(key), id=make_invocation_id(key_partition_key(key), 1))
    world.effects(id, set_state(b"large", value))

    async def check(one: Node, two: Node) -> None:
        for columns in ("value, value_utf8", "value_length"):
            rows = await one.run_sql(f"select {columns} from state where service_key = '{key}'")
            large = {"value": value.hex(), "value_utf8": value.decode()}
            assert rows == [large if "utf8" in columns else {"value_length": len(value)}]
        assert await one.run_sql("select count(raw) as n from sys_journal") == [{"n": 2}]

    drive(world, check)


def _is_led_by_second_node(key: str) -> bool:
    return partition_of(key_partition_key(key), PARTITIONS) in (1, 3)


def _large() -> EngineHarness:
    """Returns an engine whose partitions fill several chunks each."""
    world = EngineHarness(PARTITIONS)
    for number in range(4_000):
        world.invoke(id=make_invocation_id((number << 52) % (1 << 64), number), body=bytes(100))
    for partition in world.partitions:
        partition.flush()
    return world
