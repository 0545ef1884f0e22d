"""Bounds the lag of a simulated cluster's backup, and changes the cluster's controller under load.

The lag is measured against what a restore would recover, not against the nodes' own reports. During
random faults, it counts only while nothing keeps the controller from the leaders and the store.
When only the controller fails, the failover counts too, and no set can finish.
"""

import asyncio
from collections import deque
from operator import ge
from typing import TYPE_CHECKING

from tests.simulation.harness.cluster.cluster_fault_injection import FaultInjection
from tests.simulation.harness.cluster.cluster_faults import Fault
from tests.simulation.harness.node.simulated_node import Violation

from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.protocol.trim_policy import DurabilityMode
from perdure.node.snapshots.backup_position import last_change

if TYPE_CHECKING:
    from tests.simulation.harness.cluster.backed_up_cluster import BackedUpCluster

LAG_SECONDS_MAX = 10.0

_RESTARTS = ("kill", "power", "stop")


class LagBoundedFaults(FaultInjection):
    """Injects faults, and reports a violation if the backup stays behind for too long."""

    def __init__(self, world: "BackedUpCluster") -> None:
        super().__init__(world)
        self._cluster = world
        self._active: list[Fault] = []
        self._is_strict = False
        self._samples: deque[tuple[float, list[int]]] = deque()

    async def run(self, plan: tuple[Fault, ...]) -> None:
        world = self._cluster
        watching = asyncio.ensure_future(self._watch())
        try:
            await super().run(plan)
            world.calm_store()
            await world.until(self._is_protected, "the backup has caught up")
            for _ in range(world.luck.choice(world.controller_changes)):
                await self._change_controller()
        finally:
            watching.cancel()

    async def _inject(self, fault: Fault) -> None:
        self._active.append(fault)
        await super()._inject(fault)
        self._active.remove(fault)

    async def _change_controller(self) -> None:
        """Removes the controller for a while. Its return is another change."""
        world, luck = self._cluster, self._cluster.luck
        # This mode trims records that the backup lacks, in which case it needs a set.
        may_stall = world.trim.mode is not DurabilityMode.REPLICAS
        await world.until(self._is_protected, "the backup has caught up")
        world.are_sets_stalled = may_stall
        await asyncio.sleep(1 + luck.random())  # Any set has now been saved, or is stalled.
        if self._is_protected():
            kind = luck.choice((*_RESTARTS, "freeze", "isolate"))
            node = self._machines.index(world.controllers()[0].machine)
            length = luck.choice((0.5, 4.0, 12.0))
            fault = Fault(
                kind=kind, node=node, other=0, gap=0, length=length, level=1, is_after=True
            )
            self._is_strict = may_stall
            await self._inject(fault)
            await asyncio.sleep(luck.choice((3.0, LAG_SECONDS_MAX + 1)))
            await world.until(self._is_protected, "the backup has been resumed")
            world.happened["controller changed"] += 1
        self._is_strict = world.are_sets_stalled = False

    async def _watch(self) -> None:
        world, lives = self._cluster, []
        while True:
            await asyncio.sleep(0.5)
            if not self._is_strict and (lives != world.lives() or not self._is_calm()):
                self._samples.clear()
            if (lives := world.lives()) and self._is_strict and world.luck.random() < 0.5:
                world.write_through(world.luck.choice(lives))
            self._measure()

    def _measure(self) -> None:
        world, samples, now = self._cluster, self._samples, self._cluster.loop.time()
        applied, values = enumerate(world.restores.applied), world.registers.values
        changes = [last_change(decode_meta(values.get(partition_key(p))), n) for p, n in applied]
        samples.append((now, changes))
        while samples and all(map(ge, world.restores.restorable, samples[0][1])):
            samples.popleft()
        if samples and now - samples[0][0] > LAG_SECONDS_MAX:
            what = f"lag: at {now:.1f} s, the backup still lacks {samples[0]}, with {self._active}"
            world.monitor.found.append(Violation(what))

    def _is_calm(self) -> bool:
        """Returns whether a controller can write the backup, and has no need for a set."""
        world = self._cluster
        is_only_down = len(self._active) < 2 and all(f.kind in _RESTARTS for f in self._active)
        if world.is_store_faulty or not (is_only_down and world._has_leaders()):
            return False
        backups = [world.backups[life] for life in world.controllers()]
        return any(b.may_resume(is_urgent=True) or world.is_writer(b) for b in backups)

    def _is_protected(self) -> bool:
        world = self._cluster
        controllers = world.controllers()
        is_written = len(controllers) == 1 and world.is_writer(world.backups[controllers[0]])
        is_recent = not self._samples or world.loop.time() - self._samples[0][0] < 3
        return is_written and is_recent and world._has_leaders() and world.is_last_set_saved()
