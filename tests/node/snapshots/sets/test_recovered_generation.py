"""The nodes of a cluster move to one new generation after an unsafe close."""

import pytest
from msgspec.structs import replace
from tests.node.snapshots.scheduler_harness import NEVER, SchedulerHarness, ids, play

from perdure.cluster.protocol.segment_chain import UnsafeClose
from perdure.core.errors import SnapshotForeign
from perdure.node.snapshots.destination.generations import (
    OwnGeneration,
    list_all_sets,
    read_generations,
)
from perdure.node.snapshots.scheduler import SnapshotScheduler
from perdure.node.snapshots.sets.recovered_generation import RecoveredGeneration

pytestmark = pytest.mark.slow

_CLOSE = UnsafeClose(0, 1, 2, 0, (), "root", 0)


class _Node:
    """A scheduler with its own view of the partitions' registers."""

    def __init__(self, harness: SchedulerHarness) -> None:
        destination = harness.store
        harness.store = own = OwnGeneration(destination, harness.writer.ports.repository.owner)
        ports = harness.reopen()._ports
        harness.store = destination
        self.metas, self.can_switch, self.writer = dict(harness.life.host.metas), True, ports.writer
        generation = RecoveredGeneration(
            own, self.writer, lambda: self.metas, lambda: self.can_switch
        )
        self.create = SnapshotScheduler(replace(ports, generation=generation), NEVER, "").create

    def lose_records(self) -> None:
        self.metas[0] = replace(self.metas[0], unsafe=(*self.metas[0].unsafe, _CLOSE))


def test_each_loss_starts_one_generation_and_fences_the_lost_nodes() -> None:
    async def body(harness: SchedulerHarness) -> None:
        await harness.open()
        one, two, lost = (_Node(harness) for _ in range(3))
        for node in (two, lost, one):
            before = await node.create()
        for number in (2, 3):
            for node in (one, two):
                node.lose_records()
                after = await node.create()
                assert not ids(before) & ids(after)
            generations = read_generations(harness.store)
            sets = {each.name: g.number for g, each in list_all_sets(harness.store, generations)}
            assert (sets[before.name], sets[after.name]) == (1, number)
        for node in (lost, _Node(harness)):  # still running, and restarted
            with pytest.raises(SnapshotForeign):
                await node.create()

    play(body)


def test_switch_waits_for_the_cluster_and_for_a_running_upload() -> None:
    async def body(harness: SchedulerHarness) -> None:
        await harness.open()
        node = _Node(harness)
        await node.create()
        node.lose_records()
        for can_switch, is_busy, count in ((False, False, 1), (True, True, 1), (True, False, 2)):
            node.can_switch, node.writer.is_busy = can_switch, is_busy
            await node.create()
            assert len(read_generations(harness.store)) == count

    play(body)
