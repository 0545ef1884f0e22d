"""A node with continuous backup survives lost disks, a faulty object store and its operator."""

import asyncio
from pathlib import Path

import pytest
from tests.simulation.harness.backup.mutations import MUTATIONS, Mutation
from tests.simulation.harness.backup.node_process import NodeProcess
from tests.simulation.harness.backup.simulation import BackupSimulation, run_seed
from tests.simulation.harness.node.simulated_node import Violation
from tests.simulation.harness.seeds import batches, chosen, repeatable

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seeds", batches(chosen(share=32), 10), ids=str)
def test_restores_recover_what_was_promised(seeds: range, caplog: pytest.LogCaptureFixture) -> None:
    for seed in seeds:
        with repeatable(seed):
            assert run_seed(seed).happened["restores" if seed % 2 else "starts"]
            assert "snapshots.broken" not in caplog.text


@pytest.mark.long
def test_a_seed_always_gives_the_same_history() -> None:
    assert run_seed(3).history == run_seed(3).history
    assert run_seed(4).destination.bucket.objects == run_seed(4).destination.bucket.objects


def test_clean_stop_saves_a_register_that_is_still_being_written(tmp_path: Path) -> None:
    world = BackupSimulation(1, tmp_path)

    async def main(process: NodeProcess) -> None:
        await process.start(world._config, world.bank.app)
        await asyncio.sleep(5)
        metadata = process.components.runtime._ports.metadata
        metadata._threads.hang()
        process.loop.call_later(5, metadata._threads.resume)
        await asyncio.gather(metadata.cas("example", None, b"value"), process.stop())
        assert process.backup.statistics().lag_ms == 0

    with world._simulated():
        process = NodeProcess(world.dice, world.destination, world.history, world.time)
        process.run(main(process))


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
