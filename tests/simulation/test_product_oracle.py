"""The comparison with plain asyncio notices differences, and synchronous handlers take part."""

import sys
import threading
from contextlib import AbstractContextManager
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.simulation.harness.product.backend import BackendFactory
from tests.simulation.harness.product.cluster import Cluster
from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.oracle.plain import Prediction
from tests.simulation.harness.product.oracle.simulation import AGREES, simulate
from tests.simulation.harness.product.oracle.stories import Scenario, Story
from tests.simulation.harness.product.single_node import SingleNode

from perdure import Retry
from perdure.sdk.runtime import waiting
from perdure.sdk.runtime.remaining_tasks import RemainingTasks
from perdure.sdk.runtime.sagas.saga_scopes import SagaScopes
from perdure.sdk.runtime.threads import HandlerThread

HOTEL = t.Saga(3, (t.Book(4, t.Step(1, "flaky", backoff=2), refund=t.Step(2)), t.Sleep(5, 20)))
FLIGHT = t.Call(6, (t.Check(7, t.Step(6, "declined")),))
TRIP = Scenario((Story(t.Call(1, (t.Gather(2, (HOTEL, FLIGHT)),))),), suspends_early=True)

BACKENDS = [
    SingleNode,
    *[pytest.param(Cluster, marks=pytest.mark.slow)] * (sys.platform == "linux"),
]
MUTATIONS = {
    "a retry comes too early": patch.object(Retry, "delay", return_value=1),
    "a result doesn't end a suspension": patch.object(waiting, "_add", return_value=True),
    "a saga isn't a scope": patch.object(SagaScopes, "applies", return_value=False),
}


def scenario_of(*body: t.Node, has_sync_handlers: bool = False) -> Scenario:
    return Scenario((Story(t.Call(1, body)),), has_sync_handlers=has_sync_handlers)


def assert_agreement(scenario: Scenario) -> None:
    report = simulate(scenario)
    assert (report.violations, report.cases) == ({}, {AGREES: 1}), report.ledger.format()


def test_the_oracle_predicts_effects_and_their_times() -> None:
    effects = Prediction(TRIP.stories[0]).world.effects.values()
    timeline = [(round(each.at, 2), each.work.action) for each in effects]
    assert timeline == [(4, "book"), (8, "refund")]
    assert_agreement(TRIP)


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS.values(), ids=MUTATIONS)
def test_a_difference_is_noticed(mutation: AbstractContextManager[object]) -> None:
    with mutation:
        assert [*simulate(TRIP).violations] == [AGREES]


@pytest.mark.parametrize("is_caught", [False, True])
def test_the_oracle_knows_which_tasks_outlast_a_handler(is_caught: bool) -> None:
    shielded = t.Shield(4, (t.Write(5, t.Step(2)), t.Write(6, t.Step(2))))
    plain = t.Sequence(7, (t.Write(8, t.Step(3)), t.Write(9, t.Step(2))))
    gather = t.Gather(3, (shielded, plain, t.Check(10, t.Step(1, "declined"))))
    scenario = scenario_of(t.Try(2, (gather,)) if is_caught else gather)
    assert len(Prediction(scenario.stories[0]).world.effects) == (4 if is_caught else 3)
    assert_agreement(scenario)
    with patch.object(RemainingTasks, "are_working", False):
        assert [*simulate(scenario).violations] == [AGREES]


def test_a_race_that_latency_decides_is_not_counted() -> None:
    report = simulate(scenario_of(t.Timeout(2, (t.Call(3, (t.Sleep(4, 0.999),)),), seconds=1)))
    assert not report.violations
    assert not report.cases


@pytest.mark.parametrize("backend", BACKENDS)
def test_synchronous_handlers_depend_only_on_the_seed(backend: BackendFactory) -> None:
    scenario, threads = replace(TRIP, has_sync_handlers=True), set(threading.enumerate())
    with patch.object(HandlerThread, "wait", autospec=True, side_effect=HandlerThread.wait) as wait:
        first, second = (simulate(scenario, 1, backend) for _ in range(2))
    assert wait.called
    assert (first.violations, first.cases) == ({}, {AGREES: 1})
    assert first.ledger.format() == second.ledger.format()
    assert set(threading.enumerate()) <= threads


def test_a_synchronous_handler_starts_its_timeout_while_a_step_is_stopping() -> None:
    interrupted = t.Timeout(2, (t.Book(3, t.Step(5, stop_seconds=3)),), seconds=1)
    timed = t.Timeout(4, (t.Sleep(5, 20),), seconds=6)
    assert_agreement(scenario_of(interrupted, timed, has_sync_handlers=True))


def test_the_arguments_of_the_next_run_are_fixed_before_a_saga_has_compensated() -> None:
    failing = t.Saga(3, (t.Book(4, refund=t.Step(6)), t.Raise(5)))
    late = t.Shield(6, (t.Book(7, t.Step(3)),))
    assert_agreement(scenario_of(t.Wait(2, (late, failing, t.Sleep(8, 1))), t.Continue(9)))


@pytest.mark.parametrize("failure", [t.Raise(3), t.Group(3, (t.Raise(4),))], ids=["error", "group"])
@pytest.mark.parametrize(
    ("seconds", "failed_at"), [((1.5, 3), 3), ((1.5, 6), 3.5), ((1.5, 3, 4.5, 6), 6)]
)
def test_a_failure_waits_for_running_steps(failure: t.Node, seconds, failed_at: float) -> None:
    bookings = (t.Book(10 + index, t.Step(each)) for index, each in enumerate(seconds))
    scenario = scenario_of(t.Gather(2, (*bookings, t.Sequence(5, (t.Sleep(6, 0.5), failure)))))
    assert round(Prediction(scenario.stories[0]).outcomes["1"][0], 2) == failed_at
    assert_agreement(scenario)


@pytest.mark.parametrize(("deadline", "failed_at"), [(2, 1.7), (3.7, 2.7), (5, 3.7)])
def test_a_failure_stops_waiting_before_the_deadline(deadline: float, failed_at: float) -> None:
    checks = t.Check(3, t.Step(1.7, "declined")), t.Check(4, t.Step(6.1))
    story = Story(t.Call(1, (t.FanOut(2, checks),), deadline=deadline))
    assert round(Prediction(story).outcomes["1"][0], 2) == failed_at
    assert_agreement(Scenario((story,)))


def test_an_abandoned_task_is_not_blamed_for_a_missing_await() -> None:
    waiting = t.FanOut(4, (t.Check(5), t.Check(6)), "in_turn")
    assert_agreement(scenario_of(t.Try(2, (t.Gather(3, (waiting, t.Raise(7))),))))


@pytest.mark.slow
@pytest.mark.parametrize("is_sync", [False, True])
def test_a_cancelled_handler_cancels_the_calls_that_it_leaves_behind(is_sync: bool) -> None:
    def fan_out(token: int, seconds: float) -> t.FanOut:
        call = t.Call(token + 1, (t.Book(token + 2, t.Step(6)),))
        return t.FanOut(token, (call,), "first", seconds)

    body = t.Shield(3, (fan_out(10, 1),)), fan_out(20, 9)
    story = Story(t.Call(1, (t.OnCancel(2, body, (fan_out(30, 1),)),)), cancel=3)
    booked = [each.work.place for each in Prediction(story).world.effects.values()]
    assert booked == ["1.2.3.10.11.12", "1.2.30.31.32"]
    assert_agreement(Scenario((story,), has_sync_handlers=is_sync))
