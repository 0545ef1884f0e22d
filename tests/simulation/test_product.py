"""The whole product, with generated programs and operator actions, checked against the manual."""

import os
import subprocess
import sys
from collections import Counter
from functools import cache

import pytest
from tests.simulation.harness.product import coverage, families, scenario
from tests.simulation.harness.product.effects import stories, tree
from tests.simulation.harness.product.effects.continuing_checks import (
    CALLEES,
    CONTINUED,
    NOT_CONTINUED,
)
from tests.simulation.harness.product.generator import generate
from tests.simulation.harness.product.scenario import (
    Call,
    Deploy,
    Gate,
    Scenario,
    Start,
    Story,
    Work,
)
from tests.simulation.harness.product.shrinker import shrink
from tests.simulation.harness.product.simulation import simulate
from tests.simulation.harness.seeds import batches, chosen, repeatable
from tools.repository import ROOT

_BATCH_SEEDS = 10
_COVERED_SEEDS = range(360)
_CASES_MIN = 10


@cache
def _check(seed: int) -> Counter[str]:
    """Asserts that a seed violates no invariant, and returns the number of cases of each."""
    with repeatable(seed):
        report = families.simulate(families.generate(seed), seed)
        assert not report.violations
    return report.cases


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(), _BATCH_SEEDS), ids=str)
def test_the_invariants_hold(seeds: range) -> None:
    for seed in seeds:
        _check(seed)


@pytest.mark.long
@pytest.mark.timeout(300)  # by itself, it has to run all the seeds
def test_every_invariant_has_enough_cases() -> None:
    cases = sum(map(_check, _COVERED_SEEDS), Counter[str]())
    rare = {name: cases[name] for name in families.ROTATING_INVARIANTS if cases[name] < _CASES_MIN}
    assert not rare, "the generators rarely reach the preconditions of these invariants"


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_fair_share_of_failures_continue() -> None:
    cases = sum(map(_check, _COVERED_SEEDS), Counter[str]())
    assert cases[CONTINUED] > max(cases[NOT_CONTINUED], 5 * _CASES_MIN)
    assert cases[CALLEES] > 2 * _CASES_MIN


def test_the_repair_phase_retries_a_failure() -> None:
    report = simulate(Scenario((Story(Call(1, body=(Gate(2), Work(3))), (Start(),)),)))
    assert not report.violations
    assert report.cases["retries-repeat-every-failure"] == 1
    assert [record.outcome for record in report.ledger.at_end.values()] == ["failed", "succeeded"]


@pytest.mark.parametrize("seed", range(5))
def test_a_draining_worker_waits_for_an_attempt_in_transit(seed: int) -> None:
    story = Story(Call(1, body=(Work(2, 8),)), (Start(after=0.91),))
    report = simulate(Scenario((story,), (Deploy(after=0.91),)), seed)
    assert not report.violations
    assert len(report.ledger.executions) == 1


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("after", [1.004, 1.006])
def test_a_deploy_between_two_steps_repeats_neither(after: float, seed: int) -> None:
    story = Story(Call(1, body=(Work(2, 1), Work(3, 2))), (Start(copies=2),))
    report = simulate(Scenario((story,), (Deploy(after=after),)), seed)
    assert not report.violations
    assert len(report.ledger.executions) == 4


@pytest.mark.long
@pytest.mark.parametrize("family", ["options", "effects"])
def test_a_run_depends_only_on_its_seed(family: str) -> None:
    seeds = (each for each in range(1000) if families.family_of(each) == family)
    seed = next(each for each in seeds if len(families.generate(each).actions) > 2)
    _check(next(seeds))
    ledger = families.simulate(families.generate(seed), seed).ledger.format()
    command = [sys.executable, "-m", "tests.simulation.harness.product", "--only", str(seed)]
    environment = {**os.environ, "PYTHONHASHSEED": "12345", "PYTHONPATH": str(ROOT / "src")}
    other = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, check=False)
    assert ledger in other.stdout.decode(), other.stderr


def test_a_printed_scenario_can_be_pasted() -> None:
    for seed in range(50):
        assert eval(repr(generate(seed)), dict(vars(scenario))) == generate(seed)
        trees = families.FAMILIES["effects"].generate(seed)
        assert eval(repr(trees), vars(scenario) | vars(tree) | vars(stories)) == trees


def test_shrinking_keeps_only_what_the_failure_needs() -> None:
    def has_gate(candidate: Scenario) -> bool:
        return any(type(each) is Gate for story in candidate.stories for each in story.call.body)

    small = shrink(next(filter(has_gate, map(generate, range(1000)))), has_gate)
    call = small.stories[0].call
    assert small == Scenario((Story(Call(call.token, body=call.body[:1])),))


def test_every_option_and_verb_is_generated_or_listed_with_a_reason() -> None:
    assert coverage.offered() - coverage.generated() == coverage.NOT_GENERATED.keys()
