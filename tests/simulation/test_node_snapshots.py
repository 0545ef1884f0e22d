"""Snapshots of a node that loses its power are complete and consistent."""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence

import pytest
from tests.simulation.harness.node.node_snapshots import NodeWithSnapshots
from tests.simulation.harness.node.simulated_node import Violation
from tests.simulation.harness.seeds import batches, chosen, repeatable

SEEDS = chosen(share=2)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(SEEDS, 10), ids=str)
def test_snapshot_sets_are_complete_and_consistent(
    seeds: range, caplog: pytest.LogCaptureFixture
) -> None:
    for seed in seeds:
        with repeatable(seed):
            NodeWithSnapshots(seed).run(lives=3)
        assert "snapshots.broken" not in caplog.text, f"SEED={seed} make sim"


@pytest.mark.slow
def test_seed_is_reproducible() -> None:
    assert NodeWithSnapshots(3).run(lives=2) == NodeWithSnapshots(3).run(lives=2)


@pytest.mark.long
def test_snapshots_succeed_and_fail() -> None:
    happened = Counter[str]()
    sets = 0
    for seed in range(2000, 2040):
        world = NodeWithSnapshots(seed)
        world.run(lives=3)
        happened += world.happened
        sets += len(world.sets)
    assert sets > 50
    for what in ("set taken", "set failed", "power", "kill"):
        assert happened[what] > 0, f"{what} never happened"


Starts = Sequence[Callable[[Callable[[], None]], None]]


async def _one_after_the_other(starts: Starts) -> None:
    for start in starts:
        done = asyncio.Event()
        start(done.set)
        await done.wait()
        await asyncio.sleep(0.005)


@pytest.mark.long
def test_inconsistent_snapshots_are_noticed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If partitions aren't paused at the same time, the set loses or repeats messages."""
    monkeypatch.setattr(
        "perdure.node.snapshots.sets.consistent_cut.all_called", _one_after_the_other
    )
    for seed in range(100):
        try:
            NodeWithSnapshots(seed).run(lives=3)
        except Violation:
            return
    pytest.fail("no seed noticed")
