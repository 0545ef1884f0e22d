"""Invocations that continue from their failure, judged by the product simulator's invariants."""

from collections import Counter

import pytest
from tests.simulation.harness.product.effects import stories as s
from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.effects.continuing_checks import (
    CALLEES,
    CONTINUED,
    NOT_CONTINUED,
)
from tests.simulation.harness.product.effects.simulation import simulate
from tests.simulation.harness.product.scenario import Action, Disrupt
from tests.simulation.harness.product.simulation import Report

pytestmark = pytest.mark.slow

BUG = t.Check(20, t.Step(1, "broken"))
TARGETS = ["service", "object", "workflow"]


def play(
    *body: t.Node, during: tuple[Action, ...] = (), seed: int = 0, deadline: float | None = None
) -> Report:
    """Asserts that all invariants hold if the operator continues a handler with this body."""
    story = s.Story(t.Call(1, body, deadline=deadline))
    report = simulate(s.Scenario((story,), continues_first=True, while_continuing=during), seed)
    assert not report.violations, report.ledger.format()
    return report


def list_effects(report: Report) -> list[str]:
    works = (each.work for each in report.ledger.effects.values())
    return [f"{each.action} {each.place}" for each in works if each.action != "check"]


def fail_two_calls_down(target: t.Target) -> t.Nodes:
    inner = t.Call(5, (t.Book(6), BUG, t.Sleep(7, 3), t.Book(8)), target)
    return t.Book(2), t.Call(3, (t.Book(4), inner))


@pytest.mark.parametrize("target", TARGETS)
def test_a_failure_inside_calls_repeats_no_booking(target: t.Target) -> None:
    report = play(*fail_two_calls_down(target))
    assert list_effects(report) == ["book 1.2", "book 1.3.4", "book 1.3.5.6", "book 1.3.5.8"]
    assert (report.cases[CONTINUED], report.cases[CALLEES]) == (1, 2)


@pytest.mark.parametrize("target", TARGETS)
def test_a_caller_learns_that_its_continued_call_was_killed(target: t.Target) -> None:
    report = play(t.Call(2, (BUG,), target), during=(s.Manage("kill", 2, True, after=0.5),))
    assert report.cases["cancellations-reach-continued-runs"]
    assert report.cases["continuing-repeats-the-failure"]


@pytest.mark.parametrize(("seconds", "attempts"), [((2.5, 4, 5.5), 3), ((2.5, 5), 3), ((5,), 2)])
def test_a_failing_handler_waits_only_while_results_arrive(seconds, attempts: int) -> None:
    bookings = (t.Book(3 + index, t.Step(each)) for index, each in enumerate(seconds))
    report = play(t.Gather(2, (BUG, *bookings)))
    assert sum(work.action == "book" for work in report.ledger.work) == attempts


@pytest.mark.parametrize(("deadline", "attempts"), [(8, 2), (4.5, 3), (3, 4)])
def test_a_failing_handler_stops_waiting_before_its_deadline(deadline, attempts: int) -> None:
    bookings = t.Book(3, t.Step(2.5)), t.Book(4, t.Step(4))
    report = play(t.Gather(2, (BUG, *bookings)), deadline=deadline)
    assert sum(work.action == "book" for work in report.ledger.work) == attempts
    assert report.cases[CONTINUED] == 1
    assert report.cases["continuing-keeps-late-steps"] == 4 - attempts


def test_a_continued_refund_call_gets_new_attempts_with_the_same_key() -> None:
    booking = t.Book(3, refund=t.Step(failure="broken"), refunds_by_call=True)
    report = play(t.Saga(2, (booking, BUG)))
    first, second = (work for work in report.ledger.work if work.action == "refund")
    assert (first.key, first.invocation) == (second.key, second.invocation)


def test_only_the_block_of_a_compensated_saga_runs_again() -> None:
    report = play(t.Book(2), t.Saga(3, (t.Book(4), BUG)))
    assert list_effects(report) == ["book 1.2", "book 1.3.4", "refund 1.3.4", "book 1.3.4"]


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize("verb", ["cancel", "kill"])
def test_stopping_a_continued_caller_stops_its_calls(verb, target: t.Target) -> None:
    report = play(*fail_two_calls_down(target), during=(s.Manage(verb, 1, after=2),))
    assert report.cases["stops-reach-continued-calls"] == 2
    assert "book 1.3.5.8" not in list_effects(report)


@pytest.mark.parametrize("after_ms", range(0, 40, 5))
def test_a_crash_during_the_job_repeats_no_booking(after_ms: int) -> None:
    crash = Disrupt(after=after_ms / 1000)
    report = play(*fail_two_calls_down("service"), during=(crash,), seed=after_ms)
    assert list_effects(report) == ["book 1.2", "book 1.3.4", "book 1.3.5.6", "book 1.3.5.8"]


def test_a_step_that_began_before_a_compensated_saga_gets_no_new_key() -> None:
    charge = t.Book(3, t.Step(1, "broken"))
    report = play(t.Group(2, (charge, t.Saga(4, (t.Book(5), t.Sleep(6, 6))))))
    assert (report.cases[CONTINUED], report.cases[NOT_CONTINUED]) == (0, 1)


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize(
    "body", [(t.Raise(3),), (t.Saga(3, (t.Book(4), t.Raise(5))),)], ids=["no step", "saga"]
)
@pytest.mark.parametrize("mode", ["await", "attach"])
def test_a_call_that_continued_from_its_start_is_left_to_its_caller(body, target, mode) -> None:
    report = play(t.Call(2, body, target, mode))
    runs = Counter(run.place for run in report.ledger.runs.values())
    assert runs["1.2"] == runs["1"]


@pytest.mark.parametrize(
    ("mode", "target"), [("send", "service"), ("attach", "service"), ("attach", "workflow")]
)
def test_a_failed_send_continues_too(mode, target: t.Target) -> None:
    send = t.Call(2, (t.Book(3), BUG, t.Book(4)), target, mode)
    report = play(send, t.Check(5, t.Step(2, "broken")))
    assert list_effects(report) == ["book 1.2.3", "book 1.2.4"]
