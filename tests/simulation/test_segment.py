"""The replicated log's state machines under random faults.

``make sim SEEDS=20000`` runs more seeds; ``SEED=17 make sim`` runs one in all shapes.
"""

from collections import Counter

import pytest
from tests.simulation.harness.log.segment_actors import Rules, Shape, Violation
from tests.simulation.harness.log.segment_mutations import MUTATIONS, Mutation
from tests.simulation.harness.log.simulated_segment import SimulatedSegment
from tests.simulation.harness.seeds import batches, chosen

from perdure.core.invariant import InvariantViolation

SEEDS = chosen()
SHAPES = ((3, 2), (5, 3), (3, 3), (2, 2), (1, 1))


def _run_seed(seed: int, rules: Rules | None = None, *, wipes: bool = False) -> Counter[str]:
    happened = Counter[str]()
    for nodes, replication in SHAPES:
        lost = replication - 1 if wipes or seed % 3 == 0 else 0
        world = SimulatedSegment(
            seed, Shape(nodes=nodes, replication=replication, wipes=lost), rules
        )
        try:
            happened += world.run()
        except BaseException as failure:
            failure.add_note(f"{nodes} nodes, {replication} copies; SEED={seed} make sim")
            raise
        happened["acknowledged"] += len(world.acked)
        happened["closed"] += len(world.tails)
        happened["shown"] += len(world.shown)
    return happened


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(SEEDS, 20), ids=str)
def test_log_survives_random_faults(seeds: range) -> None:
    for seed in seeds:
        _run_seed(seed)


def test_seed_is_reproducible() -> None:
    assert _run_seed(SEEDS[0]) == _run_seed(SEEDS[0])
    assert _run_seed(SEEDS[0]) != _run_seed(SEEDS[0] + 1)


@pytest.mark.long
def test_all_faults_occur() -> None:
    happened = Counter[str]()
    for seed in range(1000, 1040):
        happened += _run_seed(seed)
    for what in (
        "acknowledged",
        "closed",
        "shown",
        "crash",
        "wipe",
        "leader died",
        "leader stopped",
        "claimant died",
        "lost claim",
        "ReplicaSealed",
        "ReplicaLost",
        "Stalled",
    ):
        assert happened[what] > 0, f"{what} never happened"


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_mutation_is_noticed(mutation: Mutation, monkeypatch: pytest.MonkeyPatch) -> None:
    for target, replacement in mutation.patches:
        monkeypatch.setattr(target, replacement)
    for seed in range(mutation.first_seed, mutation.first_seed + mutation.seeds):
        try:
            _run_seed(seed, mutation.rules, wipes=mutation.wipes)
        except (Violation, InvariantViolation):
            return
    pytest.fail(f"no seed noticed: {mutation.name}")
