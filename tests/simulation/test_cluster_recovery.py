"""``perdure cluster recover`` with real logs and tables: the survivors serve again, and agree.

The registers are an outdated copy. ``test_quorum_recovery.py`` covers how nodes switch to it.
"""

import asyncio
import random
from contextlib import suppress
from itertools import product

import pytest
from tests.simulation.harness.cluster.cluster_machine import Machine
from tests.simulation.harness.cluster.simulated_cluster import Shape
from tests.simulation.harness.cluster.simulated_data_loss import PARTITION, WIDE, SimulatedDataLoss
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.admin.maintenance.recovery import plan_recovery, remove_lost, reopen_logs
from perdure.admin.maintenance.unsafe_close import UnsafeCloser
from perdure.cluster.control.membership import PARTITIONS_PREFIX
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol.recovery import find_lost
from perdure.core.errors import MembershipRefused
from perdure.node.bootstrap.zone_continuation import nodes_in, recover_registers

pytestmark = pytest.mark.long


class _Recovery(SimulatedDataLoss):
    def __init__(self, loop: SimLoop, seed: int, shape: Shape) -> None:
        super().__init__(loop, seed, shape)
        self.luck = random.Random(f"recovery {seed}")
        self._number = 0

    async def begin(self) -> None:
        await self.start()
        await self.eventually(self.is_led)
        await asyncio.sleep(90.0)  # until logs and tables are on all nodes
        await self.write()

    async def write(self) -> None:
        for _ in range(3):
            self._number += 1
            await self.add_until_accepted(self._number)

    def cut(self, machines: list[Machine], others: list[Machine]) -> None:
        for one, other in product(machines, others):
            self.network.cut(one.host, other.host)
            self.network.cut(other.host, one.host)

    async def lose(self, lost: list[Machine], copy: dict[str, Versioned] | None) -> None:
        """Loses machines. With ``copy``, they take the metadata with them."""
        for machine in self.machines if copy else lost:
            await machine.end("power" if machine in lost else "kill")
        self.network.heal()
        if copy is None:
            return
        self.monitor.are_registers_reliable = False
        given_up = find_lost(nodes_in(copy), [machine.name for machine in lost])
        self.registers.values = {
            key: Versioned(each.version + 1_000_000 * key.startswith(PARTITIONS_PREFIX), each.value)
            for key, each in recover_registers(copy, given_up, 1).registers.items()
        }
        for machine in self.machines:
            if machine not in lost:
                await machine.start()

    async def recover(self, lost: list[Machine]) -> None:
        """Runs the command on random survivors, and interrupts it until it gets through."""
        for _ in range(200):
            life = self.luck.choice(self.lives())
            command = self.run_inside(life, self._command(life.machine, lost))
            with suppress(TimeoutError, MembershipRefused):
                async with asyncio.timeout(self.luck.choice((0.005, 0.02, 0.1, 3.0, 10.0))):
                    return await command
            await asyncio.sleep(0.5)
        raise AssertionError(f"the recovery doesn't finish: {self._describe()}")

    async def _command(self, machine: Machine, lost: list[Machine]) -> None:
        life = machine.life
        assert life is not None
        plane, closer = life.host.plane, UnsafeCloser(life.host.log_server, life.fabric, life.clock)
        plan = await plan_recovery(plane, [each.name for each in lost])
        await remove_lost(plane, plan.lost, 1)
        while True:
            if not await reopen_logs(plane, closer, plan, "root@sim"):
                return
            await asyncio.sleep(0.3)

    async def check(self) -> None:
        """Checks that the survivors accept writes, and end up with identical tables."""
        await self.write()
        await asyncio.sleep(30.0)
        await self._check_tables()
        for life in self.lives():
            await life.machine.end("kill")


@pytest.mark.parametrize("seed", range(6))
def test_survivors_continue_after_an_interrupted_recovery(seed: int) -> None:
    async def main(loop: SimLoop) -> None:
        world = _Recovery(loop, seed, WIDE if seed % 3 else Shape())
        await world.begin()
        copy = dict(world.registers.values)
        lost = [world.machine(member.node) for member in world.meta().chain[-1].nodeset[:2]]
        restarted = world.luck.choice(world.machines)
        await restarted.end("stop")
        await restarted.start()
        await world.write()
        await asyncio.sleep(world.luck.choice((1.0, 5.0)))
        await world.lose(lost, copy if seed % 2 == 0 else None)
        await world.recover(lost)
        await world.check()

    run(seed, main)


@pytest.mark.parametrize("seed", range(2))
def test_tables_that_followed_a_lost_segment_agree_with_the_others(seed: int) -> None:
    """One survivor has the uncommitted end of a segment, and another the tables of the next one."""

    async def main(loop: SimLoop) -> None:
        world = _Recovery(loop, seed, WIDE)
        await world.begin()
        copy = dict(world.registers.values)
        nodeset = world.meta().chain[-1].nodeset
        writer, *others = [world.machine(member.node) for member in nodeset]
        world.cut([writer], [machine for machine in world.machines if machine is not writer])
        assert writer.life is not None
        in_vain = [asyncio.ensure_future(world.add(writer.life, 100 + n)) for n in range(40)]
        await asyncio.sleep(0.5)
        await writer.end("kill")
        await world.eventually(world.is_led)
        following = [
            world.machine(m.node)
            for m in world.meta().chain[-1].nodeset
            if m != nodeset[0]
            and any(life.host.identity.node_id == m.node for life in world.lives())
        ]
        await world.write()
        await asyncio.sleep(2.0)
        for life in world.lives():
            life.host.partitions[PARTITION].processor.flush(lambda: None)
        await asyncio.sleep(1.0)
        applied = min(
            life.host.partitions[PARTITION].processor.store.applied_lsn for life in world.lives()
        )
        lost = list(dict.fromkeys([*others, *following]))
        assert len(lost) <= 3
        await world.lose(lost, copy)
        await world.recover(lost)
        assert world.meta().unsafe[-1].begins_lsn == applied + 1
        await world.check()
        for task in in_vain:
            task.cancel()

    run(seed, main)
