"""Snapshots of whole clusters under random faults, and clusters that are restored from them."""

import asyncio
from collections import Counter
from collections.abc import Sequence

import pytest
from tests.simulation.harness.cluster.cluster_faults import PLAIN, ROUGH
from tests.simulation.harness.cluster.cluster_snapshots import ClusterWithSnapshots
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import Violation
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.core.invariant import InvariantViolation
from perdure.node.snapshots.sets.cluster_barrier import SnapshotBarrier, _Cut
from perdure.node.snapshots.sets.consistent_cut import MessageCounters


def run_seed(seed: int) -> Counter[str]:
    """Runs a cluster and restores another one from its snapshots. Returns all events."""
    happened = Counter[str]()

    async def main(loop: SimLoop) -> None:
        world = ClusterWithSnapshots(loop, seed, ROUGH if seed % 2 else PLAIN)
        try:
            await world.run()
        finally:
            happened.update(world.happened)

    run(seed, main)
    return happened


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=8), 5), ids=str)
def test_snapshot_sets_are_consistent_and_restorable(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            run_seed(seed)


@pytest.mark.long
def test_snapshot_outcomes_occur() -> None:
    happened = Counter[str]()
    for seed in range(6):
        happened += run_seed(seed)
    for what in ("set", "restored", "tables from a snapshot", "kill"):
        assert happened[what] > 0, f"{what} never happened: {happened}"
    assert any(what.startswith("no set") for what in happened), happened


_pause, _freeze = SnapshotBarrier._pause, SnapshotBarrier._freeze


def _skip_pause(self: SnapshotBarrier, cut: _Cut) -> tuple[MessageCounters, ...]:
    """Reports all leaders as paused without pausing any."""
    return ()


async def _freeze_when_it_suits(self: SnapshotBarrier, cut: _Cut) -> tuple[MessageCounters, ...]:
    await asyncio.sleep(0.3 * min(item.processor.partition for item in cut.partitions))
    _pause(self, cut)
    return await _freeze(self, cut)


def _check_nothing(_: Sequence[MessageCounters]) -> None:
    """Accepts any counters of messages."""


@pytest.mark.long
def test_inconsistent_cluster_snapshots_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """If partitions aren't paused at the same time, the set loses or repeats messages."""
    monkeypatch.setattr(SnapshotBarrier, "_pause", _skip_pause)
    monkeypatch.setattr(SnapshotBarrier, "_freeze", _freeze_when_it_suits)
    monkeypatch.setattr("perdure.node.snapshots.sets.cluster_snapshot.check_cut", _check_nothing)
    for seed in range(40, 80):
        try:
            run_seed(seed)
        except (Violation, InvariantViolation):
            return
    pytest.fail("no seed noticed")
