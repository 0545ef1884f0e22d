"""An invocation's row records the worker that runs its steps, and a kill passes that on."""

import pytest
from tests.engine.command_versions import STEP_OWNERS
from tests.engine.engine_harness import EngineHarness, harness_at
from tests.engine.entries import SERVICE, exclusive, run, run_result, shared, sleep

from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import AbortAttempt, Stale, StartAttempt
from perdure.engine.commands.commands import Kill, Resume
from perdure.engine.commands.effects import ReportSteps
from perdure.engine.tables.invocations import RunningSteps, Target, Worker, object_of

STEPS = RunningSteps(Worker("w1", "dp_1", "host", 42), b"report")


@pytest.fixture
def harness() -> EngineHarness:
    return harness_at(STEP_OWNERS)


def start_step(harness: EngineHarness, target: Target = SERVICE) -> InvocationId:
    id = harness.invoke(target)
    harness.effects(id, run(1), ReportSteps(STEPS))
    return id


def test_report_stays_in_the_row_until_the_next_one(harness: EngineHarness) -> None:
    id = start_step(harness)
    harness.effects(id, run(2), run_result(2, b""))
    harness.signal_by_name(id, "ping")
    assert harness.started(id).progress.steps == STEPS
    harness.check()
    journal = harness.journal(id)
    harness.effects(id, ReportSteps(None))
    assert harness.started(id).progress.steps is None
    assert harness.journal(id) == journal


def test_report_of_an_earlier_session_is_ignored(harness: EngineHarness) -> None:
    id = start_step(harness)
    outcome = harness.effects(id, ReportSteps(None), session=harness.session(id) - 1)
    assert isinstance(outcome, Stale)
    assert harness.started(id).progress.steps == STEPS


def test_suspension_clears_the_report(harness: EngineHarness) -> None:
    id = start_step(harness)
    harness.effects(id, run_result(1, b""), sleep(2, harness.now_ms + 1000))
    harness.suspend(id, 2)
    assert (harness.status(id), harness.started(id).progress.steps) == ("suspended", None)


def test_report_survives_a_pause(harness: EngineHarness) -> None:
    id = start_step(harness)
    harness.pause(id)
    assert (harness.status(id), harness.started(id).progress.steps) == ("paused", STEPS)
    harness.operate(Resume, id)
    assert (harness.status(id), harness.started(id).progress.steps) == ("invoked", STEPS)


@pytest.mark.parametrize("version", [STEP_OWNERS - 1, STEP_OWNERS])
def test_kill_names_the_lock_before_its_next_holder_starts(version: int) -> None:
    """The engine releases the lock at once. The invoker holds back the next attempt."""
    harness, steps = harness_at(version), STEPS if version >= STEP_OWNERS else None
    killed, follower = harness.invoke(exclusive("k")), harness.invoke(exclusive("k"))
    harness.effects(killed, run(1), *([ReportSteps(steps)] if steps else []))
    lock = object_of(harness.started(killed).spec)
    harness.take_actions()
    harness.operate(Kill, killed)
    actions = [
        each for each in harness.take_actions() if type(each) in (AbortAttempt, StartAttempt)
    ]
    assert actions == [
        AbortAttempt(killed, steps, lock),
        StartAttempt(follower, harness.session(follower)),
    ]
    assert harness.status(killed) == "completed"
    harness.check()


@pytest.mark.parametrize("target", [SERVICE, shared("k")], ids=["service", "shared"])
def test_kill_without_a_lock_names_only_the_steps(harness: EngineHarness, target: Target) -> None:
    id = start_step(harness, target)
    harness.operate(Kill, id)
    assert AbortAttempt(id, STEPS, b"") in harness.take_actions()


def test_kill_of_a_paused_invocation_names_its_steps(harness: EngineHarness) -> None:
    id = start_step(harness)
    harness.pause(id)
    harness.operate(Kill, id)
    assert AbortAttempt(id, STEPS, b"") in harness.take_actions()
