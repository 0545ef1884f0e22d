"""Releases the resident pages of a memory-mapped file with ``madvise``.

Once a page of the tables has been accessed, it stays mapped. The process would then appear to use
as much memory as its tables occupy, and the kernel reclaims mapped pages last under memory
pressure. Released pages remain in the page cache, so accessing them again doesn't read the disk.
"""

import ctypes
import os
import sys
from functools import cache
from pathlib import Path
from typing import Any

_MADV_DONTNEED = 4
_SHARED_READ_ONLY = "r--s"


def release_mapped_pages(path: Path) -> int:
    """Releases the resident pages of a file's shared, read-only mappings.

    Any thread may call this, but the file must not be mapped or unmapped concurrently. Returns the
    total size of the mappings in bytes, which is always 0 on systems other than Linux.
    """
    if sys.platform != "linux":
        return 0
    name = os.path.realpath(path)
    released = 0
    with Path("/proc/self/maps").open(encoding="utf-8", errors="surrogateescape") as mappings:
        for line in mappings:
            fields = line.rstrip("\n").split(maxsplit=5)
            # Other kinds of mappings would lose their content.
            if len(fields) == 6 and fields[5] == name and fields[1] == _SHARED_READ_ONLY:
                start, end = (int(number, 16) for number in fields[0].split("-"))
                size = end - start
                if _libc().madvise(ctypes.c_void_p(start), ctypes.c_size_t(size), _MADV_DONTNEED):
                    return 0
                released += size
    return released


@cache
def _libc() -> Any:
    return ctypes.CDLL(None)
