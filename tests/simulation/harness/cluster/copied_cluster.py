"""Restarts a whole simulated cluster from copies of its disks, with the original's bucket.

If the original has backed up more work since, no node may change the backup, trim its log by it or
seed a replica from it. If the copies lack nothing, the backup must carry on.
"""

import asyncio
from dataclasses import dataclass

from tests.simulation.harness.cluster.backed_up_cluster import BackedUpCluster
from tests.simulation.harness.cluster.cluster_snapshots import Known, RestoredWork
from tests.simulation.harness.cluster.restore_monitor import RestoreMonitor
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.object_store import SimBucket
from tests.simulation.harness.node.simulated_node import CAPACITY, PARTITIONS, Violation

from perdure.cluster.control.membership import PARTITIONS_PREFIX
from perdure.cluster.metadata.register_store import Versioned
from perdure.core.errors import PerdureError

_SEEDED = "tables from a snapshot"


@dataclass(frozen=True)
class DiskCopies:
    """All disks and the metadata at one instant, as snapshots of volumes would have them."""

    disks: list[SimDisk]
    tables: list[list[dict[bytes, bytes]]]
    registers: dict[str, Versioned]
    sets: frozenset[str]  # the keys of the sets that existed then

    @staticmethod
    def of(world: BackedUpCluster) -> "DiskCopies":
        return DiskCopies(
            [machine.disk.copy() for machine in world.machines],
            [[dict(each.committed) for each in machine.tables] for machine in world.machines],
            dict(world.registers.values),
            frozenset(key for key in world.bucket.objects if key.startswith("sets/")),
        )


class CopiedCluster(BackedUpCluster):
    """``takeover_delay_s``: how long the copies go on showing the original's segments as open."""

    def __init__(self, before: BackedUpCluster, copies: DiskCopies) -> None:
        super().__init__(before.loop, before.luck.getrandbits(32), before.shape, faults=0)
        self.work, self.trim = RestoredWork(before.work, Known()), before.trim
        self.bucket = SimBucket(now_ms=before.bucket.now_ms, objects=dict(before.bucket.objects))
        self.restores = RestoreMonitor(self.bucket, [])
        self.is_store_faulty = False
        self.takeover_delay_s = self.luck.choice((0, 6))
        self.loses_tables = self.luck.random() < 0.5
        self._copies = copies

    async def make(self) -> None:
        copies, cas = self._copies, self.registers.cas
        self.registers.values.update(copies.registers)
        for machine, disk, contents in zip(self.machines, copies.disks, copies.tables, strict=True):
            machine.disk, disk.capacity = disk, CAPACITY  # It may have been copied while full.
            for tables, content in zip(machine.tables, contents, strict=True):
                is_lost = self.loses_tables and machine is self.machines[-1]
                tables.disk, tables.committed = disk, {} if is_lost else content
        delayed_until = self.loop.time() + self.takeover_delay_s

        async def delay_takeovers(key, expected, value):
            if key.startswith(PARTITIONS_PREFIX):
                await asyncio.sleep(delayed_until - self.loop.time())
            return await cas(key, expected, value)

        self.registers.cas = delay_takeovers

    async def run_outdated(self) -> None:
        """Checks that the copies leave a newer backup alone, even when asked for sets."""
        before = self._read_backup()
        has_newer_set = any(k.startswith("sets/") and k not in self._copies.sets for k in before)
        await self.start()
        for second in range(self.takeover_delay_s + 12):
            life = self.luck.choice(self.lives())
            self.write_through(life)
            if second % 6 == 5:
                life.context.copy().run(life.supervisor.start, "set", self._request_set(life))
            await asyncio.sleep(1)
            if self._read_backup() != before:
                raise Violation("copies: old disks have changed a newer backup")
            schedulers = self.snapshotters.values()
            if any(each.archived_lsn(p) for each in schedulers for p in range(PARTITIONS)):
                raise Violation("copies: a node would trim its log by a foreign backup")
            if has_newer_set and self.happened[_SEEDED]:
                raise Violation("copies: a replica was seeded from a foreign backup")
        if self._has_leaders():  # Otherwise, a partition may need a snapshot that is gone.
            await self.until(self._do_all_refuse, "every node reports the conflict")
        await self.kill_all()

    async def run_current(self) -> None:
        """Checks that copies which lack nothing go on backing up."""
        await self.start()
        await self.until(self._has_leaders, "every partition has one leader")
        await self.write_until_saved()
        await self.kill_all()

    def _do_all_refuse(self) -> bool:
        return all(self.snapshotters[life].has_conflict for life in self.lives())

    def _read_backup(self) -> dict[str, bytes]:
        objects = self.bucket.objects.items()
        return {k: v[0] for k, v in objects if k.startswith(("log/", "sets/", "p/", "chain"))}

    async def _request_set(self, life) -> None:
        try:
            await self.snapshotters[life].create()
        except PerdureError as error:
            self.happened[f"no set: {error.code}"] += 1


class CopyingCluster(BackedUpCluster):
    """In some seeds, the disks are copied before, during or after the faults, and started later."""

    def __init__(self, *arguments, **options) -> None:
        super().__init__(*arguments, **options)
        self._copies: DiskCopies | None = None
        self._copied = self.luck.choice(("never", "never", "never", "early", "late", "last"))

    async def disturb(self) -> None:
        if self._copied != "early":
            return await super().disturb()
        timer = self.loop.call_later(self.luck.uniform(0, 20), self._copy)
        await super().disturb()
        return timer.cancel()

    async def _check_tables(self) -> None:
        await super()._check_tables()
        if self._copied in ("early", "late"):
            self._copies = self._copies or DiskCopies.of(self)
            await self.write_until_saved()
            await self.kill_all()  # A clean stop would close the segments.
        elif self._copied == "last":
            await self.kill_all()
            self._copy()

    async def run(self) -> None:
        await super().run()
        if self._copies is not None:
            copied = CopiedCluster(self, self._copies)
            await (copied.run_current() if self._copied == "last" else copied.run_outdated())
            self.happened[f"restart from {self._copied} copies"] += 1

    def _copy(self) -> None:
        self._copies = DiskCopies.of(self)
