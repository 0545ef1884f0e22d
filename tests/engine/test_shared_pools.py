"""Shared pools: places for invocations of several partitions, by messages."""

import pytest
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import exclusive, sleep
from tests.engine.shared_pool_calls import SERVICE, check_empty, finish, running, settle, submit

from perdure.engine.commands.actions import (
    Accepted,
    CallDecided,
    Existing,
    OperatorResult,
    Rejected,
)
from perdure.engine.commands.commands import Cancel, Kill, Pause, Resume
from perdure.engine.commands.effects import BackOff
from perdure.engine.tables.invocations import Failure, FlowControl, make_flow
from perdure.engine.tables.ruleset import Rule


def test_limit_counts_over_all_partitions() -> None:
    harness = EngineHarness(4)
    harness.set_rules(**{"@ai": 2})
    ids = submit(harness, *["@ai"] * 6)
    assert running(harness, ids) == [0, 1]
    for done in range(6):
        finish(harness, ids[done])
        assert running(harness, ids) == [n for n in (done + 1, done + 2) if n < 6]
    check_empty(harness)


def test_tenants_take_turns() -> None:
    harness = EngineHarness(3)
    harness.set_rules(**{"@ai": 1, "@ai/*": 1})
    big = submit(harness, *["@ai/big"] * 6)
    small = submit(harness, "@ai/small", "@ai/small")
    order = []
    while live := [id for id in big + small if harness.status(id) == "invoked"]:
        (id,) = live
        order.append("big" if id in big else "small")
        finish(harness, id)
    assert order == ["big", "small"] * 2 + ["big"] * 4
    check_empty(harness)


def test_several_pools_are_entered_one_after_the_other() -> None:
    harness = EngineHarness(3)
    harness.set_rules(**{"@a": 2, "@b": 1, "s": 3})
    ids = submit(harness, *["@a @b"] * 4, flow=FlowControl("s"))
    assert running(harness, ids) == [0]
    used = {
        key: row.usage
        for partition in harness.partitions
        for key, row in partition.store.pools.scan(b"", 100)
        if row.usage
    }
    assert used == {b"s": 3, b"@a": 2, b"@b": 1}, "the others hold what they have"
    for number, id in enumerate(ids):
        assert running(harness, ids) == [number]
        finish(harness, id)
    check_empty(harness)


def test_suspended_paused_and_delayed_ones_give_back_their_places() -> None:
    harness = EngineHarness(2)
    harness.set_rules(**{"@a": 1})
    one, two, three, four = ids = submit(harness, *["@a"] * 4)
    harness.effects(one, sleep(1, harness.now_ms + 10))
    harness.suspend(one, 1)
    settle(harness)
    assert running(harness, ids) == [1]
    harness.pause(two)
    settle(harness)
    assert running(harness, ids) == [2]
    harness.effects(three, BackOff(harness.now_ms + 2000, 4, 2))
    settle(harness)
    assert running(harness, ids) == [3]
    harness.advance(2000)
    harness.operate(Resume, two)
    settle(harness)
    assert [harness.status(id) for id in ids] == ["queued", "queued", "queued", "invoked"]
    for id in (four, one, three, two):
        finish(harness, id)
    check_empty(harness)


@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize(
    ("operation", "new", "started"),
    [
        (Cancel, (OperatorResult.DONE, "free"), (OperatorResult.ACCEPTED, "queued")),
        (Kill, (OperatorResult.DONE, "free"), (OperatorResult.DONE, "completed")),
        (Pause, (OperatorResult.NOT_STARTED, "inboxed"), (OperatorResult.ACCEPTED, "paused")),
        (Resume, (OperatorResult.NOT_STARTED, "inboxed"), (OperatorResult.DONE, "queued")),
    ],
)
def test_operations_on_waiting_ones(
    operation: type[Cancel],
    new: tuple[OperatorResult, str],
    started: tuple[OperatorResult, str],
    partitions: int,
) -> None:
    harness = EngineHarness(partitions)
    harness.set_rules(**{"@a": 1})
    one, two, three = submit(harness, *["@a"] * 3)
    harness.effects(one, BackOff(harness.now_ms + 2000, 0, 0))
    harness.advance(2000)
    settle(harness)
    assert (harness.operate(operation, three), harness.status(three)) == new
    assert (harness.operate(operation, one), harness.status(one)) == started
    settle(harness)
    for id in (two, one, three):
        harness.operate(Kill, id)
        settle(harness)
    check_empty(harness)


def test_exclusive_call_holds_its_lock_while_it_waits() -> None:
    harness = EngineHarness(2)
    harness.set_rules(**{"@a": 1})
    (blocker,) = submit(harness, "@a")
    object_, flow = exclusive("k"), FlowControl("", pools=("@a",))
    first, second, third = (harness.invoke(object_, flow=flow) for _ in range(3))
    settle(harness)
    assert [harness.status(id) for id in (first, second, third)] == ["inboxed"] * 3
    harness.operate(Cancel, first)
    harness.operate(Cancel, third)
    settle(harness)
    finish(harness, blocker)
    assert harness.status(second) == "invoked"
    finish(harness, second)
    assert not any(partition.store.locks.scan(b"", 9) for partition in harness.partitions)
    check_empty(harness)


def test_rate_and_urgency_count_for_shared_pools() -> None:
    harness = EngineHarness(2)
    harness.set_rules(**{"@a": Rule(rate=(1, 1000))})
    (first,) = submit(harness, "@a")
    late = harness.invoke(SERVICE, flow=make_flow("", "", 7, ("@a",)))
    settle(harness)
    urgent = harness.invoke(SERVICE, flow=make_flow("", "", 0, ("@a",)))
    settle(harness)
    assert running(harness, [first, late, urgent]) == [0]
    harness.advance(1000)
    settle(harness)
    assert running(harness, [first, late, urgent]) == [0, 2]
    harness.advance(1000)
    assert running(harness, [first, late, urgent]) == [0, 1, 2]
    for id in (first, late, urgent):
        finish(harness, id)
    check_empty(harness)


def test_change_of_rules_starts_what_waits() -> None:
    harness = EngineHarness(2)
    harness.set_rules(**{"@a": 0})
    ids = submit(harness, *["@a"] * 4)
    assert running(harness, ids) == []
    harness.set_rules(**{"@a": 3})
    settle(harness)
    assert running(harness, ids) == [0, 1, 2]
    harness.set_rules()
    settle(harness)
    assert running(harness, ids) == [0, 1, 2, 3]


@pytest.mark.parametrize("partition", [0, 1])
def test_client_is_refused_if_the_queue_is_full(partition: int) -> None:
    """The home of the pool is the partition of the call, or the other one."""
    harness = EngineHarness(2)
    harness.set_rules(**{"@a": Rule(1, queue=1)})
    flow = FlowControl("", pools=("@a",))
    ids = [harness.new_id(partition) for _ in range(3)]
    outcomes = []
    for id in ids:
        outcome = harness.submit(SERVICE, id, flow=flow)
        ticket = harness.partitions[partition].store.pool_tickets.get(id)
        if ticket is not None and ticket.may_reject:  # the client has to wait for the pool
            harness.take_actions(partition)
            harness.deliver_messages()
            (decided,) = (
                each for each in harness.take_actions(partition) if isinstance(each, CallDecided)
            )
            assert decided.id == id
            outcome = decided.refusal if decided.refusal is not None else outcome
        outcomes.append(outcome)
    assert outcomes == [Accepted(0), Accepted(0), Rejected("@a", "@a", 0)]
    assert (harness.row(ids[2]), harness.entries(ids[2])) == (None, [])
    assert isinstance(harness.submit(SERVICE, ids[1], flow=flow), Existing)
    finish(harness, ids[0])
    finish(harness, ids[1])
    check_empty(harness)


def test_caller_learns_that_a_waiting_call_was_cancelled() -> None:
    harness = EngineHarness(2)
    harness.set_rules(**{"@a": 0})
    (id,) = submit(harness, "@a")
    harness.take_actions()
    harness.operate(Cancel, id)
    assert harness.take_results() == {id: Failure(409, "canceled")}
    check_empty(harness)
