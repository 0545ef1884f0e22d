"""Steps stop when they should, even if a deploy, a pause or the handler's end gets in the way."""

from typing import Any

import pytest
from tests.simulation.harness.product.cluster import Cluster
from tests.simulation.harness.product.ledger import Kind, Ledger
from tests.simulation.harness.product.scenario import (
    Ask,
    Bulk,
    Call,
    Compensated,
    Deploy,
    Manage,
    PauseService,
    Rerun,
    Scenario,
    Sleep,
    Start,
    Store,
    Story,
    Timeout,
    Work,
)
from tests.simulation.harness.product.simulation import simulate

from perdure.node.invoker.session.invocation_session import InvocationSession
from perdure.node.invoker.session.step_owners import StepOwners


def play(*stories: Story, deploys: tuple[Deploy, ...] = (), seed: int = 0) -> Ledger:
    report = simulate(Scenario(stories, deploys), seed)
    assert not report.violations, report.ledger.format()
    return report.ledger


@pytest.mark.parametrize("delay", [0.02, 2])
def test_kill_stops_a_step_that_began_after_its_worker_started_to_drain(delay: float) -> None:
    actions = Start(after=0.27), Manage("kill", 1, after=delay), Rerun(1)
    story = Story(Call(1, body=(Work(2, 8, stop_seconds=2),)), actions)
    killed, rerun = play(story, deploys=(Deploy(after=0.27),), seed=224416).executions
    assert killed.interrupted <= killed.ended <= rerun.began


_INTERRUPTED = Story(
    Call(1, body=(Work(2, 8, stop_seconds=4),)), (Start(), Rerun(1, interrupt=True, after=1))
)


def test_interrupting_rerun_does_not_follow_the_old_step_to_a_draining_worker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    deployments: list[str | None] = []
    open_attempt = InvocationSession.open_attempt

    def record(session: InvocationSession, *arguments: Any) -> None:
        open_attempt(session, *arguments)
        deployments.append(session.last_deployment_id)

    monkeypatch.setattr(InvocationSession, "open_attempt", record)
    play(_INTERRUPTED, deploys=(Deploy(after=2),))
    assert len(deployments) == len(set(deployments)) == 2


@pytest.mark.parametrize("deploy_at", [2.001, 2.004, 2.007])
def test_draining_worker_finishes_an_attempt_that_arrives_as_it_becomes_idle(
    deploy_at: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This sends the rerun to the old worker, just as its last step ends.
    monkeypatch.setattr(StepOwners, "is_waiting_for_stop", lambda *_: False)
    steps = play(_INTERRUPTED, deploys=(Deploy(after=deploy_at),)).executions
    assert [step.is_complete for step in steps] == [False, True]


@pytest.mark.parametrize("delay", [0.03, 2], ids=["before the step is reported", "later"])
def test_cancellation_stops_a_step_that_a_pause_is_waiting_for(delay: float) -> None:
    actions = Start(), Manage("pause", 1, after=delay), Manage("cancel", 1)
    (step,) = play(Story(Call(1, body=(Work(2, 8),)), actions)).executions
    assert step.interrupted < delay + 1


def test_no_step_starts_after_a_pause_and_a_cancellation() -> None:
    body = Timeout(1, (Work(2, 8, stop_seconds=4),)), Work(3)
    actions = Start(), Manage("pause", 1, after=2), Manage("cancel", 1)
    assert [step.token for step in play(Story(Call(1, body=body), actions)).executions] == [2]


@pytest.mark.slow
def test_kill_that_overtakes_the_handlers_result_stops_its_background_step() -> None:
    child = Call(14, body=(Work(15, 8),), is_awaited=True)
    parent = Call(11, body=(Work(13, 8, in_background=True), child))
    story = Story(parent, (Start(), Bulk("kill", after=3.38)))
    report = simulate(Scenario((story,)), 301629, Cluster)
    assert not report.violations, report.ledger.format()


@pytest.mark.slow
def test_draining_worker_finishes_a_step_that_its_handler_left_running() -> None:
    story = Story(Call(1, body=(Work(2, 8, in_background=True),)), (Start(),))
    report = simulate(Scenario((story,), (Deploy(),)), 700009, Cluster)
    assert [step.is_complete for step in report.ledger.executions] == [True]


def test_program_does_not_await_an_answer_to_a_question_that_timed_out() -> None:
    slow_to_stop = Timeout(3, (Work(2, 8, stop_seconds=4),))
    ledger = play(Story(Call(1, body=(Timeout(5, (slow_to_stop, Ask(3))),)), (Start(),)))
    assert ledger.find(Kind.RETURNED) and not ledger.find(Kind.ASKED)


_BUSY = Story(Call(1, body=(Work(2, 8),)), (Start(),))
_RESTART = (Deploy(keeps_version=True, after=1),)  # leaves no worker until the step has finished


def test_call_that_is_cancelled_while_it_waits_for_a_worker_does_nothing() -> None:
    body = Store(4), Call(5), Call(6, is_awaited=True)
    story = Story(Call(3, "object", body), (Start(after=2), Manage("cancel", 3, after=1)))
    ledger = play(_BUSY, story, deploys=_RESTART)
    assert not ledger.find(Kind.ENTERED, token=3)


def test_started_handler_still_acts_on_a_result_that_preceded_its_cancellation() -> None:
    body = Sleep(3), Call(4), Work(5)
    story = Story(Call(3, body=body), (Start(), Manage("cancel", 3, after=5)))
    ledger = play(_BUSY, story, deploys=_RESTART)
    assert [(each.detail, each.at > 5) for each in ledger.find(Kind.ACTED)] == [("send", True)]
    assert [step.token for step in ledger.executions] == [2]


def test_cancelled_rerun_compensates_for_the_run_that_it_has_interrupted() -> None:
    actions = Start(), Rerun(1, interrupt=True, after=3), Manage("cancel", 1, after=1)
    story = Story(Call(1, body=(Compensated(2, (Sleep(60),)),)), actions)
    report = simulate(Scenario((story,), pauses=(PauseService(after=2),)))
    assert not report.violations, report.ledger.format()
    assert [step.token for step in report.ledger.executions] == [2]  # the compensation
