"""A simulated disk: a power loss may drop, tear or reorder everything that was not synced.

Each file has a cache, which reads see, and a platter, which survives a power loss. Both consist of
sectors, and a sector is written completely or not at all. New names, renames and removals reach the
platter in order. Only a sync of the folder guarantees that. After a failed sync the kernel treats
the pages as clean: reads see them until the power is lost, and no later sync writes them.

A machine keeps its disk. Each kill or power loss ends one *life* of the machine, after which open
files are invalid.
"""

import errno
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from perdure.core.limits import SECTOR_BYTES
from perdure.storage.disk import DiskFullError
from perdure.storage.memory import MemoryDisk, MemoryFile, folder_of


class PowerLoss(SystemExit):
    """The machine lost its power. Derives from SystemExit, so event loops raise it at once."""


class _Inode(MemoryFile):
    """A file with its platter. ``number`` sorts files in the same order in each run."""

    def __init__(self, number: int, content: bytes = b"", *, is_durable: bool = False) -> None:
        super().__init__(content)
        self.number = number
        self.platter = bytearray(content) if is_durable else bytearray()
        self.dirty = set[int]()

    def write(self, parts: Sequence[bytes], offset: int) -> None:
        super().write(parts, offset)
        end = offset + sum(map(len, parts))
        self.dirty.update(range(offset // SECTOR_BYTES, -(-end // SECTOR_BYTES)))

    def persist(self, sectors: list[int]) -> None:
        for sector in sectors:
            start = sector * SECTOR_BYTES
            content = self.content[start : start + SECTOR_BYTES]
            end = start + len(content)
            if end > len(self.platter):
                self.platter.extend(bytes(end - len(self.platter)))
            self.platter[start:end] = content

    def sync(self) -> None:
        self.persist(sorted(self.dirty))
        self.dirty.clear()

    def lose_cache(self) -> None:
        """Makes reads see the platter."""
        super().__init__(bytes(self.platter))
        self.dirty.clear()


@dataclass(frozen=True)
class _Rename:
    source: str
    target: str


@dataclass(frozen=True)
class _Link:
    name: str
    inode: _Inode


@dataclass(frozen=True)
class _Unlink:
    name: str


_FolderOperation = _Rename | _Link | _Unlink


class SimFile:
    """An open file, valid for one life of the machine."""

    def __init__(self, disk: "SimDisk", inode: _Inode) -> None:
        self._disk = disk
        self._life = disk.life
        self._inode = inode

    def write(self, parts: Sequence[bytes], offset: int) -> None:
        self._check()
        if self._disk.copies_on_write:
            self._disk.check_room(sum(map(len, parts)))
        self._inode.write(parts, offset)
        self._disk.step()

    def read(self, size: int, offset: int) -> bytes:
        self._check()
        return self._inode.read(size, offset)

    def size(self) -> int:
        self._check()
        return self._inode.size()

    def truncate(self, size: int) -> None:
        self._check()
        self._inode.truncate(size)
        del self._inode.platter[size:]
        self._disk.step()

    def sync_data(self) -> None:
        self._check()
        self._disk.sync_inode(self._inode)

    def close(self) -> None:
        """Does nothing: there is no handle to release."""

    def _check(self) -> None:
        if self._life != self._disk.life:
            raise PowerLoss("a handle of an earlier life")


class SimDisk(MemoryDisk):
    """Implements ``storage.disk.Disk``. All randomness comes from ``dice``."""

    def __init__(self, dice: random.Random, capacity: int = 1 << 40) -> None:
        super().__init__()
        self._dice = dice
        self.capacity = capacity
        self.copies_on_write = False  # like btrfs: existing blocks can't be overwritten in place
        self.life = 0
        self.steps = 0
        self.power_loss_at: int | None = None  # the step at which the power is lost
        self._inodes = 0
        self.sync_failure_at: int | None = None  # the sync, counted from now, that fails
        self.on_sync: Callable[[], None] = lambda: None
        self._files: dict[str, _Inode] = {}
        self._platter_names: dict[str, _Inode] = {}
        self._pending: dict[str, list[_FolderOperation]] = {}

    # --- The end of a life ----------------------------------------------------------------------

    def lose_power(self) -> None:
        """Loses a random part of what was not synced. The next life sees the platter."""
        for operations in self._pending.values():
            for operation in operations[: self._dice.randint(0, len(operations))]:
                _perform(self._platter_names, operation)
        self._pending.clear()
        chance = self._dice.choice((0.0, 0.2, 0.5, 0.8, 1.0))
        everything = {*self._files.values(), *self._platter_names.values()}
        for inode in sorted(everything, key=lambda inode: inode.number):
            inode.persist([s for s in sorted(inode.dirty) if self._dice.random() < chance])
        for inode in everything:
            inode.lose_cache()
        self._files = dict(self._platter_names)
        self.kill()

    def kill(self) -> None:
        """Ends the process. The machine keeps running, with all data in its cache."""
        self.life += 1
        self.power_loss_at = self.sync_failure_at = None

    def step(self) -> None:
        """Counts an operation. The power is lost here if that was planned."""
        self.steps += 1
        if self.power_loss_at is not None and self.steps >= self.power_loss_at:
            self.power_loss_at = None
            raise PowerLoss(f"at disk step {self.steps}")

    # --- storage.disk.Disk ----------------------------------------------------------------------

    def open(self, name: str) -> SimFile:
        return SimFile(self, self._files[name])

    def create_zeroed(self, name: str, size: int) -> SimFile:
        if name in self._files:
            raise FileExistsError(name)
        self.check_room(size)
        inode = self._new_inode(b"")
        self._change(_Link(name, inode))
        half = size // 2
        inode.write([bytes(half)], 0)
        self.step()
        inode.write([bytes(size - half)], half)
        self.sync_inode(inode)
        self.sync_folder(folder_of(name))
        return SimFile(self, inode)

    def allocate(self, name: str, size: int) -> None:
        if name in self._files:
            raise FileExistsError(name)
        self.check_room(size)
        self._change(_Link(name, self._new_inode(bytes(size), is_durable=True)))

    def replace(self, name: str, content: bytes) -> None:
        self.check_room(len(content))
        inode = self._new_inode(b"")
        temporary = name + ".tmp"
        if temporary in self._files:
            self._change(_Unlink(temporary))
        self._change(_Link(temporary, inode))
        inode.write([content], 0)
        self.sync_inode(inode)
        self._change(_Rename(temporary, name))
        self.sync_folder(folder_of(name))

    def rename(self, source: str, target: str) -> None:
        self._change(_Rename(source, target))

    def remove(self, name: str) -> None:
        self._change(_Unlink(name))

    def sync_folder(self, name: str) -> None:
        self.step()
        for operation in self._pending.pop(name, []):
            _perform(self._platter_names, operation)
        self.step()

    def free_bytes(self) -> int:
        return self.capacity - sum(inode.size() for inode in self._files.values())

    def capacity_bytes(self) -> int:
        return self.capacity

    # --- For tests ------------------------------------------------------------------------------

    def flip(self, name: str, offset: int, mask: int) -> None:
        """Changes bits of a file, in the cache and on the platter."""
        inode = self._files[name]
        inode.content[offset] ^= mask
        if offset < len(inode.platter):
            inode.platter[offset] ^= mask

    def is_dirty(self, prefix: str) -> bool:
        """True if a file with this prefix has unsynced content."""
        return any(node.dirty for name, node in self._files.items() if name.startswith(prefix))

    def overwrite(self, name: str, content: bytes) -> None:
        """Replaces a file's content, durably and at once."""
        self._files[name] = self._platter_names[name] = self._new_inode(content, is_durable=True)

    def copy(self) -> "SimDisk":
        """Returns another disk with the same content, all of it durable."""
        copied = SimDisk(self._dice, self.capacity)
        copied._folders |= self._folders
        for name, inode in self._files.items():
            copied.overwrite(name, bytes(inode.content))
        return copied

    # --- Inside ---------------------------------------------------------------------------------

    def sync_inode(self, inode: _Inode) -> None:
        """Syncs a file's content, or fails if that was planned."""
        self.step()
        self.on_sync()
        if self.sync_failure_at is not None:
            self.sync_failure_at -= 1
            if self.sync_failure_at < 0:
                self.sync_failure_at = None
                inode.persist([s for s in sorted(inode.dirty) if self._dice.random() < 0.5])
                inode.dirty.clear()
                raise OSError(errno.EIO, "simulated sync failure")
        inode.sync()
        self.step()

    def _new_inode(self, content: bytes, *, is_durable: bool = False) -> _Inode:
        self._inodes += 1
        return _Inode(self._inodes, content, is_durable=is_durable)

    def check_room(self, size: int) -> None:
        if size > self.free_bytes():
            raise DiskFullError(errno.ENOSPC, "simulated disk full")

    def _change(self, operation: _FolderOperation) -> None:
        _perform(self._files, operation)
        name = operation.target if isinstance(operation, _Rename) else operation.name
        self._pending.setdefault(folder_of(name), []).append(operation)
        self.step()


def _perform(names: dict[str, _Inode], operation: _FolderOperation) -> None:
    match operation:
        case _Link():
            names[operation.name] = operation.inode
        case _Unlink():
            del names[operation.name]
        case _Rename():
            names[operation.target] = names.pop(operation.source)
