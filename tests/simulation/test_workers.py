"""Long steps on workers that are killed, frozen, drained and cut off, while nodes fail."""

import sys
from unittest.mock import patch

import pytest
from tests.simulation.harness.node.simulated_node import Violation
from tests.simulation.harness.seeds import batches, chosen, repeatable
from tests.simulation.harness.workers.simulated_workers import simulate
from tests.simulation.harness.workers.worker_mutations import MUTATIONS, Mutation

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the sockets have Linux's options"),
]


@pytest.mark.parametrize("seeds", batches(chosen(share=40), 10), ids=str)
def test_steps_neither_overlap_nor_exceed_capacity(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            assert simulate(seed).executions


def test_a_seed_always_gives_the_same_history() -> None:
    assert simulate(4).lines == simulate(4).lines


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.rule)
def test_mutation_is_noticed(mutation: Mutation) -> None:
    with patch.object(mutation.owner, mutation.name, mutation.replacement):
        for seed in range(mutation.first_seed, 600, 2):  # even seeds have one node, and are faster
            try:
                simulate(seed)
            except mutation.violation:
                return
            except Violation:
                continue  # most mutations break more than one invariant
    pytest.fail("no seed noticed")
