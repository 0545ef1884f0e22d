"""Two of three disks of a log are lost for good, with records that only they had.

An operator closes the log with the remaining records, and the cluster continues. A lost node that
returns with its old disk copies the tables again.
"""

from functools import partial

import pytest
from tests.simulation.harness.cluster.cluster_machine import ClusterLife, Machine
from tests.simulation.harness.cluster.simulated_data_loss import (
    PARTITION,
    SimulatedDataLoss,
    allow,
    examine,
    problems_with,
)
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import PARTITIONS

from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.membership import mark_lost
from perdure.core.errors import UnsafeCloseRefused
from perdure.engine.commands.actions import Accepted
from perdure.node.partition.processor import Processor


def _has_applied(processor: Processor, lsn: int) -> bool:
    return processor.store.applied_lsn >= lsn


async def _lose_two(world: SimulatedDataLoss) -> tuple[list[Machine], ClusterLife, int]:
    """Lets two machines commit a record that no other has, and ends them for good.

    Returns them, a remaining node, and their last LSN.
    """
    opened = segment_chain.open_segment(world.meta())
    assert opened is not None
    writer = opened.writer.node
    other = next(member.node for member in opened.nodeset if member.node != writer)
    lost = [world.machine(writer), world.machine(other)]
    for one in lost:
        for other_machine in world.machines:
            if other_machine not in lost:
                world.network.cut(one.host, other_machine.host)
                world.network.cut(other_machine.host, one.host)
    life = lost[0].life
    assert life is not None
    assert isinstance(await world.add(life, 2), Accepted)
    store = life.host.partitions[PARTITION].processor.store
    had = store.applied_lsn
    flushed: list[bool] = []
    for machine in lost:
        assert machine.life is not None
        processor = machine.life.host.partitions[PARTITION].processor
        await world.eventually(partial(_has_applied, processor, had))
        processor.flush(lambda: flushed.append(True))
    await world.eventually(lambda: len(flushed) == 2)
    for machine in lost:
        await machine.end("power")
    world.network.heal()
    return lost, world.lives()[0], had


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_unsafe_close_after_losing_two_disks(seed: int) -> None:
    async def main(loop: SimLoop) -> None:
        world = SimulatedDataLoss(loop, seed)
        await world.start()
        await world.until(world.is_led, "every partition has one leader")
        await world.until(world.is_wide, "every log is on three nodes")
        await world.add_until_accepted(1)
        lost, left, had = await _lose_two(world)
        names = {value.name: node for node, value in left.host.plane.membership.nodes.items()}
        numbers = [names[machine.name] for machine in lost]
        await world.eventually(
            lambda: all(left.host.plane.detector.state(node).is_gone for node in numbers)
        )
        early = await examine(world, left, PARTITION)
        assert early.refusal is not None and "may return" in early.refusal
        with pytest.raises(UnsafeCloseRefused):
            await allow(world, left, PARTITION, early)
        for node in numbers:
            await world.run_inside(left, left.host.plane.membership.edit_node(node, mark_lost))
        await world.eventually(lambda: any(life.host.blocked_takeovers() for life in world.lives()))
        for partition in range(PARTITIONS):
            found = await examine(world, left, partition)
            assert (found.refusal is None) == (len(found.counted) < 2)
            if found.refusal is None:
                await allow(world, left, partition, found)
        await world.eventually(world.is_led)
        (done,) = world.meta().unsafe
        assert done.by == "root@sim" and done.tail_lsn <= had
        assert problems_with(left, "closed without a quorum") != []
        for number in range(3, 12):
            await world.add_until_accepted(number)
        await _restart_lost(world, lost[0])
        for life in world.lives():
            await life.machine.end("kill")

    run(seed, main)


async def _restart_lost(world: SimulatedDataLoss, machine: Machine) -> None:
    """Restarts a lost machine: it copies the tables, with its old disk or an empty one."""
    await machine.start()
    returned = machine.life
    assert returned is not None
    store = returned.host.partitions[PARTITION].processor.store
    (close,) = world.meta().unsafe
    await world.eventually(lambda: store.applied_epoch > close.epoch)
    await machine.end("power")
    machine.get_disk()
    await machine.start()
    fresh = machine.life
    assert fresh is not None
    newest = max(
        life.host.partitions[PARTITION].processor.store.applied_lsn for life in world.lives()
    )
    await world.eventually(
        lambda: (
            fresh.host.partitions[PARTITION].processor.store.applied_lsn >= newest
            and fresh.host.plane.leaderships.state(PARTITION) is ReplicaState.FOLLOWING
        )
    )
