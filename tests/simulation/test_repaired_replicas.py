"""A replica whose tables have been repaired can lead its partition.

Equal digests don't prove that, so each test makes the replica run a call.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import product

import pytest
from tests.simulation.harness.cluster.cluster_faults import DAMAGE
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.cluster_monitor import watching
from tests.simulation.harness.cluster.cluster_seed import run_seed, setting_of
from tests.simulation.harness.cluster.progress_probes import Probes
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.table_digests import live_replicas
from perdure.core.errors import MembershipRefused, StoreUnreadable
from perdure.engine.tables.keys import object_group, state_suffix
from perdure.engine.tables.objects import StateEntry
from perdure.node.upkeep.requested_comparison import compare_now

PARTITION = 1
_CALL_SECONDS = 60.0


async def _leave_intact(cluster: SimulatedCluster, life: ClusterLife) -> None:
    """Repairs nothing, for comparison."""


async def _damage(cluster: SimulatedCluster, life: ClusterLife) -> None:
    life.damage_tables(PARTITION)
    await cluster.until(lambda: not life.is_repairing(PARTITION), "the tables are emptied")


async def _damage_while_catching_up(cluster: SimulatedCluster, life: ClusterLife) -> None:
    """Lets more records arrive between the halt and the repair."""
    processor = life.host.partitions[PARTITION].processor
    life.context.copy().run(processor.halt_for_repair, StoreUnreadable("simulated damage"))
    await _call(cluster, next(each for each in cluster.lives() if each is not life))
    await _damage(cluster, life)


async def _diverge(cluster: SimulatedCluster, life: ClusterLife) -> None:
    host = life.host
    state = host.partitions[PARTITION].processor.store.state
    state.put(object_group("Counter", "x"), state_suffix(b"n"), StateEntry(b"n", b"1"))
    await cluster.until(lambda: host.plane.common_apply_version() > 1, "all have reported")
    await compare_now(host.plane, host.gateway, PARTITION)
    await cluster.until(lambda: host.table_comparer.replaced_count == 1, "the tables are replaced")


async def _lose(cluster: SimulatedCluster, life: ClusterLife) -> None:
    """Restarts the node without the tables, as if it had set them aside at startup."""
    await life.machine.end("kill")
    life.machine.tables[PARTITION].committed = {}
    cluster.monitor.on_forgotten(life, PARTITION)
    await life.machine.start()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("repair", "role"),
    [
        *product(
            [_leave_intact, _damage, _diverge, _lose], ["follower", "former leader", "leader"]
        ),
        (_damage_while_catching_up, "follower"),
    ],
)
def test_repaired_replica_runs_calls_and_timers_as_leader(repair, role: str) -> None:
    async def main(loop: SimLoop) -> None:
        cluster = SimulatedCluster(loop, 4)
        cluster.is_flaky = False
        with watching(cluster.monitor):
            await play(cluster)

    async def play(cluster: SimulatedCluster) -> None:
        await cluster.start()
        await cluster.until(lambda: _is_settled(cluster), "all nodes have the tables")
        leader, follower, _ = sorted(cluster.lives(), key=_is_leading, reverse=True)
        await _call(cluster, leader)
        if role == "former leader":
            await _lead(cluster, follower)
        victim = follower if role == "follower" else leader
        if role == "follower":
            assert victim.host.partitions[PARTITION].leader._log is None, "it has never led"

        await repair(cluster, victim)
        await cluster.until(lambda: _is_settled(cluster), "all nodes have the tables again")
        repaired = victim.machine.life
        await _lead(cluster, repaired)
        await _call(cluster, repaired)
        assert _is_leading(repaired)
        await cluster._check_tables()
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=8), 10), ids=str)
def test_cluster_survives_damaged_tables_among_other_faults(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            run_seed(replace(setting_of(seed), kinds=DAMAGE))


def _is_leading(life: ClusterLife) -> bool:
    return life.host.plane.leaderships.state(PARTITION) is ReplicaState.LEADER


def _is_settled(cluster: SimulatedCluster) -> bool:
    planes = [life.host.plane for life in cluster.lives()]
    metas = [plane.membership.partitions.get(PARTITION) for plane in planes]
    return cluster._has_leaders() and all(
        meta is not None and len(live_replicas(plane.detector, PARTITION, meta)) == 3
        for plane, meta in zip(planes, metas, strict=True)
    )


async def _lead(cluster: SimulatedCluster, life: ClusterLife) -> None:
    async with asyncio.timeout(_CALL_SECONDS):
        while not _is_leading(life):
            with suppress(MembershipRefused):  # The replica may still be catching up.
                node = life.host.identity.node_id
                life.context.copy().run(life.host.plane.hand_over, PARTITION, node)
            await asyncio.sleep(0.5)


async def _call(cluster: SimulatedCluster, life: ClusterLife) -> None:
    """Runs a handler that sleeps, and then calls another partition."""
    probes = Probes(cluster, cluster.dice, sleep_ms=200)
    await probes.call(life, PARTITION, cluster.loop.time() + _CALL_SECONDS)
    assert not probes.abandoned
