"""Clusters with changing nodes and replicas, under random faults."""

from collections import Counter
from collections.abc import AsyncIterator

import pytest
from tests.simulation.harness.cluster.cluster_growth import GrowingCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.cluster.control.partition_leadership import Replica
from perdure.core.executor import Executor
from perdure.core.invariant import InvariantViolation
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.runtime.cluster_runtime import ClusterRuntime
from perdure.node.runtime.partition_replica import PartitionReplica
from perdure.node.upkeep import table_transfer
from perdure.node.upkeep.table_transfer import Row
from perdure.storage.batches import PackedBatch


def run_seed(seed: int) -> Counter[str]:
    """Returns the events of a seed. Raises the first violation."""
    happened = Counter[str]()

    async def main(loop: SimLoop) -> None:
        world = GrowingCluster(loop, seed)
        try:
            await world.run()
        finally:
            happened.update(world.happened)
            happened["copy"] += world.monitor.copies

    run(seed, main)
    return happened


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=8), 5), ids=str)
def test_changing_cluster_survives_random_faults(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            run_seed(seed)


@pytest.mark.long
def test_all_changes_occur() -> None:
    happened = Counter[str]()
    for seed in range(14, 20):
        happened += run_seed(seed)
    for what in ("joined", "drain", "undrain", "named", "copy", "dropped while bootstrapping"):
        assert happened[what] > 0, f"{what} never happened: {happened}"


async def _write_meta_first(
    store: PartitionStore,
    storage: Executor,
    chunks: AsyncIterator[list[Row]],
    lsn_min: int,
    check: table_transfer.Check,
) -> None:
    is_first = True
    async for rows in chunks:
        if is_first:
            is_first = False
            meta = table_transfer._check_meta(store, rows.pop(0), lsn_min, check)
            store.reset()
            everything = [(table_transfer._FIRST, table_transfer._BEYOND)]
            await table_transfer._commit(store.kv_store, storage, everything, [meta])
            store.reload()
        rows = list(PackedBatch.verify(rows).rows()) if rows else []
        await table_transfer._commit(store.kv_store, storage, [], rows)


def _open_anew(self: ClusterRuntime, partition: int) -> Replica:
    self._replicas[partition] = PartitionReplica(self.partitions[partition], self._replica_ports)
    return self._replicas[partition]


@pytest.mark.long
def test_leftover_tables_of_aborted_copy_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_transfer, "replace_tables", _write_meta_first)
    monkeypatch.setattr(ClusterRuntime, "_open_replica", _open_anew)
    for seed in range(12, 40):
        try:
            run_seed(seed)
        except (Exception, BaseExceptionGroup, InvariantViolation, SystemExit):
            return
    raise AssertionError("no seed noticed")
