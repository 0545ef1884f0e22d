"""A file system abstraction with positional I/O, explicit syncs and atomic renames.

Data that must survive a power loss is written through this interface, so that the simulator can
substitute a disk that loses, tears and reorders unsynced writes. Partition tables are the
exception, because LMDB syncs its own files.
"""

import errno
import fcntl
import os
import stat
import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

# Files and folders hold users' data, so only the user that runs perdure may read them.
_FILE_MODE = 0o600
_FOLDER_MODE = 0o700
LOCK = "LOCK"
# Linux's FS_IOC_GETFLAGS, FS_IOC_SETFLAGS and FS_NOCOW_FL, which the standard library lacks.
_GET_FLAGS, _SET_FLAGS, _NO_COPY_ON_WRITE = 0x8008_6601, 0x4008_6602, 0x0080_0000
_IOV_MAX = 1024
_ZEROS = bytes(1024 * 1024)
_UNSUPPORTED = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})
_NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})
_NO_DESCRIPTORS = frozenset({errno.EMFILE, errno.ENFILE})


class DiskFullError(OSError):
    """Raised if a write fails because the disk is full or the user's quota is exhausted."""


class File(Protocol):
    """An open file with positional I/O. Offsets are in bytes from the start of the file."""

    def write(self, parts: Sequence[bytes], offset: int) -> None:
        """Writes all ``parts`` consecutively at ``offset``, or raises ``OSError``.

        Raises:
            DiskFullError: The disk is full, and the write may be partial. On copy-on-write file
                systems such as btrfs and ZFS, even an overwrite can fail this way.
        """
        ...

    def read(self, size: int, offset: int) -> bytes:
        """Reads ``size`` bytes, or fewer at the end of the file."""
        ...

    def size(self) -> int: ...

    def truncate(self, size: int) -> None:
        """Truncates and syncs the file."""
        ...

    def sync_data(self) -> None:
        """Syncs the file's content and the metadata needed to read it, like ``fdatasync``."""
        ...

    def close(self) -> None: ...


class Disk(Protocol):
    """File operations within one directory tree, which may be real, in memory or simulated.

    Names are paths relative to the root of the tree, with ``/`` as the separator.
    """

    def make_folder(self, name: str) -> None:
        """Creates a folder and any missing parents, like ``mkdir -p``, and syncs them to disk."""
        ...

    def list_folder(self, name: str) -> list[str]:
        """Returns the names of a folder's entries, sorted."""
        ...

    def exists(self, name: str) -> bool: ...

    def open(self, name: str) -> File:
        """Opens an existing file for reading and overwriting."""
        ...

    def create_zeroed(self, name: str, size: int) -> File:
        """Creates a file of ``size`` zero bytes. All blocks are written and synced.

        Raises:
            DiskFullError: There is not enough space. No part of the file remains.
        """
        ...

    def allocate(self, name: str, size: int) -> None:
        """Creates a file with ``size`` bytes of disk space allocated. Its content is undefined.

        Raises:
            DiskFullError: There isn't enough space. No partial file is left behind.
        """
        ...

    def replace(self, name: str, content: bytes) -> None:
        """Writes a file atomically and durably: after a crash it has the old or the new content.

        Raises:
            DiskFullError: There is no space for the new content. The old one remains.
            OSError: The disk failed. The file may have either content.
        """
        ...

    def read_file(self, name: str) -> bytes: ...

    def rename(self, source: str, target: str) -> None:
        """Renames a file atomically. Call ``sync_folder`` on both folders to make it durable."""
        ...

    def remove(self, name: str) -> None: ...

    def sync_folder(self, name: str) -> None: ...

    def free_bytes(self) -> int: ...

    def capacity_bytes(self) -> int: ...


class OsFile:
    """A ``File`` backed by a file descriptor."""

    def __init__(self, path: Path, flags: int) -> None:
        self._path = path
        self._fd = os.open(path, flags | os.O_CLOEXEC, _FILE_MODE)

    def write(self, parts: Sequence[bytes], offset: int) -> None:
        try:
            self._write(parts, offset)
        except OSError as error:
            _raise_if_full(error, self._path)
            raise

    def _write(self, parts: Sequence[bytes], offset: int) -> None:
        for start in range(0, len(parts), _IOV_MAX):
            slab = parts[start : start + _IOV_MAX]
            expected = sum(map(len, slab))
            written = os.pwritev(self._fd, slab, offset)
            if written != expected:
                # Finish a short write.
                rest = memoryview(b"".join(slab))[written:]
                position = offset + written
                while rest:
                    count = os.pwrite(self._fd, rest, position)
                    rest, position = rest[count:], position + count
            offset += expected

    def read(self, size: int, offset: int) -> bytes:
        chunks: list[bytes] = []
        while size > 0:
            chunk = os.pread(self._fd, size, offset)
            if not chunk:
                break
            chunks.append(chunk)
            size -= len(chunk)
            offset += len(chunk)
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)
        sync_descriptor(self._fd)

    def is_at(self, path: Path, size: int) -> bool:
        """Returns whether ``path`` still refers to this file and has the given size."""
        try:
            path_stat = path.stat()
        except FileNotFoundError:
            return False
        return os.path.samestat(path_stat, os.fstat(self._fd)) and path_stat.st_size == size

    def sync_data(self) -> None:
        sync_descriptor(self._fd, is_data_only=True)

    def close(self) -> None:
        os.close(self._fd)


class OsDisk:
    """A ``Disk`` backed by a real directory.

    If ``replace`` or ``sync_folder`` fails, ``on_failure`` is called on the same thread before the
    error is raised, so that the process can stop however the caller handles it. It isn't called if
    the operation can be retried once there is free space or a free file descriptor.
    """

    def __init__(
        self, root: Path, on_failure: Callable[[OSError], object] = lambda _: None
    ) -> None:
        self.root = root
        self._on_failure = on_failure

    def make_folder(self, name: str) -> None:
        make_durable_folder(self.root / name)

    def list_folder(self, name: str) -> list[str]:
        return sorted(os.listdir(self.root / name))

    def exists(self, name: str) -> bool:
        return (self.root / name).exists()

    def open(self, name: str) -> OsFile:
        return OsFile(self.root / name, os.O_RDWR)

    def create_zeroed(self, name: str, size: int) -> OsFile:
        path = self.root / name
        file = OsFile(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            for offset in range(0, size, len(_ZEROS)):
                file.write([_ZEROS[: min(len(_ZEROS), size - offset)]], offset)
                # Otherwise, the whole file would queue on the disk ahead of the log's next sync.
                file.sync_data()
            sync_path(path.parent)
        except OSError as error:
            file.close()
            path.unlink()
            _raise_if_full(error, path)
            raise
        return file

    def allocate(self, name: str, size: int) -> None:
        path = self.root / name
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, _FILE_MODE)
        try:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(fd, 0, size)
            else:  # On macOS, blocks have to be written in order to be reserved.
                offset = 0
                while offset < size:
                    offset += os.pwrite(fd, _ZEROS[: min(len(_ZEROS), size - offset)], offset)
        except OSError as error:
            path.unlink()
            _raise_if_full(error, path)
            raise
        finally:
            os.close(fd)

    def replace(self, name: str, content: bytes) -> None:
        path = self.root / name
        temporary = path.with_name(path.name + ".tmp")
        try:
            file = OsFile(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
            try:
                file.write([content], 0)
                # Sync before renaming, or a crash could leave the name on an incomplete file.
                file.sync_data()
            finally:
                file.close()
            temporary.rename(path)
        except OSError as error:
            with suppress(OSError):  # the first error is the one to report
                temporary.unlink()
            _raise_if_full(error, path)
            self._report(error, path)
            raise
        try:
            sync_path(path.parent)
        except OSError as error:
            # Even a lack of space is a failure now, because the old content is gone.
            self._report(error, path)
            raise

    def read_file(self, name: str) -> bytes:
        return (self.root / name).read_bytes()

    def rename(self, source: str, target: str) -> None:
        (self.root / source).rename(self.root / target)

    def remove(self, name: str) -> None:
        (self.root / name).unlink()

    def sync_folder(self, name: str) -> None:
        try:
            sync_path(self.root / name)
        except OSError as error:
            if is_disk_failure(error):
                self._report(error, self.root / name)
            raise

    def free_bytes(self) -> int:
        status = os.statvfs(self.root)
        return status.f_bavail * status.f_frsize

    def capacity_bytes(self) -> int:
        status = os.statvfs(self.root)
        return status.f_blocks * status.f_frsize

    def _report(self, error: OSError, path: Path) -> None:
        if error.errno not in _NO_DESCRIPTORS:
            error.filename = error.filename or str(path)  # writes and syncs don't name their file
            self._on_failure(error)


class FolderLock:
    """An exclusive ``flock`` on a folder's ``LOCK`` file, released when the process exits."""

    def __init__(self, root: Path) -> None:
        self._fd = os.open(root / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, _FILE_MODE)

    def try_acquire(self) -> bool:
        """Tries to take the lock without blocking. Returns False if another process holds it.

        On success, this process's id is written to the lock file, where ``holder`` can read it.
        """
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno in (errno.EAGAIN, errno.EACCES):
                return False
            raise
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, f"{os.getpid()}\n".encode(), 0)
        return True

    def holder(self) -> str:
        """Returns the process id recorded in the lock file."""
        return os.pread(self._fd, 64, 0).decode(errors="replace").strip()

    def release(self) -> None:
        os.close(self._fd)


def is_disk_failure(error: OSError) -> bool:
    """Returns False if a write failed only for lack of disk space or file descriptors."""
    return error.errno not in _NO_SPACE | _NO_DESCRIPTORS


def make_durable_folder(path: Path) -> None:
    """Creates a folder and any missing parents, and syncs the new directory entries to disk."""
    missing = [path] if not path.exists() else []
    while missing and not missing[-1].parent.exists():
        missing.append(missing[-1].parent)
    for folder in reversed(missing):
        folder.mkdir(_FOLDER_MODE, exist_ok=True)
        sync_path(folder.parent)


def avoid_copy_on_write(folder: Path) -> None:
    """Disables btrfs copy-on-write for files subsequently created in the folder.

    Otherwise, overwriting an existing file can fail on a full disk. This has no effect on other
    file systems.
    """
    with suppress(OSError):
        fd = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
        try:
            flags = _read_flags(fd)
            fcntl.ioctl(fd, _SET_FLAGS, struct.pack("=Q", flags | _NO_COPY_ON_WRITE))
        finally:
            os.close(fd)


def copies_on_write(folder: Path) -> bool:
    """Returns True unless the folder has the no-copy-on-write flag (see ``avoid_copy_on_write``).

    This doesn't check whether the file system uses copy-on-write at all.
    """
    fd = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return not _read_flags(fd) & _NO_COPY_ON_WRITE
    except OSError:  # the file system has no such flags
        return True
    finally:
        os.close(fd)


def _read_flags(fd: int) -> int:
    flags: int = struct.unpack("=Q", fcntl.ioctl(fd, _GET_FLAGS, bytes(8)))[0]
    return flags


def make_private(folder: Path) -> None:
    """Removes all group and world permissions from a folder.

    Raises:
        OSError: Another user owns the folder, or the file system doesn't support permissions.
    """
    mode = stat.S_IMODE(folder.stat().st_mode)
    if mode & ~_FOLDER_MODE:
        folder.chmod(mode & _FOLDER_MODE)


def _raise_if_full(error: OSError, path: Path) -> None:
    if error.errno in _NO_SPACE:
        raise DiskFullError(error.errno, error.strerror, str(path)) from error


def sync_path(path: Path) -> None:
    """Flushes a file's content or a folder's directory entries to disk, like ``fsync``."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        sync_descriptor(fd)
    finally:
        os.close(fd)


def sync_descriptor(fd: int, *, is_data_only: bool = False) -> None:
    """Syncs an open file or folder. ``is_data_only`` skips timestamps and permissions.

    On macOS, ``fsync`` leaves data in the drive's volatile cache. This function uses
    ``F_FULLFSYNC`` there, and falls back to ``fsync`` where that isn't supported, as on some
    network file systems.
    """
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise  # Don't fall back: a second sync could succeed even though data was lost.
            os.fsync(fd)
    elif is_data_only:
        os.fdatasync(fd)
    else:
        os.fsync(fd)
