"""What snapshot sets cost on a disk with little room: their copies, and growth while pinned.

The simulated tables are tiny, so their sizes are made up. ``LimitedDisk`` raises if a set takes the
disk below its reserve, fills a memory map while it waits for the store, or leaves something behind.
"""

import asyncio
import random
from collections import Counter
from functools import partial

from msgspec.structs import replace
from tests.simulation.harness.environment.ports import SimTables
from tests.simulation.harness.environment.table_backup import SimHeldTables, SimImage

from perdure.core.ids import PartitionId
from perdure.core.limits import MIB
from perdure.node.snapshots.sets.writer import SnapshotWriter

RESERVE_BYTES = 200 * MIB
TABLE_BYTES = 100 * MIB


class CallsAffected(AssertionError):
    """A set made the node reject or delay calls."""


class LimitedDisk:
    """Replaces the disk that ``writer`` copies ``tables`` to."""

    def __init__(
        self,
        writer: SnapshotWriter,
        tables: list[SimTables],
        dice: random.Random,
        happened: Counter[str],
    ) -> None:
        self.room_bytes = 10 * TABLE_BYTES  # above the reserve, if there are no copies
        self.headroom_bytes = 10 * TABLE_BYTES  # in the map of a file that has just been pinned
        self.step_bytes_max = 30 * MIB  # how much a commit may grow a pinned file
        self.pins: dict[int, _Pin] = {}
        self.copies: list[_Copy] = []
        self.unlinked: list[_Copy] = []  # copies that have left their folders but still use space
        self.happened = happened
        self._writer, self._tables, self._dice = writer, tables, dice
        writer.ports = replace(
            writer.ports,
            hold=self._hold,
            free_bytes=self._free_bytes,
            reserve_bytes=lambda: RESERVE_BYTES,
        )
        for partition, each in enumerate(tables):
            each.on_commit = partial(self._on_commit, partition)

    def grow(self, partition: int, size: int) -> None:
        """Grows a pinned file, and has the writer check its room as after a flush."""
        pin = self.pins[partition]
        if pin.grown_bytes + size > self.headroom_bytes and pin.is_waiting:
            raise CallsAffected(f"the map of partition {partition} is full")
        pin.grown_bytes += size
        self.room_bytes -= size
        self.happened["grown while pinned"] += 1
        if self.room_bytes < 0:
            raise CallsAffected("pinned tables have grown into the reserve")
        asyncio.get_running_loop().call_soon(self._writer.check_copies)

    def _free_bytes(self) -> int:
        return RESERVE_BYTES + self.room_bytes - TABLE_BYTES * len(self.copies + self.unlinked)

    def _on_commit(self, partition: int) -> None:
        if partition in self.pins:
            self.grow(partition, self._dice.randint(0, self.step_bytes_max))

    def _hold(self, partition: PartitionId) -> "_Pin":
        assert partition not in self.pins, "an earlier set has left its tables pinned"
        assert not self.copies, "an earlier set has left a copy behind"
        pin = self.pins[partition] = _Pin(self, partition, self._tables[partition])
        return pin


class _Copy(SimImage):
    size = TABLE_BYTES
    disk: LimitedDisk

    def unlink(self) -> None:
        if any(each is self for each in self.disk.copies):
            self.disk.copies = [each for each in self.disk.copies if each is not self]
            self.disk.unlinked.append(self)

    def discard(self) -> None:
        self.unlink()
        self.disk.unlinked = [each for each in self.disk.unlinked if each is not self]
        for pin in self.disk.pins.values():
            pin.is_overtaken = True


class _Pin(SimHeldTables):
    size = TABLE_BYTES
    is_overtaken = False  # True once another partition has been uploaded

    def __init__(self, disk: LimitedDisk, partition: int, tables: SimTables) -> None:
        super().__init__(tables)
        self._disk, self._partition = disk, partition

    @property
    def can_grow(self) -> bool:
        return self.grown_bytes < self._disk.headroom_bytes // 2

    @property
    def is_waiting(self) -> bool:
        """True if the pin is waiting for an upload, rather than for the local disk."""
        disk = self._disk
        return bool(disk.copies) and disk.room_bytes < TABLE_BYTES * (len(disk.pins) + 1)

    def copy(self) -> SimImage:
        disk = self._disk
        assert disk.pins.get(self._partition) is self, "released tables were copied"
        image = super().copy()
        copy = _Copy(image.content, image.meta)
        copy.disk = disk
        disk.happened["copied after an upload"] += self.is_overtaken
        disk.copies.append(copy)
        self.release()
        return copy

    def release(self) -> None:
        if self._disk.pins.get(self._partition) is self:
            del self._disk.pins[self._partition]
