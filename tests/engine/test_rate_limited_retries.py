"""Retries count towards the rate limits of scopes and shared pools."""

import pytest
from tests.engine.entries import exclusive
from tests.engine.rate_limited_calls import call, start, wait
from tests.engine.shared_pool_calls import SERVICE, check_empty

from perdure.engine.commands.commands import Cancel, Kill
from perdure.engine.commands.effects import BackOff
from perdure.engine.tables.invocations import FlowControl

pytestmark = pytest.mark.parametrize(
    "flow", [FlowControl("s"), FlowControl("", pools=("@p/x",))], ids=["scope", "shared"]
)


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
