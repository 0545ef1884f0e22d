"""A snapshot that is requested while a partition is between leaders, or has lost its objects."""

import asyncio
import random
from collections.abc import Awaitable, Callable

import pytest
from tests.simulation.harness.cluster.cluster_faults import PLAIN
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.cluster_snapshots import ClusterWithSnapshots
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.object_store import BucketFaults, SimObjectStore
from tests.simulation.harness.node.simulated_node import PARTITIONS
from tests.support.snapshot_sets import find_set

from perdure.cluster.protocol.log_types import NodeId
from perdure.core.errors import SnapshotsUnavailable
from perdure.core.invariant import InvariantViolation
from perdure.node.snapshots.restore.restore import verify_set
from perdure.node.snapshots.scheduler import SnapshotScheduler


class QuietCluster(ClusterWithSnapshots):
    """A cluster that takes only the snapshots that a test requests."""

    async def _create_often(self, snapshotter: SnapshotScheduler, luck: random.Random) -> None:
        await asyncio.Event().wait()


async def _never(_: SnapshotScheduler) -> None:
    await asyncio.Event().wait()


Body = Callable[[QuietCluster, ClusterLife, ClusterLife], Awaitable[None]]


def _play(body: Body) -> None:
    """Calls ``body`` with the cluster, the leader of partition 0, and another node."""

    async def main(loop: SimLoop) -> None:
        world = QuietCluster(loop, 1, PLAIN)
        await world.start()
        try:
            await asyncio.sleep(30)  # virtual time, in which leaders are elected and balanced
            other, *_, leader = sorted(world.lives(), key=lambda life: life.host.gateway.leads(0))
            await body(world, leader, other)
        finally:
            for life in world.lives():
                life.die(is_power_lost=False)

    run(1, main)


@pytest.fixture(autouse=True)
def no_other_snapshots_or_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotScheduler, "run", _never)
    monkeypatch.setattr(BucketFaults, "draw", lambda _: BucketFaults())


def test_snapshot_waits_for_the_new_leader() -> None:
    async def body(world: QuietCluster, leader: ClusterLife, other: ClusterLife) -> None:
        async def create() -> None:
            other.host.plane.hand_over(0, NodeId(other.host.identity.node_id))
            while leader.host.gateway.leads(0):  # noqa: ASYNC110
                await asyncio.sleep(0.0001)
            coordinator = other.host.snapshot_coordinator()
            members, _ = await coordinator.take(frozenset(), lambda freeze: freeze())
            assert len(members) == PARTITIONS
            assert other.host.gateway.leads(0)

        await other.run_inside(create())

    _play(body)


def test_requested_snapshot_waits_for_a_busy_node() -> None:
    async def body(world: QuietCluster, leader: ClusterLife, other: ClusterLife) -> None:
        writer = world.snapshotters[leader]._writer
        writer.is_busy = True
        asyncio.get_running_loop().call_later(5, setattr, writer, "is_busy", False)
        await other.run_inside(world.snapshotters[other].create())
        assert not writer.is_busy and world.snapshotters[other].sets

    _play(body)


def test_idle_leaders_refill_an_emptied_destination() -> None:
    async def body(world: QuietCluster, leader: ClusterLife, other: ClusterLife) -> None:
        await other.run_inside(world.snapshotters[other].create())
        world.bucket.on_change = lambda _key: None  # The watch would report the loss itself.
        world.bucket.objects.clear()
        await other.run_inside(world.snapshotters[other].create())
        store = SimObjectStore(world.bucket, random.Random(1))
        assert find_set(store, None) == world.snapshotters[other].sets[0]
        verify_set(store, find_set(store, None), lambda _: None)

    _play(body)


@pytest.mark.slow
def test_snapshot_fails_if_a_partition_stays_unavailable() -> None:
    async def body(world: QuietCluster, leader: ClusterLife, other: ClusterLife) -> None:
        async def create() -> None:
            await world.snapshotters[other].create()

        for life in world.lives():
            life.host.partitions[0].processor.halted = InvariantViolation("a test", {})
        with pytest.raises(SnapshotsUnavailable, match="after 10 s: partition 0 was halted"):
            await other.run_inside(create())

    _play(body)
