"""Concurrent uploads of snapshots: ``latest.json`` is correct whatever happens."""

from collections import Counter

import pytest
from tests.simulation.harness.environment.loop import run
from tests.simulation.harness.node.simulated_snapshots import SimulatedSnapshots, Violation
from tests.simulation.harness.seeds import batches, chosen

from perdure.core.errors import PerdureError
from perdure.core.invariant import InvariantViolation


@pytest.mark.parametrize("seeds", batches(chosen(), 40), ids=lambda seeds: f"from {seeds.start}")
def test_latest_is_always_valid(seeds: range) -> None:
    for seed in seeds:
        try:
            run(seed, SimulatedSnapshots(seed).run)
        except BaseException as error:
            raise AssertionError(f"SEED={seed} make sim") from error


def test_seed_is_reproducible() -> None:
    first, second = SimulatedSnapshots(7), SimulatedSnapshots(7)
    run(7, first.run)
    run(7, second.run)
    assert first.happened == second.happened
    assert first.bucket.objects == second.bucket.objects


@pytest.mark.long
def test_all_outcomes_occur() -> None:
    happened = Counter[str]()
    for seed in range(60):
        world = SimulatedSnapshots(seed)
        run(seed, world.run)
        happened += world.happened
    outcomes = {"Published", "Superseded", "outdated", "shared", "failed", "died", "collected"}
    assert outcomes <= set(happened), happened


@pytest.mark.long
def test_store_without_conditional_writes_is_noticed() -> None:
    """Without conditions, the same races break the invariants."""
    broken = 0
    for seed in range(60):
        try:
            run(seed, SimulatedSnapshots(seed, ignores_conditions=True).run)
        except (Violation, PerdureError, InvariantViolation):
            broken += 1
    assert broken >= 3
