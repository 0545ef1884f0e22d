"""A deadline cancels an invocation in every status."""

import pytest
from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.coalesced_calls import BATCH, LAST, make, submit
from tests.engine.engine_harness import EngineHarness, upgraded

from perdure.core.ids import InvocationId
from perdure.engine.commands.commands import Cancel
from perdure.engine.commands.effects import BackOff, Fail
from perdure.engine.outcomes import CANCELED, DEADLINE_EXCEEDED
from perdure.engine.tables.invocations import (
    Cancellation,
    CancelReason,
    Failure,
    FlowControl,
    Success,
)


def expiring(harness: EngineHarness, *args, **options) -> InvocationId:
    return harness.invoke(*args, deadline_ms=harness.now_ms + 1000, **options)


def test_scheduled_invocation_expires_and_never_starts() -> None:
    harness = upgraded()
    id = expiring(harness, execute_at_ms=harness.now_ms + 5000)
    harness.advance(999)
    assert harness.status(id) == "scheduled"
    harness.advance(9000)
    assert harness.result(id) == DEADLINE_EXCEEDED
    assert harness.take_started() == []
    harness.check()


def test_inboxed_invocation_expires_and_leaves_the_lock_alone() -> None:
    harness = upgraded()
    holder = harness.invoke(e.exclusive("a"))
    id, last = expiring(harness, e.exclusive("a")), harness.invoke(e.exclusive("a"))
    harness.advance(1000)
    assert (harness.result(id), harness.status(last)) == (DEADLINE_EXCEEDED, "inboxed")
    harness.end(holder, e.output())
    assert harness.status(last) == "invoked"
    harness.check()


def test_invocations_that_wait_for_a_limit_expire() -> None:
    harness = upgraded()
    harness.set_rules(**{"*": 1, "@pool": 1})
    for flow in (FlowControl("acme"), FlowControl("", pools=("@pool",))):
        retrying = expiring(harness, flow=flow)
        harness.effects(retrying, BackOff(harness.now_ms + 60_000, 1, 1))
        running = harness.invoke(flow=flow)
        waiting, last = expiring(harness, e.exclusive("a"), flow=flow), harness.invoke(flow=flow)
        assert (harness.status(retrying), harness.status(waiting)) == ("queued", "inboxed")
        harness.advance(1000)
        assert harness.result(retrying) == harness.result(waiting) == DEADLINE_EXCEEDED
        harness.end(running, e.output())
        assert harness.status(last) == "invoked"
    harness.check()


def test_paused_invocation_resumes_only_if_it_may_have_to_clean_up() -> None:
    harness = upgraded()
    idle, busy, waiting = expiring(harness), expiring(harness), expiring(harness)
    harness.effects(busy, e.run(1))
    harness.suspend(waiting, "go", "#1")
    for id in (idle, busy, waiting):
        harness.pause(id)
    harness.advance(1000)
    assert harness.result(idle) == DEADLINE_EXCEEDED
    for id in (busy, waiting):
        assert (harness.status(id), harness.journal(id)[-1]) == ("invoked", "Signal(#1)")
    harness.check()


def test_only_a_cancellation_after_the_deadline_is_reported_as_one() -> None:
    harness = upgraded()
    early, cancelled, failed, succeeded = (expiring(harness) for _ in range(4))
    harness.operate(Cancel, early)
    harness.end(early, e.output_failure(409, "cancelled"))
    harness.advance(1000)
    harness.end(cancelled, e.output_failure(409, "cancelled"))
    harness.fail(failed, 500, "no")
    harness.end(succeeded, e.output())
    assert harness.result(early) == Failure(409, "cancelled")
    assert harness.result(cancelled) == DEADLINE_EXCEEDED
    assert harness.result(failed) == Failure(500, "no")
    assert isinstance(harness.result(succeeded), Success)
    harness.check()


def test_deadline_that_the_leader_notices_before_the_timer_is_recorded_as_the_reason() -> None:
    harness = upgraded()
    id = expiring(harness)
    harness.effects(id, Fail(DEADLINE_EXCEEDED, is_cancellation=True))
    assert harness.result(id) == DEADLINE_EXCEEDED
    cancellation = harness.row(id).progress.cancellation
    assert cancellation == Cancellation(CancelReason.DEADLINE, harness.now_ms)
    harness.check()


def test_deadline_that_the_leader_notices_does_not_replace_an_earlier_cancellation() -> None:
    harness = upgraded()
    id = expiring(harness)
    harness.operate(Cancel, id)
    harness.effects(id, Fail(DEADLINE_EXCEEDED, is_cancellation=True))
    assert harness.row(id).progress.cancellation.reason == CancelReason.REQUESTED
    harness.check()


@pytest.mark.parametrize(
    "effect",
    [Fail(CANCELED, is_cancellation=True), Fail(DEADLINE_EXCEEDED)],
    ids=["cancellation", "failure with the same error"],
)
def test_other_forced_end_is_not_blamed_on_the_deadline(effect: Fail) -> None:
    harness = upgraded()
    id = expiring(harness)
    harness.effects(id, effect)
    assert harness.result(id) == effect.failure
    assert harness.row(id).progress.cancellation is None
    harness.check()


def test_timer_does_not_hit_a_later_invocation_with_the_same_id() -> None:
    harness = upgraded()
    id = expiring(harness, retention=(0, 0))
    harness.end(id, e.output())
    harness.invoke(id=id)
    assert harness.advance(1000) == 0
    assert harness.journal(id) == ["Input"]
    harness.check()


def test_gathered_run_has_the_deadline_of_its_inputs() -> None:
    for gather, deadlines, expires_after in (
        (LAST, (900, 300), 300),
        (BATCH, (900, 300), 900),
        (BATCH, (900, None), None),
    ):
        harness = upgraded()
        times = [harness.now_ms + each if each else 0 for each in deadlines]
        calls = [replace(make(harness, b"1", gather), deadline_ms=each) for each in times]
        for call in calls:
            submit(harness, call)
        harness.advance((expires_after or 1000) - 1)
        assert harness.status(calls[0].id) == "scheduled"
        harness.advance(1)
        assert harness.result(calls[0].id) == (DEADLINE_EXCEEDED if expires_after else None)
        harness.check()
