"""Jobs that fail forever don't starve other jobs, whichever queue is the bottleneck."""

import sys
from unittest.mock import patch

import pytest
from tests.simulation.harness.fairness.mutations import MUTATIONS, Mutation
from tests.simulation.harness.fairness.simulation import simulate
from tests.simulation.harness.fairness.turns import Starved
from tests.simulation.harness.seeds import batches, chosen, repeatable

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the sockets have Linux's options"),
]


@pytest.mark.parametrize("seeds", batches(chosen(share=5), 10), ids=str)
def test_every_ready_job_gets_its_turn(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            assert simulate(seed).starts


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.rule)
def test_mutation_is_noticed(mutation: Mutation) -> None:
    assert simulate(mutation.seed).starts
    with patch(f"perdure.{mutation.target}", mutation.replacement), pytest.raises(Starved):
        simulate(mutation.seed)
