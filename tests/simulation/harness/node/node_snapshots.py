"""Simulates a node that loses its power while it takes snapshots, with an unreliable object store.

``bucket_watch.py`` checks the bucket, in addition to the checks of the node itself.
"""

import asyncio
import random
from dataclasses import dataclass, field

from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.environment.object_store import (
    BucketFaults,
    SimBucket,
    SimObjectStore,
)
from tests.simulation.harness.environment.ports import SimEntropy
from tests.simulation.harness.environment.table_backup import (
    SMALL_CHUNKS,
    SimHeldTables,
    no_registers,
)
from tests.simulation.harness.node.bucket_watch import BucketWatch
from tests.simulation.harness.node.simulated_node import PARTITIONS, Faults, NodeLife, SimulatedNode

from perdure.core.errors import PerdureError
from perdure.core.limits import DISK_FREE_BYTES_MIN
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner
from perdure.node.snapshots.policy import SnapshotPolicy
from perdure.node.snapshots.scheduler import SnapshotScheduler
from perdure.node.snapshots.scheduler_ports import SnapshotSchedulerPorts
from perdure.node.snapshots.sets.repository import RepositoryPorts, SnapshotRepository
from perdure.node.snapshots.sets.writer import SnapshotWriter, SnapshotWriterPorts
from perdure.node.upkeep.scrubber import touch_partitions


@dataclass
class NodeWithSnapshots(SimulatedNode):
    """The node of one seed. ``sets``: names of all complete sets."""

    bucket: SimBucket = field(default_factory=SimBucket)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.luck = random.Random(self.seed)  # the node's own ``dice`` stay as they are
        self.watch = BucketWatch(self.bucket)

    @property
    def sets(self) -> set[str]:
        return self.watch.sets

    def make_life(self, faults: Faults, loop: SimLoop) -> NodeLife:
        return SnapshotNodeLife(self, faults, loop)

    def run(self, lives: int) -> str:
        found = super().run(lives)
        self.watch.raise_violation()
        return found


class SnapshotNodeLife(NodeLife):
    """One run of the node's process, with a snapshot scheduler."""

    world: NodeWithSnapshots

    async def boot(self) -> None:
        await super().boot()
        world = self.world
        luck = random.Random(world.luck.getrandbits(64))
        world.bucket.now_ms = self.clock.now_ms
        world.bucket.waiting.clear()  # requests of an earlier life
        entropy = SimEntropy(luck)
        repository = SnapshotRepository(
            RepositoryPorts(
                store=SimObjectStore(world.bucket, luck, self._draw_faults(luck)),
                threads=self._make_thread(),
                clock=self.clock,
                entropy=entropy,
                sizes=SMALL_CHUNKS,
            ),
            SnapshotOwner(
                fingerprint=self.host.identity.fingerprint.hex(),
                cluster="sim",
                partition_count=PARTITIONS,
                software="sim",
            ),
            retain=luck.choice((1, 2)),
        )
        writer = SnapshotWriter(
            SnapshotWriterPorts(
                repository=repository,
                hold=lambda partition: SimHeldTables(world.tables[partition]),
                copy_thread=(thread := self._make_thread()),
                delete_thread=thread,
                free_bytes=world.disk.free_bytes,
                reserve_bytes=lambda: DISK_FREE_BYTES_MIN,
                clock=self.clock,
            )
        )
        ports = SnapshotSchedulerPorts(
            writer=writer,
            processors=lambda: [led.processor for led in self.host.partitions],
            touch_partitions=lambda: touch_partitions(self.host.gateway),
            read_registers=no_registers,
            clock=self.clock,
            entropy=entropy,
        )
        policy = SnapshotPolicy(interval_ms=None, records=luck.choice((1, 10)))
        self.snapshotter = SnapshotScheduler(ports, policy, "sim")
        # Referenced here, because asyncio keeps only weak references to tasks.
        self._background = [
            asyncio.ensure_future(self.snapshotter.run()),
            asyncio.ensure_future(self._create_often(luck)),
        ]

    async def _create_often(self, luck: random.Random) -> None:
        """Keeps requesting snapshots, as an operator can."""
        while True:
            await asyncio.sleep(luck.choice((0.01, 0.1, 0.5)))
            try:
                await self.snapshotter.create()
                self.world.happened["set taken"] += 1
            except PerdureError:
                self.world.happened["set failed"] += 1

    def _draw_faults(self, luck: random.Random) -> BucketFaults:
        return BucketFaults() if luck.random() < 0.5 else BucketFaults.draw(luck)
