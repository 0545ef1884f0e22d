"""Partitions are added while the command is interrupted and nodes fail."""

from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from tests.simulation.harness.cluster import cluster_machine
from tests.simulation.harness.cluster.simulated_split import SplittingCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import Violation
from tests.simulation.harness.seeds import batches, chosen, repeatable
from tests.simulation.harness.services.service import Broken

from perdure.node.runtime.interfaces import RuntimeOptions


def run_seed(seed: int) -> Counter[str]:
    """Returns the events of a seed. Raises the first violation."""
    happened = Counter[str]()

    async def main(loop: SimLoop) -> None:
        with TemporaryDirectory() as folder:
            world = SplittingCluster(loop, seed, Path(folder))
            await world.run()
        happened.update(world.happened)

    run(seed, main)
    return happened


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=16), 4), ids=str)
def test_split_finishes_and_keeps_every_call(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            run_seed(seed)


@pytest.mark.long
def test_split_without_a_pause_is_noticed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cluster_machine, "RuntimeOptions", _always_writable)
    with pytest.raises((Violation, Broken)):
        for seed in range(12):
            run_seed(seed)


def _always_writable(**options: Any) -> RuntimeOptions:
    return RuntimeOptions(**options | {"is_read_only": False})
