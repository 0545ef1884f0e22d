"""The order in which retries, resuming invocations and new calls get a pool's slots."""

import pytest
from tests.engine.engine_harness import upgraded
from tests.engine.entries import SERVICE, exclusive, sleep
from tests.engine.rate_limited_calls import call, wait

from perdure.admin.api.invocations.pool_wait import _queue_position
from perdure.engine.commands.actions import StartAttempt
from perdure.engine.commands.apply_version import FAIR_RETRIES, VERSIONS
from perdure.engine.commands.commands import Cancel, Kill, RaiseApplyVersion
from perdure.engine.commands.effects import BackOff, Requeue
from perdure.engine.pools.queue_choice import find_queue
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.ruleset import Rule

SCOPE, POOL = FlowControl("s", ""), FlowControl("", "", pools=("@p",))
in_both = pytest.mark.parametrize("flow", [SCOPE, POOL], ids=["scope", "pool"])


def with_one_slot(version=FAIR_RETRIES):
    harness = upgraded(1, version)
    harness.set_rules(**{"s": 1, "@p": 1})
    return harness


def queue_retry(harness, flow, target=SERVICE):
    """Makes four calls. The first fails, and its retry is due before the last one arrives."""
    ids = [call(harness, flow, target) for _ in range(3)]
    harness.effects(ids[0], BackOff(harness.now_ms + 3000, 1, 1, True, 1))
    wait(harness, 3000)
    return [*ids, call(harness, flow, target)]


def drain(harness, ids):
    """Finishes the invocations, and returns their indexes in the order in which they ran."""
    order = []
    while running := [id for id in ids if harness.status(id) == "invoked"]:
        [id] = running
        order.append(ids.index(id))
        harness.fail(id, 500, "done")
        wait(harness, 10_000)
    harness.check()
    assert not harness.partitions[0].store.pool_turns.scan(b"", 1)
    return order


@in_both
@pytest.mark.parametrize(
    ("version", "order"), [(FAIR_RETRIES - 1, [1, 0, 2, 3]), (FAIR_RETRIES, [1, 2, 0, 3])]
)
def test_retry_queues_from_when_it_is_due(flow, version, order):
    harness = with_one_slot(version)
    assert drain(harness, queue_retry(harness, flow)) == order


@in_both
def test_calls_to_an_object_keep_their_order(flow):
    harness = with_one_slot()
    assert drain(harness, queue_retry(harness, flow, exclusive("k"))) == [0, 1, 2, 3]


@in_both
def test_cancelled_retry_does_not_wait_for_the_backlog(flow):
    harness = with_one_slot()
    ids = queue_retry(harness, flow)
    harness.operate(Cancel, ids[0])
    assert drain(harness, ids) == [1, 0, 2, 3]


@in_both
@pytest.mark.parametrize("version", [FAIR_RETRIES - 1, FAIR_RETRIES])
@pytest.mark.parametrize("rates", [(None, (1, 10)), ((1, 10), None)])
def test_retry_leaves_its_queue_after_an_upgrade_and_a_rule_change(flow, version, rates):
    harness = upgraded(1, version)
    before, after = (dict.fromkeys(("s", "@p"), Rule(1, rate=rate)) for rate in rates)
    harness.set_rules(**before)
    ids = queue_retry(harness, flow)
    assert harness.status(ids[0]) == "queued"
    harness.propose(RaiseApplyVersion(FAIR_RETRIES, VERSIONS[FAIR_RETRIES]), harness.partitions[0])
    harness.set_rules(**after)
    harness.operate(Kill, ids[0])
    assert drain(harness, ids) == [1, 2, 3]


@in_both
def test_resuming_invocations_take_turns_with_new_calls(flow):
    harness = with_one_slot()
    ids = [call(harness, flow) for _ in range(7)]
    for number, id in enumerate(ids[:3]):
        harness.effects(id, sleep(1, harness.now_ms + 100 + number))
        harness.suspend(id, 1)
    wait(harness, 200)
    order, store = [3, 0, 4, 1, 5, 2, 6], harness.partitions[0].store
    for place, number in enumerate(order[1:], 1) if flow.scope else ():
        row = harness.row(ids[number])
        queue, line = find_queue(store, ids[number], row)
        assert _queue_position(store, queue, line, row.sequence) == (place, 6)
    assert drain(harness, ids) == order


def test_requeued_invocation_keeps_its_counters():
    harness = with_one_slot()
    first, second = call(harness, None), call(harness, None)
    harness.take_actions()
    harness.effects(first, Requeue(3, 2))
    assert harness.session(first) > harness.session(second)
    assert StartAttempt(first, harness.session(first), (3, 2)) in harness.take_actions()
    harness.check()
