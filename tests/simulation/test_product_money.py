"""A shop moves money for days, through outages, power cuts and late answers."""

import pytest
from tests.simulation.harness.product.cluster import Cluster
from tests.simulation.harness.product.money.generator import generate
from tests.simulation.harness.product.money.simulation import simulate
from tests.simulation.harness.seeds import batches, chosen, one_by_one, repeatable

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seeds", batches(chosen(share=4), 5), ids=str)
def test_the_invariants_hold(seeds):
    for seed in seeds:
        with repeatable(seed):
            report = simulate(generate(seed), seed)
            assert not report.violations, report.ledger.format()


@pytest.mark.long
@pytest.mark.parametrize("seed", one_by_one(chosen(share=20)))
def test_the_invariants_hold_on_a_cluster(seed):
    with repeatable(seed):
        report = simulate(generate(seed), seed, Cluster)
        assert not report.violations, report.ledger.format()
