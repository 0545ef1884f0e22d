"""Holds a running node's tables in the page cache, or removes them from it."""

import ctypes
import mmap
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.volume.fill import table_files
from bench.volume.page_cache import evict

_MAP_LOCKED = 0x2000
_SYS_PROCESS_MADVISE = 440
_MADV_PAGEOUT = 21


@contextmanager
def cached_tables(folder: Path) -> Iterator[None]:
    """Locks the tables in memory, because some machines evict idle pages even if memory is free."""
    with ExitStack() as stack:
        for path in table_files(folder):
            with path.open("rb") as file:
                flags = mmap.MAP_SHARED | _MAP_LOCKED
                stack.enter_context(mmap.mmap(file.fileno(), 0, flags, mmap.PROT_READ))
        yield


def evict_tables(folder: Path, pid: int) -> None:
    """Removes the tables from the page cache, including the pages that a process has mapped."""
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        if line.endswith("/data.mdb"):
            start, end = (int(each, 16) for each in line.split()[0].split("-"))
            _page_out(pid, start, end - start)
    for file in table_files(folder):
        evict(file)


def _page_out(pid: int, address: int, size: int) -> None:
    libc, process = ctypes.CDLL(None, use_errno=True), os.pidfd_open(pid)
    try:
        vector = (ctypes.c_size_t * 2)(address, size)
        arguments = process, vector, ctypes.c_size_t(1), _MADV_PAGEOUT, 0
        if libc.syscall(_SYS_PROCESS_MADVISE, *arguments) < 0:
            raise OSError(ctypes.get_errno(), "process_madvise can't evict the tables")
    finally:
        os.close(process)
