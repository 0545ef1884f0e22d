"""Trees in which the product simulator has found bugs."""

import pytest
from tests.simulation.harness.product.effects import stories as s
from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.effects.simulation import simulate
from tests.simulation.harness.product.scenario import Action

BROKEN = t.Step(failure="broken")
BUG = t.Check(20, t.Step(1, "broken"))
HOTEL = t.Saga(21, (t.Book(22), t.Sleep(23, 6)))
SLOW_REFUND = t.Call(3, (t.Saga(4, (t.Book(5, refund=t.Step(6)), t.Sleep(6, 6))),))


def play(call: t.Call, *actions: Action, is_sync: bool = False, **options: bool) -> list[str]:
    """Asserts that all invariants hold, and returns the bookings and refunds in order."""
    report = simulate(s.Scenario((s.Story(call, actions),), has_sync_handlers=is_sync, **options))
    assert not report.violations, report.ledger.format()
    effects = (each.work.action for each in report.ledger.effects.values())
    return [each for each in effects if each != "check"]


def test_a_retryable_error_after_an_in_place_change_is_retried() -> None:
    call = t.Call(1, (t.Change(2, "appended"), t.Stumble(3), t.Book(4)), "object")
    assert play(call) == ["book"]


def test_a_rerun_from_the_first_compensation_stays_cancelled() -> None:
    actions = s.Manage("cancel", 1, after=2), s.Rerun(1, from_step=1)
    assert play(t.Call(1, (HOTEL,)), *actions) == ["book", "refund", "refund"]


def test_a_retryable_error_in_a_task_group_compensates_nothing() -> None:
    stumbling = t.Sequence(3, (t.Sleep(4, 1), t.Stumble(5)))
    assert play(t.Call(1, (t.Group(2, (stumbling, HOTEL)),))) == ["book"]


def test_a_saga_compensates_if_its_handler_returns_without_it() -> None:
    assert play(t.Call(1, (t.Try(2, (t.Gather(3, (BUG, HOTEL)),)),))) == ["book", "refund"]


def test_a_child_is_not_retried_without_its_caller() -> None:
    child = t.Call(4, (t.Book(5), BUG), "workflow", is_undone_by_caller=True)
    saga = t.Saga(2, (t.Call(3, target="workflow"), child))
    assert play(t.Call(1, (saga,))) == ["book", "refund"]


def test_a_call_is_retried_after_its_compensation_was_interrupted() -> None:
    call = t.Call(1, (t.Saga(2, (t.Book(3, refund=t.Step(3)), BUG)),))
    assert play(call, s.Rerun(1, 2, interrupt=True, after=2)) == ["book", "refund", "book"]


def test_a_caller_does_not_start_over_while_it_owes_a_refund() -> None:
    saga = t.Saga(2, (t.Book(3, refund=BROKEN, refunds_by_call=True), BUG))
    assert play(t.Call(1, (saga,)), s.Rerun(1), s.Fix()) == ["book", "refund", "book"]


def test_a_rerun_reads_lazy_state_afresh_after_its_step() -> None:
    rerun = s.Rerun(1, from_step=0, after=3)
    first = s.Story(t.Call(1, (t.Book(2), t.Change(3)), "object", key=1), (rerun,))
    second = s.Story(t.Call(4, (t.Change(5),), "object", key=1), at=1)
    report = simulate(s.Scenario((first, second), has_lazy_state=True))
    assert not report.violations, report.ledger.format()
    assert report.cases["state-keeps-every-change"]


def test_a_saga_is_not_resumed_if_that_would_repeat_a_concurrent_step() -> None:
    unfinished = t.Book(3, t.Step(failure="lost", backoff=3))
    saga = t.Saga(4, (t.Book(5, refund=BROKEN), BUG))
    assert play(t.Call(1, (t.Group(2, (unfinished, saga)),))) == ["book", "book"]


def test_a_saga_is_resumed_although_it_has_cancelled_its_own_step() -> None:
    saga = t.Saga(2, (t.Gather(3, (t.Book(4, t.Step(6), refund=BROKEN), BUG)),))
    assert play(t.Call(1, (saga,))) == ["refund", "book"]


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize(
    "body",
    [
        (t.Gather(2, (t.Book(3), t.Change(4))),),
        (t.Change(6), t.Gather(2, (t.Book(3), t.Change(4)))),
        (t.Change(2), BUG, t.Change(3)),
        (t.Change(2, "appended"), BUG, t.Change(3, "appended")),
    ],
    ids=["beside its step", "before and beside its step", "newly assigned", "newly appended"],
)
def test_a_write_in_a_rerun_loses_no_update(body: t.Nodes, is_lazy: bool) -> None:
    first = s.Story(t.Call(1, body, "object", key=1), (s.Fix(after=3), s.Rerun(1, from_step=0)))
    second = s.Story(t.Call(7, (t.Change(8), t.Change(9, "appended")), "object", key=1), at=1)
    report = simulate(s.Scenario((first, second), has_lazy_state=is_lazy))
    assert not report.violations, report.ledger.format()
    assert report.cases["state-keeps-every-change"]


def test_a_failed_call_is_not_retried_for_a_cancelled_caller() -> None:
    saga = t.Saga(3, (t.Call(4, (t.Book(5), BUG), is_undone_by_caller=True),))
    call = t.Call(1, (t.Try(2, (saga,), fallback=(t.Sleep(6, 9),)),))
    assert play(call, s.Manage("cancel", 1, after=4)) == ["book", "refund"]


@pytest.mark.parametrize("target", ["service", "workflow"])
@pytest.mark.parametrize("others", [(), (t.Book(4),)], ids=["first refund", "second refund"])
def test_a_cancellation_during_a_failing_refund_outlasts_a_retry(target, others) -> None:
    saga = t.Saga(2, (t.Book(3, refund=t.Step(3, "broken")), *others, BUG))
    effects = play(t.Call(1, (saga,), target), s.Manage("cancel", 1, after=2))
    assert effects.count("book") == effects.count("refund") == 1 + len(others)


def test_a_call_that_crosses_a_cancellation_does_not_block_a_retry() -> None:
    race = t.Wait(2, (t.Call(3, (t.Call(4, (t.Sleep(5, 3),)),)), t.Draw(6)))
    assert play(t.Call(1, (race, BUG, t.Book(7)))) == ["book"]


@pytest.mark.parametrize("is_sync", [False, True])
def test_other_tasks_record_nothing_after_a_retryable_error(is_sync: bool) -> None:
    race = t.Wait(2, (HOTEL, t.Sleep(3, 1)))
    assert play(t.Call(1, (race, t.Stumble(4), t.Check(5))), is_sync=is_sync) == ["book", "refund"]


@pytest.mark.parametrize("has_client", [False, True])
def test_a_handled_call_is_retried_only_if_it_has_another_caller(has_client: bool) -> None:
    call = t.Call(3, (t.Receive(4), BUG, t.Book(5)), key=1, sharing="idempotency")
    stories = s.Story(t.Call(1, (t.Try(2, (call,)),))), *[s.Story(call, at=1)] * has_client
    report = simulate(s.Scenario(stories))
    assert not report.violations, report.ledger.format()
    assert len(report.ledger.bookings()) == has_client


def test_only_the_latest_rerun_of_an_invocation_is_retried() -> None:
    failing = s.Story(t.Call(1, (BUG, t.Book(2)), "object", key=1), (s.Rerun(1, after=7),))
    # This call holds back the first retry, so that the operator reruns the original again.
    blocker = s.Story(t.Call(3, (t.Sleep(4, 6),), "object", key=1), at=3)
    report = simulate(s.Scenario((failing, blocker), (s.Retry(after=5),)))
    assert not report.violations, report.ledger.format()
    assert len(report.ledger.bookings()) == 1


def test_a_retry_does_not_rely_on_refunded_work_from_before_continue_as_new() -> None:
    child = t.Call(3, (t.Book(4), t.Continue(5), BUG), "workflow", is_undone_by_caller=True)
    assert play(t.Call(1, (t.Saga(2, (child,)),))) == ["book", "refund"]


def test_resuming_a_saga_does_not_repeat_a_failed_step_after_it() -> None:
    saga = t.Saga(3, (t.Book(4, refund=t.Step(failure="declined")), t.Sleep(5, 6)))
    call = t.Call(1, (t.Try(2, (saga,)), BUG, t.Book(6)))
    assert play(call, s.Manage("cancel", 1, after=2)) == ["book"]


@pytest.mark.parametrize(("seconds", "bookings"), [(0, 2), (3, 1)], ids=["finished", "killed"])
def test_a_rerun_keeps_only_the_sends_that_a_kill_has_spared(seconds: int, bookings: int) -> None:
    branches = t.Gather(3, (t.Book(4),)), t.Ask(5, seconds)
    call = t.Call(1, (t.Gather(2, branches), t.Sleep(6, 3)))
    actions = s.Manage("kill", 1, after=1), s.Rerun(1, from_step=0)
    assert play(call, *actions) == ["book"] * bookings


def test_a_step_whose_wait_was_cancelled_is_not_mistaken_for_a_missing_await() -> None:
    race = t.Wait(3, (t.FanOut(4, work=(t.Check(5),), fan_in="first"), t.Sleep(6)))
    assert play(t.Call(1, (t.Book(2), race))) == ["book"]


def test_a_child_is_not_retried_after_its_callers_rerun_was_killed() -> None:
    child = t.Call(4, (t.Book(5), t.Ask(6, is_rejected=True)), "workflow", is_undone_by_caller=True)
    call = t.Call(1, (t.Saga(2, (t.Book(3, t.Step(1)), child)),))
    effects = play(call, s.Rerun(1, after=3), s.Manage("kill", 1, after=0.5))
    assert effects == ["book", "book", "refund", "refund"]


def test_a_child_workflow_is_not_retried_again_once_its_caller_has_carried_on() -> None:
    child = t.Call(3, (t.Book(4), t.Raise(5)), "workflow")
    call = t.Call(1, (t.Try(2, (child,)), BUG), "workflow")
    assert play(call, s.Fix(after=5), s.Retry()) == ["book", "book"]


def test_a_saga_that_was_killed_during_a_refund_is_left_to_a_person() -> None:
    booking = t.Book(4, refund=t.Step(failure="hangs"), refunds_by_call=True)
    call = t.Call(1, (t.Call(2, (t.Saga(3, (booking, t.Raise(5))),)),))
    assert play(call, s.Manage("kill", 2, after=2)) == ["book"]


def test_a_shielded_block_finishes_although_its_saga_fails_to_compensate() -> None:
    shielded = t.Shield(4, (t.Call(5, (t.Sleep(6, 2),)), t.Write(7)))
    call = t.Call(1, (t.Saga(2, (t.Book(3, refund=BROKEN), shielded)),))
    assert play(call, s.Manage("cancel", 1, after=0.3)) == ["book", "write"]


def test_a_rerun_does_not_overtake_the_refund_of_a_grandchild() -> None:
    saga = t.Saga(4, (t.Book(5, refund=t.Step(3)), t.Sleep(6, 6)))
    call = t.Call(1, (t.Call(2, (t.Call(3, (saga,)),)),))
    effects = play(call, s.Manage("cancel", 1, after=2), s.Rerun(1, after=0.2))
    assert effects[:2] == ["book", "refund"]


def test_an_interrupting_rerun_waits_for_refunds_at_any_depth() -> None:
    call = t.Call(1, (t.Call(2, (t.Call(7, (SLOW_REFUND,)),)),))
    assert play(call, s.Rerun(1, after=2, interrupt=True)) == ["book", "refund", "book"]


def test_a_rerun_does_not_overtake_a_refund_below_calls_that_are_cleaning_up() -> None:
    inner = t.Call(7, (t.OnCancel(8, (SLOW_REFUND,), (t.Sleep(9, 2),)),))
    call = t.Call(1, (t.Call(10, (t.OnCancel(11, (inner,), (t.Sleep(12, 2),)),)),))
    effects = play(call, s.Manage("cancel", 1, after=2), s.Rerun(1, after=0.2))
    assert effects[:2] == ["book", "refund"]


@pytest.mark.parametrize("mode", ["await", "attach", "send"])
@pytest.mark.parametrize("interrupt", [False, True])
def test_a_rerun_does_not_overtake_the_refund_of_a_callees_rerun(mode, interrupt: bool) -> None:
    child = t.Call(3, (BUG, *SLOW_REFUND.body), mode=mode)
    call = t.Call(1, (t.Try(2, (child,)), t.Sleep(7, 30 if interrupt else 1)))
    cancelled = s.Fix(after=3), s.Rerun(3), s.Manage("cancel", 3, after=2)
    early, late = (s.Rerun(1, interrupt=interrupt, after=after) for after in (1, 7))
    assert play(call, *cancelled, early, late) == ["book", "refund", "book"]


AFTER_THE_ERROR = {
    "end of the block": (),
    "booking": (t.Book(7),),
    "sleep": (t.Sleep(7, 1),),
    "call": (t.Call(7, (t.Book(8),)),),
    "signal": (t.Receive(7),),
    "state": (t.Change(7, "assigned"),),
    "terminal error": (t.Raise(7),),
    "nested saga": (t.Saga(7, (t.Book(8),)),),
    "gather": (t.Gather(7, (t.Book(8), t.Saga(9, (t.Book(10),)))),),
    "task group": (t.Group(7, (t.Book(8), t.Book(9))), t.Book(10)),
}


@pytest.mark.parametrize("is_sync", [False, True])
@pytest.mark.parametrize("rest", AFTER_THE_ERROR.values(), ids=AFTER_THE_ERROR)
def test_a_saga_stays_cancelled_if_its_error_does_not_recur(rest: t.Nodes, is_sync: bool) -> None:
    first = t.Book(3, refund=t.Step(3), refunds_by_call=True)
    second = t.Book(4, t.Step(3), t.Step(3), refunds_by_call=True)
    call = t.Call(1, (t.Saga(2, (first, second, t.Stumble(5), *rest)),), "object")
    # The pause makes the result of the booking and the cancellation arrive together.
    actions = s.Manage("pause", 1, after=1), s.Manage("cancel", 1, after=4)
    effects = play(call, *actions, is_sync=is_sync, suspends_early=True)
    assert effects == ["book", "book", "refund", "refund"]


@pytest.mark.parametrize("kind", [t.Gather, t.Group])
@pytest.mark.parametrize("rest", AFTER_THE_ERROR.values(), ids=AFTER_THE_ERROR)
def test_a_saga_stays_cancelled_if_a_siblings_error_does_not_recur(rest: t.Nodes, kind) -> None:
    bookings = (t.Book(token, refund=t.Step(3), refunds_by_call=True) for token in (13, 14))
    hotel = t.Saga(12, (*bookings, t.Sleep(15, 60)))
    sibling = t.Sequence(3, (t.Check(4, t.Step(3)), t.Stumble(5), *rest))
    call = t.Call(1, (kind(2, (hotel, sibling)),), "object")
    actions = s.Manage("pause", 1, after=1), s.Manage("cancel", 1, after=4)
    assert play(call, *actions, suspends_early=True) == ["book", "book", "refund", "refund"]


def test_a_rerun_waits_for_the_refund_of_a_cancelled_send() -> None:
    call = t.Call(1, (t.Call(3, SLOW_REFUND.body, mode="send"),))
    assert play(call, s.Manage("cancel", 3, after=2), s.Rerun(1)) == ["book", "refund", "book"]


@pytest.mark.parametrize("is_sync", [False, True])
def test_a_deadline_cancels_unawaited_calls_unless_they_are_shared(is_sync: bool) -> None:
    shared = t.Call(3, (t.Book(4, t.Step(6)),), key=3, sharing="idempotency")
    race = t.Wait(2, (shared, t.Call(5, (t.Book(6, t.Step(6)),))), cancels_losers=False)
    stories = s.Story(t.Call(1, (race,), deadline=3)), s.Story(t.Call(7, (shared,)), at=1)
    report = simulate(s.Scenario(stories, has_sync_handlers=is_sync))
    assert not report.violations, report.ledger.format()
    assert [each.work.place for each in report.ledger.effects.values()] == ["3.4"]


def test_a_failed_refund_is_not_forgotten_when_a_callee_continues_as_new() -> None:
    saga = t.Saga(4, (t.Book(5, refund=t.Step(failure="declined")), t.Book(6)))
    callee = t.Call(2, (t.Wait(3, (saga, t.Book(7))), t.Continue(8)))
    assert play(t.Call(1, (callee, t.Check(9, t.Step(failure="down"))))).count("book") == 2
