"""A cluster's backup carries the cluster's time, even if a machine's clock is wrong.

These nodes are set up by ``NodeSnapshots``, as in production, because it chooses the clocks.
"""

import asyncio
import random
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.simulation.harness.cluster.simulated_data_loss import PARTITION, OperatedCluster
from tests.simulation.harness.environment.loop import OWNER, run
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.simulation.harness.environment.ports import SimClock, SimEntropy
from tests.simulation.harness.environment.table_backup import SimHeldTables

from perdure.node.config.model import ClusterConfig, Config, SnapshotsConfig
from perdure.node.runtime import snapshot_setup
from perdure.node.runtime.cluster_runtime import identity_of
from perdure.node.runtime.snapshot_setup import NodeSnapshots, SnapshotContext
from perdure.node.snapshots.formats.log_tail import Tail
from perdure.node.snapshots.restore.log_replay import trace
from perdure.node.snapshots.restore.restore_points import select_backup
from perdure.node.snapshots.sets import repository

pytestmark = pytest.mark.slow

MINUTE_MS = 60_000
MONTH_MS = 30 * 24 * 60 * MINUTE_MS


class SkewedCluster(OperatedCluster):
    """A cluster whose first node, which is its controller, starts with a clock error."""

    def __init__(self, loop, seed):
        super().__init__(loop, seed)
        self.is_flaky = False
        self.error_ms = 0
        self.now_ms = SimClock(loop).now_ms
        self.store = SimObjectStore(SimBucket(now_ms=self.now_ms), random.Random(seed))
        self.snapshots = {}
        self._numbers = count(1)

    def equip(self, life, ports):
        machine, dice = life.machine, random.Random(self.dice.random())
        if machine is self.machines[0]:
            life.clock.offset_ms = self.error_ms
        config = Config(
            cluster=ClusterConfig(members=tuple((each.name, each.host) for each in self.machines)),
            snapshots=SnapshotsConfig(destination="s3://bucket/backups"),
        )
        tables = dict(enumerate(machine.tables))
        context = SnapshotContext(
            identity_of(ports.joined), machine.disk, Path(), tables, life.clock, SimEntropy(dice)
        )
        with patch.object(snapshot_setup, "PoolExecutor", lambda *_: life.make_thread(dice)):
            self.snapshots[life] = NodeSnapshots(config, context, None)
        ports = self.snapshots[life].add_snapshot_ports(ports)
        ports.snapshot_writer.ports = replace(
            ports.snapshot_writer.ports,
            hold=lambda partition: SimHeldTables(tables[partition]),
            reserve_bytes=int,
        )
        return ports

    def on_opened(self, life):
        self.snapshots[life].start(life.host, self.registers, life.supervisor)

    @property
    def scheduler(self):
        return self.snapshots[self.machines[0].life].scheduler

    async def save_change(self):
        """Returns the LSN of a change, once the backup has it."""
        await self.add_until_accepted(next(self._numbers))
        await asyncio.sleep(2)
        await self.eventually(lambda: self.scheduler.statistics().backup.lag_ms == 0)
        return self.lives()[0].host.partitions[PARTITION].processor.store.applied_lsn

    def restored_lsn(self, until_ms):
        backup = select_backup(self.store, None, until_ms)
        tail = backup.tail or Tail(backup.store, backup.document, downloads_max=1)
        return trace(backup.document, list(tail.read()))[0].members[PARTITION].snapshot.lsn


def play(body, seed=1):
    async def main(loop):
        world = SkewedCluster(loop, seed)
        with patch.object(snapshot_setup, "_open_destination", lambda *_: world.store):
            try:
                await body(world)
            finally:
                for life in world.lives():
                    await life.machine.end("kill")

    run(seed, main)


@pytest.mark.parametrize("error_ms", [0, -5 * MINUTE_MS, 5 * MINUTE_MS])
def test_rewind_stops_at_its_time_after_the_controllers_clock_jumps(error_ms):
    async def body(world):
        await world.start()
        await world.save_change()
        world.machines[0].life.clock.offset_ms = error_ms
        await asyncio.sleep(15)
        wanted, until_ms = await world.save_change(), world.now_ms()
        await asyncio.sleep(1)
        latest = await world.save_change()
        assert world.restored_lsn(until_ms) == wanted < latest
        assert world.restored_lsn(world.now_ms()) == latest

    play(body)


@pytest.mark.parametrize(
    ("error_ms", "expected_ms"), [(-5 * MINUTE_MS, 0), (5 * MINUTE_MS, 0), (-8_000, -8_000)]
)
def test_sets_and_snapshots_are_corrected_beyond_ten_seconds(error_ms, expected_ms):
    async def body(world):
        world.error_ms = error_ms
        await world.start()
        await asyncio.sleep(15)
        await world.save_change()
        document = await world.run_inside(world.machines[0].life, world.scheduler.create())
        expected = pytest.approx(world.now_ms() + expected_ms, abs=1_000)
        assert (document.created_ms, document.cut_ms) == (expected, expected)
        assert world.scheduler.statistics().periodic.lag_ms < 1_000

    play(body)


@pytest.mark.parametrize("seed", range(4))
def test_node_that_starts_with_a_fast_clock_expires_nothing_early(seed):
    async def body(world):
        await world.start()
        await world.save_change()
        errors_ms = []

        def note_time(_store, now_ms, _doubts):
            if OWNER.get() is world.machines[0].life:
                errors_ms.append(now_ms - world.now_ms())

        await world.machines[0].end("kill")
        world.error_ms = MONTH_MS
        world.network.distance = lambda _source, _target: 0.1
        with patch.object(repository, "prune_expired", note_time):
            await world.machines[0].start()
            await world.eventually(lambda: errors_ms)
        assert errors_ms == [pytest.approx(0, abs=1_000)]

    play(body, seed)
