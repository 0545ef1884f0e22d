"""Places an LMDB environment's lock file in memory, so that a full disk can't cause a crash.

LMDB writes to its lock file through a memory map. If such a write needs a new block on a full disk,
the process is killed by SIGBUS. Most file systems need a block on the first write to a page, and
btrfs needs one after every sync. Only one process opens an environment for writing, so the lock
file doesn't have to be visible to others.
"""

import os
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

_NAME = "lock.mdb"
_DESCRIPTORS = Path("/proc/self/fd")
_MEMORY = "/dev/shm"


@contextmanager
def lock_file_in_memory(folder: Path) -> Generator[None]:
    """Keeps LMDB's lock file in memory instead of on disk.

    Open the LMDB environment inside the ``with`` block. The in-memory file outlives the block,
    because LMDB keeps it mapped. If the system doesn't support in-memory files, LMDB creates a
    regular lock file.
    """
    path = folder / _NAME
    descriptor = _link_memory(path)
    try:
        yield
    finally:
        if descriptor is not None:
            path.unlink(missing_ok=True)
            os.close(descriptor)


def _link_memory(path: Path) -> int | None:
    """Links ``path`` to a new in-memory file. Returns its descriptor, or None on failure."""
    if sys.platform != "linux" or not _DESCRIPTORS.exists():
        return None
    try:
        descriptor = _create_in_memory()
    except OSError:
        return None
    try:
        path.unlink(missing_ok=True)
        path.symlink_to(_DESCRIPTORS / str(descriptor))
    except OSError:  # the disk is full, or the folder doesn't exist yet
        os.close(descriptor)
        return None
    return descriptor


def _create_in_memory() -> int:
    """Creates an anonymous in-memory file, and returns its descriptor."""
    if sys.platform != "linux":
        raise OSError("anonymous in-memory files require Linux")
    if hasattr(os, "memfd_create"):
        return os.memfd_create("perdure-lock", os.MFD_CLOEXEC)
    # conda-forge builds Python for older systems, without memfd_create.
    return os.open(_MEMORY, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
