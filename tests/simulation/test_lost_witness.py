"""A zone continues with outdated metadata, and one of its own disks is lost as well."""

import asyncio

import pytest
from tests.simulation.harness.cluster.simulated_cluster import Shape
from tests.simulation.harness.cluster.simulated_data_loss import (
    SimulatedDataLoss,
    allow,
    examine,
    problems_with,
)
from tests.simulation.harness.cluster.simulated_zones import ZoneLoss
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import PARTITIONS

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import mark_lost

pytestmark = pytest.mark.slow


class _WitnessLoss(ZoneLoss, SimulatedDataLoss):
    """Loses zone a and node 4. Node 3 is left, and is down while ``missed`` segments are opened."""

    async def write(self, first: int) -> None:
        await self.eventually(self.is_led)
        for number in range(first, first + 3):
            await self.add_until_accepted(number)

    async def lose(self, missed: int, *, returns: bool) -> None:
        left, gone = self._left
        await self.start()
        await self.write(10)
        copy = dict(self.registers.values)
        if missed:
            await left.end("stop")
            await self.write(20)
        for number in range(missed):
            await self._renew_segments()
            await self.write(30 + 10 * number)
        if returns:
            await left.start()
            await asyncio.sleep(3.0)
            await self._renew_segments()
            await self.write(100)
        await asyncio.sleep(2.0)
        await self.end_all([*self._lost, gone], "power")
        self._left = [left]
        await self._restore(copy)
        assert left.life is not None
        await self.run_inside(
            left.life, left.life.host.plane.membership.edit_node(NodeId(4), mark_lost)
        )
        gone.get_disk()
        await gone.start()

    async def _renew_segments(self) -> None:
        epochs = [meta.chain[-1].epoch for meta in self.metas()]
        for life in self.lives():
            me, leaderships = life.host.plane.detector.me.node, life.host.plane.leaderships
            await self.run_inside(life, leaderships.hand_over_all(lambda _, to=me: to))
        await self.eventually(
            lambda: all(m.chain[-1].epoch > e for m, e in zip(self.metas(), epochs, strict=True))
        )


@pytest.mark.parametrize(("missed", "returns"), [(0, False), (1, False), (1, True)])
def test_partitions_wait_for_an_unsafe_close(missed: int, returns: bool) -> None:
    async def main(loop: SimLoop) -> None:
        world = _WitnessLoss(
            loop, 1, Shape(nodes=4, replicas=4, zones="aabb"), "a", loses_metadata=True
        )
        await world.lose(missed, returns=returns)
        await asyncio.sleep(40.0)
        life = world.lives()[0]
        assert not any(each.host.plane.leaderships.led() for each in world.lives())
        for partition in range(PARTITIONS):
            waits = (p for each in world.lives() for p in problems_with(each, "can't be recovered"))
            assert any("To continue without the records" in problem.advice for problem in waits)
            await allow(world, life, partition, await examine(world, life, partition))
        await world.write(200)
        await world.until(world.is_led, "no partition is broken")
        world.check_lives()
        assert all(len(meta.unsafe) == 1 and not meta.witnesses for meta in world.metas())
        await world.end_all(world.machines, "kill")

    run(1, main)
