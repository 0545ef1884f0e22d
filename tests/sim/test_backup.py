"""A node with continuous backup survives lost disks, a faulty object store and its operator."""

import pytest
from tests.simulator.backup.mutations import MUTATIONS, Mutation
from tests.simulator.backup.simulation import run_seed
from tests.simulator.node.simulated_node import Violation
from tests.simulator.seeds import batches, chosen, repeatable

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seeds", batches(chosen(share=32), 10), ids=str)
def test_restores_recover_what_was_promised(seeds: range, caplog: pytest.LogCaptureFixture) -> None:
    for seed in seeds:
        with repeatable(seed):
            assert run_seed(seed).happened["restores" if seed % 2 else "starts"]
            assert "snapshots.broken" not in caplog.text


def test_a_seed_always_gives_the_same_history() -> None:
    assert run_seed(3).history == run_seed(3).history
    assert run_seed(4).destination.bucket.objects == run_seed(4).destination.bucket.objects


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.rule)
def test_mutation_is_noticed(mutation: Mutation) -> None:
    for seed in range(mutation.first_seed, mutation.first_seed + 200, 2):
        try:
            with mutation.patch:
                run_seed(seed)
        except Violation as violation:
            if str(violation).startswith(mutation.invariant):
                return
    pytest.fail("no seed noticed")
