"""Checks whether the data directory's file system is unsafe or needs extra free space."""

import re
from collections.abc import Iterator
from pathlib import Path

from perdure.cli.operations.diagnostics.findings import Finding, Level, ok
from perdure.storage.disk import copies_on_write

_MOUNTS = Path("/proc/self/mountinfo")
# LMDB needs a coherent memory map and working locks, which these don't guarantee.
_NETWORK_KINDS = frozenset(
    [
        *("9p", "afs", "beegfs", "ceph", "ceph-fuse", "cifs", "gcsfuse", "glusterfs", "gpfs"),
        *("juicefs", "lustre", "nfs", "nfs4", "rclone", "s3fs", "smb3", "smbfs", "sshfs"),
    ]
)
# Whether these are safe depends on their implementation. The last two are VM shared folders.
_FUSE_KINDS = frozenset({"fuse", "fuseblk", "vboxsf", "virtiofs"})
_LOCAL_KINDS = frozenset({"bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "jfs", "xfs"})
_TEMPORARY_KINDS = frozenset({"overlay", "ramfs", "tmpfs"})
_MOVE = "stop the node, and move its data directory to a local disk or a block volume"
_OCTAL = re.compile(r"\\([0-7]{3})")


def check_file_system(folder: Path) -> Iterator[Finding]:
    """Checks that ``folder``, which must exist, is on a file system suitable for a node's data.

    Yields nothing if the file system type can't be determined, for example outside Linux.
    """
    kind = file_system_of(folder.resolve(), _read_mounts())
    if kind is None:
        return
    if kind.removeprefix("fuse.") in _NETWORK_KINDS:
        yield Finding(
            Level.CRITICAL,
            "file system",
            f"{kind} is a network file system, which LMDB doesn't support: the tables could "
            "be corrupted",
            str(folder),
            _MOVE,
        )
    elif kind.partition(".")[0] in _FUSE_KINDS:
        problem = f"{kind} may not provide the memory maps, locks and syncs that LMDB relies on"
        yield Finding(Level.WARNING, "file system", problem, str(folder), _MOVE)
    elif kind == "btrfs" and copies_on_write(folder):
        yield Finding(
            Level.WARNING,
            "file system",
            "btrfs uses copy-on-write, which slows down the log and can make the file system "
            "read-only when the disk is full",
            str(folder),
            "stop the node, rename its data directory, create a new one with `mkdir` and `chattr "
            "+C`, and copy the files with `cp -a --reflink=never OLD/. NEW/`",
        )
    elif kind == "zfs":
        yield Finding(
            Level.NOTE,
            "file system",
            "ZFS uses copy-on-write, so even overwriting data requires free space",
            str(folder),
            "keep at least 20% of the pool free, and set up an alert for its free space",
        )
    elif kind in _LOCAL_KINDS:
        yield ok("file system", kind, str(folder))
    else:
        problem = (
            f"{kind} loses its files when the container is replaced or the machine restarts"
            if kind in _TEMPORARY_KINDS
            else f"{kind} isn't known to be safe for LMDB"
        )
        yield Finding(Level.NOTE, "file system", problem, str(folder), f"in production, {_MOVE}")


def file_system_of(folder: Path, mounts: str) -> str | None:
    """Returns the type of a folder's file system, given the contents of ``mountinfo``."""
    found: tuple[int, str] | None = None
    for line in mounts.splitlines():
        place, _, source = line.partition(" - ")
        fields = place.split(" ")
        if len(fields) < 5 or not source:
            continue
        point = Path(_OCTAL.sub(lambda match: chr(int(match[1], 8)), fields[4]))
        # Prefer the deepest mount point. A later mount hides an earlier one at the same path.
        if folder.is_relative_to(point) and (found is None or len(point.parts) >= found[0]):
            found = len(point.parts), source.split(" ")[0]
    return found[1] if found is not None else None


def _read_mounts() -> str:
    try:
        return _MOUNTS.read_text(errors="surrogateescape")
    except OSError:  # not on Linux
        return ""
