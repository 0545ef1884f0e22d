"""A simulated node with a snapshot scheduler and an object store, shared by tests."""

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

import msgspec
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.simulation.harness.environment.ports import SimEntropy, SimExecutor
from tests.simulation.harness.environment.table_backup import SimHeldTables, SimImage
from tests.simulation.harness.node.simulated_node import HEALED, PARTITIONS, NodeLife, SimulatedNode

from perdure.cluster.metadata.register_store import Versioned
from perdure.core.ids import PartitionId, make_invocation_id, partition_key_of
from perdure.engine.commands.commands import Invoke
from perdure.node.snapshots.continuous.continuous_backup import (
    ContinuousBackup,
    ContinuousBackupPorts,
)
from perdure.node.snapshots.destination.run_history import Run
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner
from perdure.node.snapshots.formats.snapshot_format import (
    Latest,
    SnapshotSet,
    decode,
    latest_key,
    parse_pack_key,
    parse_snapshot_key,
)
from perdure.node.snapshots.policy import SnapshotPolicy
from perdure.node.snapshots.scheduler import SnapshotScheduler
from perdure.node.snapshots.scheduler_ports import SnapshotSchedulerPorts
from perdure.node.snapshots.sets.repository import RepositoryPorts, SnapshotRepository
from perdure.node.snapshots.sets.writer import SnapshotWriter, SnapshotWriterPorts
from perdure.node.upkeep.scrubber import schedule_scrub, touch_partitions
from perdure.storage.encrypted_store import SealedStore

NEVER = SnapshotPolicy(interval_ms=None, records=None)


class SchedulerHarness:
    """Node, scheduler and object store in virtual time."""

    def __init__(self, loop: SimLoop, bucket: SimBucket | None = None) -> None:
        self.loop = loop
        self.node = SimulatedNode(5)
        self.life = NodeLife(self.node, HEALED, loop)
        self.bucket = bucket or SimBucket()
        self.store = SimObjectStore(self.bucket, random.Random(1))
        self._entropy = SimEntropy(random.Random(2))
        self.free_bytes = 1 << 40
        self.reserve_bytes = 1 << 30
        self.copied: list[PartitionId] = []
        self.held: list[SimHeldTables] = []
        self.released_early = 0
        self.fail_copy: OSError | None = None
        self.is_single_node = True
        self.software = "sim"
        self.archived: dict[int, int] = {}
        self.has_backup = False
        self.registers = {
            "schema": Versioned(3, b"registered"),
            "access": Versioned(1, b"keys"),
            "access-sessions": Versioned(1, b"secret"),
        }

    async def open(self, policy: SnapshotPolicy = NEVER, retain: int = 2) -> SnapshotScheduler:
        await self.life.boot()
        return self.reopen(policy, retain)

    def reopen(
        self, policy: SnapshotPolicy = NEVER, retain: int = 2, keys: Sequence[bytes] = ()
    ) -> SnapshotScheduler:
        """Replaces the scheduler, as a restart with other settings would."""
        self.bucket.now_ms = self.life.clock.now_ms
        identity = self.life.host.identity
        owner = SnapshotOwner(
            fingerprint=identity.fingerprint.hex(),
            cluster="sim",
            partition_count=PARTITIONS,
            software=self.software,
        )
        entropy = self._entropy
        sealed = SealedStore(self.store, keys, entropy)
        threads = SimExecutor(random.Random(3), delay_ms_max=1)
        repository = SnapshotRepository(
            RepositoryPorts(
                store=sealed if keys else self.store,
                key_id=sealed.key_id,
                threads=threads,
                clock=self.life.clock,
                entropy=entropy,
            ),
            owner,
            retain,
        )
        self.copy_thread = SimExecutor(random.Random(4), delay_ms_max=1)
        self.writer = SnapshotWriter(
            SnapshotWriterPorts(
                repository=repository,
                hold=self._hold,
                copy_thread=self.copy_thread,
                delete_thread=SimExecutor(random.Random(5), delay_ms_max=1),
                free_bytes=lambda: self.free_bytes,
                reserve_bytes=lambda: self.reserve_bytes,
                clock=self.life.clock,
                on_archived=self.archived.__setitem__,
                is_single_node=self.is_single_node,
            )
        )
        ports = SnapshotSchedulerPorts(
            writer=self.writer,
            processors=lambda: [led.processor for led in self.life.host.partitions],
            touch_partitions=lambda: touch_partitions(self.life.host.gateway),
            read_registers=self._read_registers,
            clock=self.life.clock,
            entropy=entropy,
            backup=self._make_backup(sealed, owner.fingerprint) if self.has_backup else None,
        )
        self.scheduler = SnapshotScheduler(ports, policy, "sim")
        return self.scheduler

    async def _read_registers(self) -> dict[str, Versioned]:
        return dict(self.registers)

    def _make_backup(self, store: SealedStore, fingerprint: str) -> ContinuousBackup:
        self.backup_thread = SimExecutor(random.Random(5), delay_ms_max=1)
        ports = ContinuousBackupPorts(
            store=store,
            thread=self.backup_thread,
            processors=[led.processor for led in self.life.host.partitions],
            current_registers=lambda: self.registers,
            clock=self.life.clock,
            run=Run(self.life.host.metas[0].epoch, self._entropy.bits(64), ()),
        )
        self.backup = ContinuousBackup(ports, fingerprint, 1_000)
        return self.backup

    def _hold(self, partition: PartitionId) -> SimHeldTables:
        harness = self

        class HeldTables(SimHeldTables):
            def copy(self) -> SimImage:
                harness.released_early += self not in harness.held
                if harness.fail_copy is not None:
                    self.release()
                    raise harness.fail_copy
                harness.copied.append(partition)
                self.release()
                return super().copy()

            def release(self) -> None:
                if self in harness.held:
                    harness.held.remove(self)

        held = HeldTables(self.node.tables[partition])
        self.held.append(held)
        return held

    async def work(self) -> None:
        """Sends all requests, and lets them run for a while."""
        await self.accept()
        await asyncio.sleep(2)

    async def accept(self) -> None:
        """Sends all requests, and returns when they are accepted. The tables are not flushed
        yet."""
        for request in self.node.requests:
            accepted = asyncio.Event()
            self.life.host.gateway.propose(
                request.command,
                partition_key_of(request.command.id),
                lambda _outcome, accepted=accepted: accepted.set(),
                lambda error: None,
            )
            await accepted.wait()

    async def take_changed(self, count: int = 1, reason: str = "due") -> SnapshotSet:
        """Takes this many sets, each after a record in every partition. Returns the last."""
        for _ in range(count):
            await schedule_scrub(self.life.host.gateway, None)
            document = await self.scheduler.create(reason)
        return document

    def latest(self, partition: int) -> Latest:
        """Returns the content of ``latest.json``."""
        return decode(self.bucket.objects[latest_key(partition)][0], Latest, "")

    def snapshot_ids(self) -> set[str]:
        """Returns the ids of all snapshots in the store, complete or not."""
        found = (parse_snapshot_key(key) for key in self.bucket.objects)
        return {item[1] for item in found if item is not None}

    def pack_keys(self) -> set[str]:
        """Returns the keys of all packs in the store."""
        return {key for key in self.bucket.objects if parse_pack_key(key) is not None}


def fresh_id(command: Invoke) -> Invoke:
    """Returns the same command with another invocation id."""
    id = make_invocation_id(partition_key_of(command.id), 12345)
    return msgspec.structs.replace(command, id=id)


Body = Callable[[SchedulerHarness], Coroutine[Any, Any, None]]


def play(body: Body, bucket: SimBucket | None = None) -> None:
    async def main(loop: SimLoop) -> None:
        await body(SchedulerHarness(loop, bucket))

    run(1, main)


def ids(document: SnapshotSet) -> set[str]:
    return {member.snapshot.id for member in document.members}
