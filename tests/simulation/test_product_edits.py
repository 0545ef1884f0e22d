"""Random releases while invocations wait, and the shrunk scenarios that have found bugs."""

from collections import Counter
from functools import cache

import pytest
from tests.simulation.harness.product.edits.generator import generate
from tests.simulation.harness.product.edits.orders import INVARIANT_NAMES, REMEDIED, WAITS
from tests.simulation.harness.product.edits.simulation import simulate
from tests.simulation.harness.product.edits.statements import (
    Charge,
    GuardStyle,
    Note,
    Receive,
    Sleep,
)
from tests.simulation.harness.product.edits.stories import (
    CleanUp,
    Insert,
    Move,
    Release,
    Remove,
    Rename,
    RollBack,
    Scenario,
    Setup,
    Story,
)
from tests.simulation.harness.product.simulation import Report
from tests.simulation.harness.seeds import batches, chosen, repeatable

pytestmark = pytest.mark.slow

_COVERED_SEEDS = range(80)


def _play(scenario: Scenario, seed: int = 0) -> Report:
    report = simulate(scenario, seed)
    assert not report.violations, report.ledger.format()
    return report


@cache
def _check(seed: int) -> Counter[str]:
    with repeatable(seed):
        return _play(generate(seed), seed).cases


@pytest.mark.parametrize("seeds", batches(chosen(share=2), 20), ids=str)
def test_the_invariants_hold(seeds: range) -> None:
    for seed in seeds:
        _check(seed)


def test_every_invariant_has_cases() -> None:
    assert sum(map(_check, _COVERED_SEEDS), Counter[str]()).keys() == set(INVARIANT_NAMES)


def test_a_wait_that_moves_before_a_recorded_step_does_not_repeat_it() -> None:
    body = (Charge(1), Receive(2), Receive(3, "packed"))
    release = Release((Move(2),), caution="if needed", after=1)
    report = _play(Scenario(body, (Story(signals=("paid",)),), (release,)))
    assert report.cases[REMEDIED], "the check must reject the edit"


@pytest.mark.parametrize("effect", [Charge(1), Note(1)], ids=repr)
def test_a_signal_does_not_change_the_choice_of_definition(effect: Charge | Note) -> None:
    release = Release((Move(2), Insert(Charge(3), index=2)))
    report = _play(Scenario((effect, Receive(2)), actions=(release,), setup=Setup("object")))
    assert [*report.ledger.effects] == ["0:1"]


def test_the_check_sees_the_wait_of_an_invocation_that_is_not_yet_suspended() -> None:
    release = Release((Rename(1, "packed"),), caution="if needed")
    _play(Scenario((Receive(1),), actions=(release,), setup=Setup(suspends_late=True)))


@pytest.mark.parametrize("guard", [None, "inline"])
def test_a_paused_invocation_keeps_its_wait(guard: GuardStyle | None) -> None:
    release = Release((Remove(2),), guard, "if needed", interruption="pause")
    body = (Charge(1), Receive(2), Charge(3))
    assert _play(Scenario(body, actions=(release,), setup=Setup(suspends_late=True))).cases[WAITS]


def test_an_invocation_without_commands_does_not_go_back_to_older_code() -> None:
    releases = (
        Release((Insert(Charge(2), index=1),)),
        Release((Insert(Charge(3)),), caution="if needed", after=1),
    )
    _play(Scenario((Receive(1),), (Story(at=1),), releases))


def test_an_unread_signal_does_not_send_an_invocation_back_to_older_code() -> None:
    body = (Receive(1), Charge(2), Receive(3, "approved"), Receive(4))
    releases = (Release((Remove(3),), after=1), Release((Move(2),), after=1))
    _play(Scenario(body, (Story(signals=("approved", "paid")),), releases))


def test_a_signal_after_the_deploy_does_not_change_the_choice_of_definition() -> None:
    actions = (
        Release((Insert(Charge(5), index=4), Remove(3)), caution="racing"),
        CleanUp(after=2),
        RollBack(caution="if needed", after=1),
    )
    _play(Scenario((Charge(1), Sleep(2), Receive(3), Charge(4)), (Story(at=4),), actions))


@pytest.mark.parametrize("style", ["inline", "helper"])
@pytest.mark.parametrize("wait", [Receive(1), Sleep(1)], ids=repr)
def test_moving_a_wait_past_a_guard_skips_nothing(wait: Receive | Sleep, style: GuardStyle) -> None:
    releases = (
        Release((Insert(Charge(2), index=1),), style),
        Release((Move(1, index=1),), caution="if needed", after=1),
    )
    _play(Scenario((wait,), (Story(at=1),), releases))


def test_an_invocation_that_began_after_a_rollback_gets_no_warning_about_older_code() -> None:
    actions = (
        Release((Move(1),), "helper", after=1),
        RollBack(caution="if needed", after=1),
        RollBack(after=1),
    )
    _play(Scenario((Receive(1),), (Story(at=3),), actions))


def test_a_suspension_shows_that_an_invocation_began_on_the_restored_version() -> None:
    actions = (
        Release((Insert(Receive(7)),), "variable", after=1),
        RollBack(caution="if needed", after=1),
        CleanUp(after=1),
        Release((Rename(3, "reserve"),), after=1),
        RollBack(releases=2),
    )
    _play(Scenario((Receive(2), Charge(3)), (Story(at=4),), actions))
