"""A node seals its own replica of a healthy leader's segment, and dies before it seals another."""

import asyncio

import pytest
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.cluster_monitor import watching
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.log.takeover import Plan, take_over
from perdure.core.limits import CUT_OFF_PAUSE_MS


async def _seal_own_replica(life: ClusterLife, partition: int) -> None:
    """Starts a takeover that can't reach any other replica, and gives it up."""
    ports = life.host._replicas[partition]._ports
    plan = Plan(nodeset=ports.nodeset(partition).nodeset)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.2):
            await take_over(partition, ports.metadata, ports.log_server, ports.me, 0, plan)


def _can_commit(world: SimulatedCluster, partition: int) -> "asyncio.Future[bool]":
    """Asks whether a write quorum still accepts the partition's leader."""
    (life,) = (life for life in world.lives() if life.host.gateway.leads(partition))
    log = life.host._replicas[partition]._log
    return world.loop.create_task(log.confirm(), context=life.context.copy())


@pytest.mark.slow
@pytest.mark.parametrize("is_repaired_first", [True, False])
def test_partition_survives_the_loss_of_another_node(is_repaired_first: bool) -> None:
    async def main(loop: SimLoop) -> None:
        world = SimulatedCluster(loop, 1)
        with watching(world.monitor):
            await world.start()
            leader, claimant, other = lives = world.lives()
            await world.until(
                lambda: all(life.host.plane.leaderships.led() for life in lives), "all nodes lead"
            )
            await asyncio.sleep(30)
            ((partition, _),) = leader.host.plane.leaderships.led()
            await claimant.run_inside(_seal_own_replica(claimant, partition))
            await claimant.machine.end("kill")
            if not is_repaired_first:
                await other.machine.end("kill")
            await claimant.machine.start()
            if is_repaired_first:
                await asyncio.sleep(3)
                await other.machine.end("kill")
            await asyncio.sleep(CUT_OFF_PAUSE_MS / 1000)
            assert await _can_commit(world, partition)
            world.check_lives()
            for life in world.lives():
                await life.machine.end("kill")

    run(1, main)
