"""Rate limits for invocations that start long after their pools have admitted them."""

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import EngineHarness, upgraded
from tests.engine.rate_limited_calls import call, wait
from tests.engine.shared_pool_checks import check_shared_pools

from perdure.engine.commands.actions import StartDecided
from perdure.engine.commands.apply_version import LATE_STARTS, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.commands.effects import HoldBack, RejoinPools, RequestStart
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.pools import innermost_pools
from perdure.engine.tables.ruleset import Rule

SHARED = FlowControl("", pools=("@p/x",))
in_each_pool = pytest.mark.parametrize("flow", [FlowControl("s"), SHARED], ids=["scope", "shared"])


def limited(burst=1):
    """Returns a harness whose pools allow one start every ten seconds."""
    harness, rule = upgraded(3), Rule(rate=(1, 10_000), burst=burst)
    harness.set_rules(**{"s": rule, "@p": rule})
    return harness


def admit(harness, flow, count):
    """Returns invocations that were admitted so long ago that the pool has forgotten them."""
    ids = [call(harness, flow) for _ in range(count)]
    for _ in ids:
        wait(harness, 10_000)
    return ids


def may_start(harness, id, flow):
    harness.effects(id, RequestStart(innermost_pools(flow)[0]))
    harness.deliver_messages()
    check_shared_pools(harness)
    actions = harness.partition_for(id).actions
    return [each for each in actions if isinstance(each, StartDecided)][-1].is_allowed


def assert_admitted_after(harness, id, delay_ms):
    wait(harness, delay_ms - 1)
    assert harness.status(id) != "invoked"
    wait(harness, 1)
    assert harness.status(id) == "invoked"


@in_each_pool
@pytest.mark.parametrize("burst", [1, 3])
def test_late_starts_are_limited_to_the_burst(flow, burst):
    harness = limited(burst)
    decisions = [may_start(harness, id, flow) for id in admit(harness, flow, 5)]
    assert decisions == [True] * burst + [False] * (5 - burst)
    harness.check()


@in_each_pool
@pytest.mark.parametrize("waited_ms", [3_000, 9_999, 10_000, 60_000])
def test_next_call_starts_one_interval_after_a_late_start(flow, waited_ms):
    harness = limited()
    late = call(harness, flow)
    wait(harness, waited_ms)
    assert may_start(harness, late, flow)
    assert_admitted_after(harness, call(harness, flow), 10_000)


@in_each_pool
def test_whole_burst_may_start_late_without_being_charged_twice(flow):
    harness = limited(burst=3)
    ids = [call(harness, flow) for _ in range(3)]
    wait(harness, 2_000)
    assert all(may_start(harness, id, flow) for id in ids)
    assert_admitted_after(harness, call(harness, flow), 10_000)


@in_each_pool
def test_late_start_goes_ahead_of_the_queue_which_makes_up_for_it(flow):
    harness = limited()
    (late,) = admit(harness, flow, 1)
    _, queued = call(harness, flow), call(harness, flow)
    assert may_start(harness, late, flow)
    assert_admitted_after(harness, queued, 20_000)


@in_each_pool
def test_refused_invocation_is_on_time_once_it_is_admitted_again(flow):
    harness = limited()
    first, second = admit(harness, flow, 2)
    assert may_start(harness, first, flow) and not may_start(harness, second, flow)
    harness.effects(second, RejoinPools(0, 0))
    harness.deliver_messages()
    assert_admitted_after(harness, second, 10_000)
    assert harness.started(second).progress.started_at_ms == harness.now_ms


@pytest.mark.parametrize("version", [LATE_STARTS - 1, LATE_STARTS])
@pytest.mark.parametrize("has_run", [False, True])
def test_only_an_unstarted_invocation_gets_a_new_start_time(version, has_run):
    harness = EngineHarness()
    harness.propose(RaiseApplyVersion(version, VERSIONS[version]), harness.partitions[0])
    id, first_at_ms = call(harness, SHARED), harness.now_ms
    wait(harness, 5_000)
    harness.effects(id, *[e.run(1, "charge")] * has_run, RejoinPools(0, 0))
    is_kept = has_run or version < LATE_STARTS
    assert (harness.started(id).progress.started_at_ms == first_at_ms) == is_kept


def test_pool_on_hold_refuses_a_late_start():
    harness = limited()
    first, second = admit(harness, SHARED, 2)
    harness.effects(first, HoldBack("@p", 5_000))
    assert not may_start(harness, second, SHARED)


def test_refusal_by_one_level_charges_no_other():
    harness = limited()
    harness.set_rules(**{"@p": Rule(rate=(1, 10_000), burst=2), "@p/*": Rule(rate=(1, 10_000))})
    other = FlowControl("", pools=("@p/y",))
    first, second = admit(harness, SHARED, 2)
    (third,) = admit(harness, other, 1)
    assert may_start(harness, first, SHARED) and not may_start(harness, second, SHARED)
    assert may_start(harness, third, other)


@in_each_pool
def test_raised_limit_applies_to_late_starts(flow):
    harness = limited()
    first, second = admit(harness, flow, 2)
    assert may_start(harness, first, flow)
    rule = Rule(rate=(100, 1_000))
    harness.set_rules(**{"s": rule, "@p": rule})
    assert may_start(harness, second, flow)
