"""The model of a drive with a volatile write cache.

A write is durable once a later flush has completed. Until then it is visible to reads, but a power
cut may lose all or part of it.
"""

import os
import random
from enum import StrEnum
from typing import NamedTuple


class Tear(StrEnum):
    """Which unflushed writes survive a cut. The last three keep a random half."""

    NONE = "none"
    ALL = "all"
    WRITES = "writes"
    BLOCKS = "blocks"
    SECTORS = "sectors"


_UNIT_BYTES = {Tear.BLOCKS: 4096, Tear.SECTORS: 512}
# btrfs overwrites its 4 KiB superblock in place, and can't be mounted if that write is torn.
_BTRFS_MAGIC, _BTRFS_MAGIC_OFFSET = b"_BHRfS_M", 0x40


class _Write(NamedTuple):
    offset: int
    old: bytes
    new: bytes


class Drive:
    """A drive whose content is the open image file ``descriptor``.

    After a cut it still accepts writes, so that its file system can be unmounted without errors.
    ``power_on`` discards them.
    """

    def __init__(self, descriptor: int) -> None:
        self.size = os.fstat(descriptor).st_size
        self.flushes = 0
        self.failed_writes = 0
        self._descriptor = descriptor
        self._cache: list[_Write] = []
        self._cached_at_cut: int | None = None
        self._flushes_until_cut: int | None = None
        self._awaited_content = b""
        self._failing_content = b""
        self._failures_left = 0

    @property
    def is_cut(self) -> bool:
        return self._cached_at_cut is not None

    def read(self, offset: int, size: int) -> bytes:
        return os.pread(self._descriptor, size, offset)

    def write(self, offset: int, content: bytes) -> bool:
        """Writes to the cache. Returns False if the write fails, in which case it has no effect."""
        if self._failures_left and self._failing_content in content:
            self._failures_left -= 1
            self.failed_writes += 1
            return False
        if self._awaited_content in content:
            self._awaited_content = b""
        old = self.read(offset, len(content))
        if old != content:  # Zero-filling a log file leaves the image sparse.
            self._cache.append(_Write(offset, old, content))
            os.pwrite(self._descriptor, content, offset)
        return True

    def flush(self) -> bool:
        """Makes the cached writes durable. Returns False if the power is cut, now or earlier."""
        if self._flushes_until_cut is not None and not self._awaited_content:
            self._flushes_until_cut -= 1
            if self._flushes_until_cut == 0:
                self.cut()
        if self.is_cut:
            return False
        self._cache.clear()
        self.flushes += 1
        return True

    def aim(self, flush: int, after: bytes = b"") -> None:
        """Plans a cut during the given flush, counting from 1.

        The count starts now, or with the first write that contains ``after``.
        """
        assert flush >= 1
        self._flushes_until_cut, self._awaited_content = flush, after

    def fail_writes(self, containing: bytes, count: int) -> None:
        """Fails the next ``count`` writes that contain these bytes, replacing any earlier plan."""
        self._failing_content, self._failures_left = containing, count

    def cut(self) -> None:
        if not self.is_cut:
            self._cached_at_cut = len(self._cache)
        self._flushes_until_cut, self._failures_left = None, 0

    def power_on(self, tear: Tear, dice: random.Random) -> int:
        """Leaves only what survives the cut in the image. Returns how many bytes were at risk."""
        assert self.is_cut
        for write in reversed(self._cache):
            os.pwrite(self._descriptor, write.old, write.offset)
        unflushed = self._cache[: self._cached_at_cut]
        for offset, _, content in unflushed:
            is_atomic = content.startswith(_BTRFS_MAGIC, _BTRFS_MAGIC_OFFSET)
            unit = len(content) if is_atomic else _UNIT_BYTES.get(tear, len(content))
            for start in range(0, len(content), unit):
                if tear is Tear.ALL or (tear is not Tear.NONE and dice.random() < 0.5):
                    os.pwrite(self._descriptor, content[start : start + unit], offset + start)
        self._cache, self._cached_at_cut = [], None
        return sum(len(write.new) for write in unflushed)
