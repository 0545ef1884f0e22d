"""Nodes and the number of copies change while commands are interrupted and other nodes fail."""

from collections import Counter

import pytest
from tests.simulation.harness.cluster.simulated_copies import CopyingCluster
from tests.simulation.harness.cluster.simulated_node_changes import ChangingCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import Violation
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.cluster.log.segment_copy import SegmentCopy


def run_seed(seed: int, kind: type[ChangingCluster] = ChangingCluster) -> Counter[str]:
    """Returns the events of a seed. Raises the first violation."""
    happened = Counter[str]()

    async def main(loop: SimLoop) -> None:
        world = kind(loop, seed)
        await world.run()
        happened.update(world.happened)

    run(seed, main)
    return happened


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=16), 4), ids=str)
def test_changes_finish_and_keep_every_record(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            run_seed(seed)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=64), 4), ids=str)
def test_five_nodes_with_three_copies_survive_two_failures(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            run_seed(seed, CopyingCluster)


@pytest.mark.long
def test_all_cases_occur() -> None:
    missing = {"removed running", "removed dead", "interrupted", "asked the minority"}
    for seed in range(10, 50):
        missing -= {*run_seed(seed).elements()}
        if not missing:
            break
    assert not missing


@pytest.mark.long
def test_segments_that_move_without_their_records_are_noticed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def skip(*_: object) -> None:
        pass

    monkeypatch.setattr(SegmentCopy, "_copy", skip)
    with pytest.raises(Violation):
        for seed in range(2, 12):
            run_seed(seed)
