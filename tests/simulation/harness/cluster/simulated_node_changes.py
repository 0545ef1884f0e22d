"""Simulates ``perdure nodes replace`` and ``perdure nodes remove --drain`` under load.

The operator sends each request to a random node and interrupts it at a random time. Meanwhile,
nodes are killed, and the network is split with operators on both sides. No log is ever trimmed, so
a change only finishes if the log was copied. In the end, every record must be on a write quorum.
"""

import asyncio
import random
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace
from tests.simulation.harness.cluster.cluster_machine import ClusterLife, Machine
from tests.simulation.harness.cluster.simulated_cluster import NoProgress, Shape, SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.environment.ports import SimEntropy
from tests.simulation.harness.node.simulated_node import Violation

from perdure.cluster.control.node_changes import Change, NodeChanges, Progress
from perdure.cluster.log.consistency_check import Verifier
from perdure.cluster.metadata.register_store import CasOutcome, Versioned
from perdure.cluster.protocol.copy_changes import Copies
from perdure.core.errors import MembershipRefused, MetadataConflict, MetadataUnavailable
from perdure.node.runtime.cluster_runtime import ClusterPorts
from perdure.node.upkeep.log_trimmer import WITHOUT_SNAPSHOTS

if TYPE_CHECKING:
    from tests.simulation.harness.cluster.simulated_split import SplittingCluster

SHAPES = (Shape(nodes=3), Shape(nodes=4), Shape(nodes=5, zones="aabbc"), Shape(nodes=5, replicas=2))
_NEVER_MS = 10**9


class ReachableRegisters:
    """The registers as one machine reaches them: not at all while it is in the minority."""

    def __init__(self, world: "ChangingCluster | SplittingCluster", machine: Machine) -> None:
        self._world, self._machine = world, machine
        self.watch = world.registers.watch

    async def get(self, key: str) -> Versioned | None:
        await self._connect()
        return await self._world.registers.get(key)

    async def scan(self, prefix: str) -> dict[str, Versioned]:
        await self._connect()
        return await self._world.registers.scan(prefix)

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        await self._connect()
        return await self._world.registers.cas(key, expected, value)

    async def _connect(self) -> None:
        if self._machine is self._world.minority:
            await asyncio.sleep(0.5)
            raise MetadataUnavailable("no majority is reachable")


class ChangingCluster(SimulatedCluster):
    """Replaces a disk, and then removes a node if the cluster has one to spare."""

    shapes: tuple[Shape, ...] = SHAPES
    change_seconds = 180.0

    def __init__(self, loop: SimLoop, seed: int) -> None:
        super().__init__(loop, seed, self.shapes[seed % len(self.shapes)], faults=4)
        self.luck = random.Random(f"node changes {seed}")
        self.minority: Machine | None = None

    def equip(self, life: ClusterLife, ports: ClusterPorts) -> ClusterPorts:
        policy = replace(WITHOUT_SNAPSHOTS, delay_ms=_NEVER_MS)
        return replace(ports, trim_policy=policy, registers=ReachableRegisters(self, life.machine))

    async def disturb(self) -> None:
        await self.until(self._has_leaders, "every partition has one leader")
        await asyncio.sleep(self.luck.uniform(4.0, 10.0))
        await self._replace(self.luck.choice(self.machines))
        if len(self.machines) > 3:
            await self._remove(self.luck.choice(self.machines))
        self.registers.is_unreliable = False
        await self._check_logs()

    async def _replace(self, machine: Machine) -> None:
        async def start_empty() -> None:
            await asyncio.sleep(self.luck.choice((0.0, 2.0, 15.0)))
            await machine.start()

        await machine.end("power")
        machine.get_disk()
        starting = asyncio.ensure_future(start_empty())
        await self._drive(Change(name=machine.name, is_removal=False), machine)
        if not starting.done():
            raise Violation(f"{machine.name} counts as replaced before it has started")
        self.happened["replaced"] += 1

    async def _remove(self, machine: Machine) -> None:
        assert machine.life is not None
        machine.life.may_fail = True  # it stops when it learns of its removal
        state = self.luck.choice(("running", "dead"))
        if state == "dead":
            await machine.end("power")
        await self._drive(Change(name=machine.name, is_removal=True), machine)
        await machine.end("power")
        self.machines.remove(machine)
        self.happened[f"removed {state}"] += 1

    async def _drive(self, change: Change | Copies, target: Machine | None = None) -> None:
        """Repeats the command until it reports success, while other machines have trouble."""
        others = [machine for machine in self.machines if machine is not target]
        trouble = asyncio.ensure_future(self._cause_trouble(self.luck.choice(others)))
        deadline, progress = self.loop.time() + self.change_seconds, None
        while progress is None or not progress.is_done:
            self.check_lives()
            if self.loop.time() > deadline:
                raise NoProgress(f"{change} is stuck at {progress and progress.plan}")
            await asyncio.sleep(self.luck.choice((0.0, 0.1, 1.0)))
            lives = [life for life in self.lives() if life.supervisor.failure is None]
            progress = await self._request(self.luck.choice(lives), change) or progress
            if progress is not None and isinstance(change, Change) and change.disks is None:
                change = replace(change, disks=progress.disks)
        await trouble

    async def _request(self, life: ClusterLife, change: Change | Copies) -> Progress | None:
        plane = life.host.plane
        entropy = SimEntropy(random.Random(self.luck.getrandbits(64)))
        changes = NodeChanges(
            plane.membership, plane.detector, plane.transport, life.clock, entropy
        )
        was_cut_off = life.machine is self.minority
        task = self.loop.create_task(changes.advance(change), context=life.context.copy())
        await asyncio.wait([task], timeout=self.luck.choice((0.001, 0.01, 0.05, 5.0)))
        if not task.done():
            task.cancel()
            self.happened["interrupted"] += 1
            return None
        self.happened["asked the minority"] += was_cut_off
        with suppress(MembershipRefused, MetadataConflict, MetadataUnavailable):
            progress = task.result()
            if was_cut_off and life.machine is self.minority:
                raise Violation(f"a node in the minority has carried out {progress.plan}")
            return progress
        return None

    async def _cause_trouble(self, machine: Machine) -> None:
        await asyncio.sleep(self.luck.uniform(0.0, 8.0))
        if self.luck.random() < 0.5:
            await machine.end(self.luck.choice(("kill", "power")))
            await asyncio.sleep(self.luck.uniform(0.0, 8.0))
            await machine.start()
            return
        self.minority = machine
        self.network.isolate(machine.host)
        await asyncio.sleep(self.luck.uniform(2.0, 12.0))
        self.minority = None
        self.network.heal()

    async def _check_logs(self) -> None:
        await self.until(self._has_leaders, "every partition has one leader")
        await asyncio.sleep(5.0)
        life = self.lives()[0]

        async def check() -> None:
            verifier = Verifier(life.host.log_server, life.fabric)
            for partition, meta in dict(life.host.metas).items():
                closed = replace(meta, chain=meta.chain[:-1])
                for report in await verifier.verify(partition, closed):
                    if meta.trim_lsn > 1 or report.absent or not report.is_sound:
                        raise Violation(f"partition {partition} lacks copies: {report}")

        await life.run_inside(check())
