"""Retries and resumes count towards the rate limits of scopes and shared pools."""

import pytest
from tests.engine.engine_harness import PIN
from tests.engine.entries import DAY_MS, exclusive, output
from tests.engine.rate_limited_calls import call, start, wait
from tests.engine.shared_pool_calls import SERVICE, check_empty

from perdure.engine.commands.apply_version import RATE_LIMITED_RESUMES, VERSIONS
from perdure.engine.commands.commands import Cancel, Kill, RaiseApplyVersion, Rerun, Resume
from perdure.engine.commands.effects import BackOff, PauseAttempt
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.ruleset import Rule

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


def start_on(version, flow, target=SERVICE):
    harness, id = start(flow, target)
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(version, VERSIONS[version]), partition)
    return harness, id


def resume(harness, id, stop):
    harness.effects(id, stop)
    harness.deliver_messages()
    harness.propose(Resume(id), harness.partition_for(id))
    harness.deliver_messages()


@pytest.mark.parametrize("version", [RATE_LIMITED_RESUMES - 1, RATE_LIMITED_RESUMES])
@pytest.mark.parametrize("target", [SERVICE, exclusive("k")], ids=["service", "object"])
@pytest.mark.parametrize("way", ["paused", "backing off", "rerun"])
def test_operator_waits_for_the_next_start(flow, version, target, way):
    harness, id = start_on(version, flow, target)
    if way == "paused":
        resume(harness, id, PauseAttempt(None))
    elif way == "backing off":  # The handler also awaits a timer, so the retry isn't a start.
        resume(harness, id, BackOff(harness.now_ms + 60_000, 1, 1))
    else:
        harness.effects(id, PauseAttempt(None))
        lsn = harness.row(id).spec.accepted_lsn
        command = Rerun(id, lsn, id, 1, PIN, DAY_MS, DAY_MS, interrupts=True)
        harness.propose(command, harness.partition_for(id))
        harness.deliver_messages()
    wait(harness, 9_000)
    assert (harness.status(id) == "invoked") == (version < RATE_LIMITED_RESUMES)
    wait(harness, 1_000)
    assert harness.status(id) == "invoked"


def test_cancellation_of_a_resumed_invocation_skips_the_rate_limit(flow):
    harness, id = start_on(RATE_LIMITED_RESUMES, flow)
    resume(harness, id, PauseAttempt(None))
    harness.propose(Cancel(id), harness.partition_for(id))
    harness.deliver_messages()
    assert harness.status(id) == "invoked"


def test_resumed_invocation_passes_the_backlog_without_a_rate_limit(flow):
    harness, id = start_on(RATE_LIMITED_RESUMES, flow)
    harness.set_rules(**{"s": Rule(concurrency=1), "@p": Rule(concurrency=1)})
    first, *_ = [call(harness, flow) for _ in range(3)]
    resume(harness, id, PauseAttempt(None))
    harness.end(first, output())
    harness.deliver_messages()
    assert harness.status(id) == "invoked"
