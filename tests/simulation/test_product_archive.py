"""Failures that are archived, reused, continued and erased over several days."""

from collections import Counter
from functools import cache

import pytest
from tests.simulation.harness.product.archive.generator import SETTINGS, generate
from tests.simulation.harness.product.archive.simulation import INVARIANT_NAMES, simulate
from tests.simulation.harness.product.archive.stories import (
    Call,
    Retry,
    ReuseChild,
    Scenario,
    Story,
    Visit,
)
from tests.simulation.harness.product.cluster import Cluster
from tests.simulation.harness.seeds import batches, chosen, one_by_one, repeatable

pytestmark = pytest.mark.slow

_COVERED_SEEDS = range(80)
_CASES_MIN = 10


@cache
def _check(seed: int) -> Counter[str]:
    with repeatable(seed):
        report = simulate(generate(seed), seed)
        assert not report.violations, report.ledger.format()
    return report.cases


@pytest.mark.parametrize("seeds", batches(chosen(share=2), 10), ids=str)
def test_the_invariants_hold(seeds: range) -> None:
    for seed in seeds:
        _check(seed)


@pytest.mark.parametrize("seed", one_by_one(chosen(share=20)))
def test_the_invariants_hold_on_a_cluster(seed: int) -> None:
    with repeatable(seed):
        report = simulate(generate(seed), seed, Cluster)
        assert not report.violations, report.ledger.format()


@pytest.mark.long
@pytest.mark.timeout(300)  # by itself, it has to run all the seeds
def test_every_invariant_and_setting_has_cases() -> None:
    cases = sum(map(_check, _COVERED_SEEDS), Counter[str]())
    assert not {name: cases[name] for name in INVARIANT_NAMES if cases[name] < _CASES_MIN}
    assert {generate(seed).setting for seed in _COVERED_SEEDS} == SETTINGS.keys()


def test_a_failure_that_has_left_the_archive_does_not_repeat_its_child_workflow() -> None:
    story = Story("parent", (Call(), Retry(fails_again=True), Retry(from_failure=False)))
    report = simulate(Scenario((story,), (Visit(), Visit(), Visit(ticks=2))))
    assert not report.violations
    assert "['unverified']" in report.ledger.format()


def test_caller_is_not_retried_once_a_newer_workflow_has_replaced_its_child():
    story = Story("delegate", (Call(), ReuseChild(), Retry(from_failure=False)))
    scenario = Scenario((story,), (Visit(), Visit(), Visit(ticks=2)))
    assert not simulate(scenario).violations
