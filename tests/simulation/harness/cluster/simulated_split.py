"""Simulates ``perdure cluster split`` under load.

Operators repeat the command at random nodes until it succeeds, and sometimes cancel it. Meanwhile,
nodes are killed, frozen and cut off, with operators on both sides. The usual checks of a simulated
cluster show that every call took effect once. The split itself works on real files in a folder.
"""

import asyncio
import random
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar
from unittest.mock import patch

import msgspec
from msgspec.structs import replace
from tests.simulation.harness.cluster import cluster_monitor, simulated_cluster
from tests.simulation.harness.cluster.cluster_machine import ClusterLife, Machine
from tests.simulation.harness.cluster.simulated_cluster import (
    SPREAD,
    THREE,
    NoProgress,
    SimulatedCluster,
)
from tests.simulation.harness.cluster.simulated_node_changes import ReachableRegisters
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.simulation.harness.environment.ports import SimClock, SimEntropy, SimTables
from tests.simulation.harness.environment.table_backup import (
    SMALL_CHUNKS,
    SimHeldTables,
    no_registers,
)
from tests.simulation.harness.node.simulated_node import PARTITIONS, Violation

from perdure.cluster.metadata.register_edits import edit_register
from perdure.core.errors import MetadataConflict, MetadataUnavailable
from perdure.core.limits import DISK_FREE_BYTES_MIN
from perdure.core.task_set import cancel_and_wait
from perdure.node.config.model import ClusterConfig, Config
from perdure.node.config.values import Address
from perdure.node.runtime.cluster_runtime import ClusterPorts
from perdure.node.snapshots.destination.generations import OwnGeneration
from perdure.node.snapshots.formats.saved_registers import SPLIT_KEY
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.formats.table_backup import UnpackedTables
from perdure.node.snapshots.policy import SnapshotPolicy
from perdure.node.snapshots.restore.snapshot_source import SnapshotSource, SnapshotStore
from perdure.node.snapshots.scheduler import SnapshotScheduler
from perdure.node.snapshots.scheduler_ports import SnapshotSchedulerPorts
from perdure.node.snapshots.sets.repository import RepositoryPorts, SnapshotRepository
from perdure.node.snapshots.sets.writer import SnapshotWriter, SnapshotWriterPorts
from perdure.node.split import split_state
from perdure.node.split.split_protocol import SplitParticipant
from perdure.node.split.split_state import Phase, SplitState, stage_of
from perdure.node.split.split_steps import NodeSplitSteps
from perdure.node.upkeep.scrubber import touch_partitions
from perdure.storage import wal
from perdure.storage.object_store import ObjectStore

T = TypeVar("T")

TARGET = 2 * PARTITIONS
_SPLIT_SECONDS = 600.0
_CONFIG = Config(cluster=ClusterConfig(members=(("n1", Address("n1", 5123)),)))


class _Steps(NodeSplitSteps):
    """The real steps, with a simulated bucket, thread, log and tables."""

    def __init__(self, world: "SplittingCluster", machine: Machine) -> None:
        folder = world.folder / machine.name
        folder.mkdir(exist_ok=True)
        super().__init__(_CONFIG, folder, SimClock(world.loop), SimEntropy(world.luck))
        self._world, self._machine = world, machine

    async def start_generation(self, document: SnapshotSet) -> None:
        self._world.on_committed()
        await super().start_generation(document)

    def settle(self, committed_id: str) -> None:
        if (self._folder / f"partitions.split-{committed_id}").exists():
            disk = self._machine.disk
            for name in disk.list_folder(wal.FOLDER):
                disk.remove(f"{wal.FOLDER}/{name}")
            disk.sync_folder(wal.FOLDER)
            self._machine.tables = [SimTables(disk) for _ in range(TARGET)]
        super().settle(committed_id)

    def _destination(self) -> ObjectStore:
        return SimObjectStore(self._world.bucket, self._world.luck)

    async def _in_thread(self, work: Callable[[], T]) -> T:
        await asyncio.sleep(self._world.luck.random())
        result = self._world.context.copy().run(work)  # the monitor watches only running nodes
        await asyncio.sleep(self._world.luck.random())
        return result


class SplittingCluster(SimulatedCluster):
    """Doubles the number of partitions."""

    def __init__(self, loop: SimLoop, seed: int, folder: Path) -> None:
        super().__init__(loop, seed, (THREE, SPREAD)[seed % 2], faults=4)
        self.luck = random.Random(f"split {seed}")
        self.folder = folder
        self.bucket = SimBucket(now_ms=SimClock(loop).now_ms)
        self.minority: Machine | None = None
        self._is_committed = False
        self._patches = ExitStack()
        self._processes: dict[Machine, asyncio.Task[None]] = {}
        self._writers: dict[ClusterLife, SnapshotWriter] = {}

    async def run(self) -> None:
        with self._patches:
            await super().run()

    def equip(self, life: ClusterLife, ports: ClusterPorts) -> ClusterPorts:
        luck, tables = random.Random(self.luck.getrandbits(64)), life.machine.tables
        count = ports.joined.cluster.partition_count
        if count != len(tables):
            raise Violation(f"{life.machine.name} has {len(tables)} of {count} partitions")
        owner = SnapshotOwner(
            fingerprint=self.fingerprint, cluster="sim", partition_count=count, software="sim"
        )
        store = OwnGeneration(SimObjectStore(self.bucket, luck), owner)
        threads = life.make_thread(luck)
        repository = RepositoryPorts(
            store=store,
            threads=threads,
            clock=life.clock,
            entropy=SimEntropy(luck),
            sizes=SMALL_CHUNKS,
        )
        self._writers[life] = SnapshotWriter(
            SnapshotWriterPorts(
                repository=SnapshotRepository(repository, owner, 2),
                hold=lambda partition: SimHeldTables(tables[partition]),
                copy_thread=(thread := life.make_thread(luck)),
                delete_thread=thread,
                free_bytes=life.machine.disk.free_bytes,
                reserve_bytes=lambda: DISK_FREE_BYTES_MIN,
                clock=life.clock,
                is_single_node=False,
            )
        )
        source = SnapshotSource(
            [SnapshotStore(store=store, fingerprint=self.fingerprint)],
            threads,
            lambda _, parts: UnpackedTables(parts, self.folder / f"{luck.getrandbits(64):x}"),
            bytes.fromhex(self.fingerprint),
        )
        registers = ReachableRegisters(self, life.machine)
        return replace(
            ports, registers=registers, snapshot_source=source, snapshot_writer=self._writers[life]
        )

    async def start(self) -> None:
        await self.make()
        for machine in self.machines:  # in turn, because the monitor derives names from node ids
            self._launch(machine)
            await self.until(lambda: len(self.lives()) == len(self._processes), "a node starts")

    async def disturb(self) -> None:
        await self.until(self._has_leaders, "every partition has one leader")
        await asyncio.sleep(self.luck.uniform(0.0, 8.0))
        trouble = asyncio.ensure_future(self._cause_trouble())
        deadline = self.loop.time() + _SPLIT_SECONDS
        while (state := self._state()) is None or state.phase is not Phase.DONE:
            self.check_lives()
            if self.loop.time() > deadline:
                raise NoProgress(f"the split is stuck at {state}")
            if state is not None:
                self.happened[state.phase.value] += 1
                if state.phase is Phase.CANCELLED:  # let calls run on the old partitions again
                    await asyncio.sleep(self.luck.uniform(0.0, 5.0))
            await self._command(self.minority or self.luck.choice(self.machines))
            await self._command(self.luck.choice(self.machines))
            await asyncio.sleep(self.luck.random())
        await trouble
        await self.until(self._are_all_writable, "all nodes accept calls")
        await cancel_and_wait(*self._processes.values())

    def check_lives(self) -> None:
        for process in self._processes.values():
            if process.done() and not process.cancelled():
                process.result()
        super().check_lives()

    def on_committed(self) -> None:
        """Makes the checks expect the new partitions."""
        if self._is_committed:
            return
        self._is_committed = True
        if running := [life.machine.name for life in self.lives()]:
            raise Violation(f"the split was committed while {running} had the old partitions")
        for module in (simulated_cluster, cluster_monitor):
            self._patches.enter_context(patch.object(module, "PARTITIONS", TARGET))
        self.monitor.on_split()

    def _state(self) -> SplitState | None:
        stored = self.registers.values.get(SPLIT_KEY)
        return msgspec.msgpack.decode(stored.value, type=SplitState) if stored else None

    def _are_all_writable(self) -> bool:
        return sum(not life.machine.is_read_only for life in self.lives()) == len(self.machines)

    # --- Operators and faults -------------------------------------------------------------------

    async def _command(self, machine: Machine) -> None:
        """Starts or cancels a split at a node, and may be interrupted."""
        if machine.life is None or not machine.life.is_up:
            return
        proposed = SplitState(
            id=f"{self.luck.getrandbits(64):016x}",
            partitions=TARGET,
            coordinator=machine.name,
            timeout_ms=15_000,
        )
        cancels = self.luck.random() < 0.02

        def change(known: SplitState | None) -> SplitState | None:
            if cancels and known is not None:
                return split_state.cancel(known, "an operator cancelled it")
            return split_state.begin(known, proposed)

        self.happened["asked the minority"] += machine is self.minority
        with suppress(MetadataConflict, MetadataUnavailable, TimeoutError):
            async with asyncio.timeout(self.luck.choice((0.002, 0.004, 5.0))):
                registers = ReachableRegisters(self, machine)
                await edit_register(registers, SPLIT_KEY, SplitState, change)

    async def _cause_trouble(self) -> None:
        for _ in range(3):
            await asyncio.sleep(self.luck.uniform(0.0, 7.0))
            machine, seconds = self.luck.choice(self.machines), self.luck.choice((0, 2, 6, 25))
            fault = self.luck.choice(("kill", "power", "cut", "freeze"))
            if stage := stage_of(self._state()):
                self.happened[f"fault while {stage[1].value}"] += 1
            if fault == "cut":
                self.minority = machine
                self.network.isolate(machine.host)
                await asyncio.sleep(seconds)
                self.minority = None
                self.network.heal()
                continue
            async with machine.lock:
                if fault == "freeze" and (life := machine.life) is not None:
                    self.loop.stop_owner(life)
                    await asyncio.sleep(seconds)
                    self.loop.continue_owner(life)
                    continue
                await cancel_and_wait(self._processes[machine])
                await machine.end("power" if fault == "power" else "kill")
            await asyncio.sleep(seconds)
            self._launch(machine)

    # --- A node's part --------------------------------------------------------------------------

    def _launch(self, machine: Machine) -> None:
        self._processes[machine] = asyncio.ensure_future(self._serve(machine))

    async def _serve(self, machine: Machine) -> None:
        """Does what a server's startup does, and restarts when the split asks for that."""
        while True:
            registers = ReachableRegisters(self, machine)
            participant = SplitParticipant(machine.name, registers, _Steps(self, machine))
            await participant.before_joining(lambda _: None)
            async with machine.lock:
                machine.is_read_only = participant.is_paused
                await machine.start()
            life = machine.life
            assert life is not None
            await life.run_inside(participant.run(partial(self._take_set, life)))
            async with machine.lock:
                await machine.end("stop")

    async def _take_set(self, life: ClusterLife) -> SnapshotSet:
        ports = SnapshotSchedulerPorts(
            writer=self._writers[life],
            processors=lambda: [
                led.processor for led in life.host.partitions if led.leader.is_leading
            ],
            touch_partitions=lambda: touch_partitions(life.host.gateway),
            read_registers=no_registers,
            clock=life.clock,
            entropy=SimEntropy(self.luck),
            coordinator=life.host.snapshot_coordinator(),
        )
        scheduler = SnapshotScheduler(ports, SnapshotPolicy(interval_ms=None, records=None), "sim")
        try:
            return await scheduler.create()
        finally:
            await scheduler.aclose()
