"""Permits for the retries of steps within a running invocation."""

import random

import pytest
from msgspec.structs import replace
from tests.engine.rate_limited_calls import call, start, wait
from tests.engine.shared_pool_calls import check_empty
from tests.engine.shared_pool_checks import check_shared_pools

from perdure.engine.commands.actions import PermitGranted
from perdure.engine.commands.commands import Kill
from perdure.engine.commands.effects import HoldBack, RequestPermit
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.pools import innermost_pools
from perdure.engine.tables.ruleset import Rule

SHARED = FlowControl("", pools=("@p/x",))
in_each_pool = pytest.mark.parametrize("flow", [FlowControl("s"), SHARED], ids=["scope", "shared"])


def request(harness, id, flow):
    harness.effects(id, RequestPermit(innermost_pools(flow)[0]))
    harness.deliver_messages()


def count_permits(harness):
    actions = (action for partition in harness.partitions for action in partition.actions)
    return sum(isinstance(action, PermitGranted) for action in actions)


@in_each_pool
def test_permit_takes_a_start_but_no_slot(flow):
    harness, id = start(flow)
    rule = Rule(concurrency=1, rate=(1, 10_000))
    harness.set_rules(**{"s": rule, "@p": rule})
    for granted in (1, 2):
        request(harness, id, flow)
        wait(harness, 9_999)
        assert count_permits(harness) == granted - 1
        wait(harness, 1)
        assert count_permits(harness) == granted


@in_each_pool
def test_repeated_request_is_granted_once(flow):
    harness, id = start(flow)
    request(harness, id, flow)
    request(harness, id, flow)
    wait(harness, 10_000)
    wait(harness, 10_000)
    assert count_permits(harness) == 1


@in_each_pool
def test_permits_and_new_calls_take_turns(flow):
    harness, id = start(flow)
    backlog = [call(harness, flow) for _ in range(5)]
    for turn in (1, 2, 3):
        request(harness, id, flow)
        wait(harness, 10_000)
        wait(harness, 10_000)
        assert count_permits(harness) == turn
        assert sum(harness.status(each) == "invoked" for each in backlog) == turn


@in_each_pool
def test_request_leaves_the_pool_with_its_invocation(flow):
    harness, id = start(flow)
    request(harness, id, flow)
    harness.propose(Kill(id), harness.partition_for(id))
    harness.deliver_messages()
    check_empty(harness)
    assert count_permits(harness) == 0


@pytest.mark.parametrize("seed", range(4))
def test_every_request_is_granted_in_nested_full_pools(seed):
    dice = random.Random(seed)
    harness, first = start(SHARED)
    outer, inner = Rule(concurrency=4, rate=(1, 1_000)), Rule(concurrency=2, rate=(1, 3_000))
    harness.set_rules(**{"@p": outer, "@p/*": inner})
    flows, requests = {first: SHARED}, 0
    for _ in range(12):
        flow = FlowControl("", pools=(dice.choice(("@p", "@p/x", "@p/y")),))
        flow = replace(flow, lateness=dice.choice((-3, 0)))
        flows[call(harness, flow)] = flow
        running = [id for id in flows if harness.status(id) == "invoked"]
        for id in running:
            request(harness, id, flows[id])
        requests += len(running)
        for _ in range(20):
            wait(harness, 1_000)
        assert count_permits(harness) == requests
        if running and dice.random() < 0.5:
            harness.propose(Kill(running[0]), harness.partition_for(running[0]))
            harness.deliver_messages()
        check_shared_pools(harness)


def test_permit_waits_for_a_hold_without_a_rate_limit():
    flow = FlowControl("", pools=("@other",))
    harness, id = start(flow)
    harness.effects(id, HoldBack("@other", 5_000))
    request(harness, id, flow)
    wait(harness, 4_999)
    assert count_permits(harness) == 0
    wait(harness, 1)
    assert count_permits(harness) == 1


def test_request_to_a_foreign_pool_is_ignored():
    harness, id = start(SHARED)
    harness.effects(id, RequestPermit("@other"))
    harness.deliver_messages()
    assert count_permits(harness) == 0
