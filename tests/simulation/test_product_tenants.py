"""Tenants that use the same keys, during faults, deploys and upgrades."""

from collections import Counter

import pytest
from tests.simulation.harness.product.cluster import Cluster
from tests.simulation.harness.product.tenants.simulation import INVARIANT_NAMES, simulate
from tests.simulation.harness.product.tenants.stories import generate
from tests.simulation.harness.seeds import batches, chosen, one_by_one, repeatable

pytestmark = pytest.mark.slow

_COVERED_SEEDS = range(20)
_CASES_MIN = 10


@pytest.mark.parametrize("seeds", batches(chosen(share=2), 10), ids=str)
def test_the_invariants_hold(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            report = simulate(generate(seed), seed)
            assert not report.violations, report.ledger.format()


@pytest.mark.parametrize("seed", one_by_one(chosen(share=20)))
def test_the_invariants_hold_on_a_cluster(seed: int) -> None:
    with repeatable(seed):
        report = simulate(generate(seed), seed, Cluster)
        assert not report.violations, report.ledger.format()


@pytest.mark.long
def test_every_invariant_has_cases() -> None:
    cases = sum((simulate(generate(seed), seed).cases for seed in _COVERED_SEEDS), Counter[str]())
    assert not {name: cases[name] for name in INVARIANT_NAMES if cases[name] < _CASES_MIN}
