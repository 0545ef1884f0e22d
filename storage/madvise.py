"""Advises the kernel about a memory-mapped file with ``madvise``. Only Linux gets any advice."""

import ctypes
import mmap
import os
import sys
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

_SHARED_READ_ONLY = "r--s"


class Mapping(NamedTuple):
    """A range of this process's addresses. It is valid until the file is unmapped."""

    address: int
    size: int

    def set_readahead(self, *, is_enabled: bool) -> None:
        """Sets whether a page fault, on any thread, also reads the surrounding pages."""
        self.advise(mmap.MADV_NORMAL if is_enabled else mmap.MADV_RANDOM)

    def request(self, offset: int, size: int) -> bool:
        """Returns whether a range is in the page cache. If not, the kernel starts to read it."""
        if offset + size > self.size:
            return False
        start = offset - offset % mmap.PAGESIZE
        pages = Mapping(self.address + start, offset + size - start)
        states = ctypes.create_string_buffer(-(-pages.size // mmap.PAGESIZE))
        has_failed = _mincore()(pages.address, pages.size, states)
        if not has_failed and all(state & 1 for state in states.raw):
            return True
        pages.advise(mmap.MADV_WILLNEED)
        return False

    def read(self, offset: int, size: int) -> bytes:
        """Copies a range for which ``request`` has returned True."""
        return ctypes.string_at(self.address + offset, size)

    def advise(self, advice: int) -> bool:
        """Calls ``madvise``, and returns whether the kernel accepted the advice."""
        return not _libc().madvise(
            ctypes.c_void_p(self.address), ctypes.c_size_t(self.size), advice
        )


def find_mappings(path: Path) -> list[Mapping]:
    """Returns a file's shared, read-only mappings, or none on systems other than Linux."""
    if sys.platform != "linux":
        return []
    name = os.path.realpath(path)
    mappings = []
    with Path("/proc/self/maps").open(encoding="utf-8", errors="surrogateescape") as lines:
        for line in lines:
            if name not in line:  # Libraries add hundreds of lines, which are slow to split.
                continue
            fields = line.rstrip("\n").split(maxsplit=5)
            # Other kinds of mappings would lose their content when their pages are released.
            if len(fields) == 6 and fields[5] == name and fields[1] == _SHARED_READ_ONLY:
                start, end = (int(number, 16) for number in fields[0].split("-"))
                mappings.append(Mapping(start, end - start))
    return mappings


def release_mapped_pages(path: Path) -> int:
    """Releases the resident pages of a file's mappings, and returns their total size in bytes.

    Once a page of the tables has been accessed, it stays mapped. The process would then appear to
    use as much memory as its tables occupy, and the kernel reclaims mapped pages last under memory
    pressure. Released pages remain in the page cache, so accessing them doesn't read the disk.

    Any thread may call this, but the file must not be mapped or unmapped concurrently.
    """
    return sum(each.size for each in find_mappings(path) if each.advise(mmap.MADV_DONTNEED))


@cache
def _libc() -> Any:
    return ctypes.CDLL(None)


@cache
def _mincore() -> Any:
    """Returns ``mincore``. It keeps the GIL, which can take milliseconds to get back."""
    signature = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p)
    return signature(("mincore", _libc()))
