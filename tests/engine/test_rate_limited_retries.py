"""Retries count towards the rate limits of scopes and shared pools."""

import pytest
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import exclusive
from tests.engine.test_shared_pools import SERVICE, check_empty

from perdure.engine.commands.apply_version import RATE_LIMITED_RETRIES
from perdure.engine.commands.commands import Cancel, Kill, RaiseApplyVersion
from perdure.engine.commands.effects import BackOff
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.ruleset import Rule

pytestmark = pytest.mark.parametrize(
    "flow", [FlowControl("s"), FlowControl("", pools=("@p/x",))], ids=["scope", "shared"]
)


def start(flow, target=SERVICE):
    harness = EngineHarness(3)
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(RATE_LIMITED_RETRIES, "0.7.0"), partition)
    harness.set_rules(**{"s": Rule(rate=(1, 10_000)), "@p": Rule(rate=(1, 10_000))})
    return harness, call(harness, flow, target)


def call(harness, flow, target=SERVICE):
    id = harness.new_id(0)
    harness.invoke(target, id=id, flow=flow)
    harness.deliver_messages()
    return id


def wait(harness, ms):
    harness.advance(ms)
    harness.deliver_messages()


def fail(harness, id):
    harness.effects(id, BackOff(harness.now_ms + 1, 1, 1, needs_start=True, known_entries=1))
    harness.deliver_messages()
    wait(harness, 1)


@pytest.mark.parametrize("target", [SERVICE, exclusive("k")], ids=["service", "object"])
def test_retry_waits_for_the_next_start(flow, target):
    harness, id = start(flow, target)
    fail(harness, id)
    wait(harness, 9_000)
    assert harness.status(id) != "invoked"
    wait(harness, 999)
    assert harness.status(id) == "invoked"


def test_retries_and_new_calls_take_turns(flow):
    harness, id = start(flow)
    backlog = [call(harness, flow) for _ in range(5)]
    for turn in (1, 2):
        fail(harness, id)
        wait(harness, 10_000)
        wait(harness, 10_000)
        assert harness.status(id) == "invoked"
        assert sum(harness.status(each) == "invoked" for each in backlog) == turn


def test_cancellation_skips_the_rate_limit(flow):
    harness, id = start(flow)
    fail(harness, id)
    harness.propose(Cancel(id), harness.partition_for(id))
    harness.deliver_messages()
    assert harness.status(id) == "invoked"


def test_cancellation_during_the_failed_attempt_skips_the_rate_limit(flow):
    harness, id = start(flow)
    harness.propose(Cancel(id), harness.partition_for(id))
    fail(harness, id)
    assert harness.status(id) == "invoked"


def test_killed_retry_leaves_its_queue(flow):
    harness, id = start(flow)
    fail(harness, id)
    harness.propose(Kill(id), harness.partition_for(id))
    harness.deliver_messages()
    check_empty(harness)
