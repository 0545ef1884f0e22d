"""The object store interface, and an implementation backed by a directory.

A store reads and writes whole objects by key, and supports conditional writes and listing by
prefix. Calls are blocking and thread-safe. The other implementations are ``storage/s3_store.py``
and ``storage/cloud_store.py``. tests/storage/test_object_store.py runs the same tests on each.

Some S3-compatible stores ignore write conditions. node/snapshots/destination/store_self_test.py
detects them.
"""

import fcntl
import hashlib
import os
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

import msgspec

from perdure.core.entropy import SystemEntropy
from perdure.core.errors import ObjectStoreRefused, ObjectStoreUnavailable
from perdure.core.invariant import invariant
from perdure.storage.disk import OsFile, make_durable_folder, sync_path


class ConditionFailed(Exception):
    """Raised if a conditional write's precondition isn't met. Nothing was written."""


class Contended(Exception):
    """Raised if a write conflicts with a concurrent one. Nothing was written, so retry it."""


class Absent(msgspec.Struct, frozen=True):
    """A write precondition that requires the object not to exist."""


class Match(msgspec.Struct, frozen=True):
    """A write precondition that requires the object's ETag to equal ``etag``."""

    etag: str


Condition = Absent | Match
ABSENT = Absent()


class StoredObject(msgspec.Struct, frozen=True):
    """An object's content and its ETag."""

    content: bytes
    etag: str


class ListedObject(msgspec.Struct, frozen=True):
    """An object's key, size and modification time (by the store's clock), as found in a listing."""

    key: str
    size: int
    modified_ms: int
    is_archived: bool = False  # in cold storage, from which it can't be read directly


class ObjectStore(Protocol):
    """A blob store, such as an S3 bucket. Keys are ``/``-separated paths below a fixed prefix.

    Any call may raise ``ObjectStoreUnavailable``, in which case a write may have taken effect or
    may still do so later. ``ObjectStoreRefused`` means that nothing was written and that the error
    isn't retryable.
    """

    def get(self, key: str) -> StoredObject | None:
        """Returns the object, or None if it doesn't exist. Reads see all completed writes."""
        ...

    def put(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        """Writes an object atomically and durably, and returns its new ETag.

        Objects larger than ``OBJECT_WHOLE_BYTES_MAX`` can't be replaced conditionally (``Match``).

        Raises:
            ConditionFailed: ``condition`` isn't met. Nothing was written.
            Contended: The write conflicted with a concurrent one. Nothing was written.
        """
        ...

    def delete(self, key: str) -> None:
        """Deletes an object. Does nothing if it doesn't exist."""
        ...

    def list(self, prefix: str, after: str = "") -> Iterator[ListedObject]:
        """Yields the objects whose keys begin with ``prefix`` and follow ``after``, in order.

        Unlike ``get``, a listing may not reflect the most recent writes.
        """
        ...


# --- Directory store ------------------------------------------------------------------------------

_LOCK = ".lock"
_TEMPORARY = ".writing"
# No write takes this long, so an older temporary file was left behind by a crash.
_TEMPORARY_AGE_MS_MAX = 3_600_000
# File systems create this directory at their mount point, and only root can read it.
_LOST_AND_FOUND = "lost+found"


class DirectoryStore:
    """An ``ObjectStore`` in a local directory, or on a network file system that supports locks.

    Writers in all processes are serialized with ``flock``. Objects are replaced by an atomic
    rename, so readers need no lock. Each write has its own temporary file, so objects stay intact
    even on a mount whose locks are local to each machine. Write conditions do need shared locks.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._entropy = SystemEntropy()

    def get(self, key: str) -> StoredObject | None:
        try:
            content = self._path(key).read_bytes()
        except (FileNotFoundError, NotADirectoryError):
            return None
        except OSError as error:
            raise self._failed(error) from error
        return StoredObject(content, _tag(content))

    def put(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        path = self._path(key)
        with self._locked():
            if condition is not None:
                existing = self.get(key)
                expected_etag = condition.etag if isinstance(condition, Match) else None
                if (existing.etag if existing is not None else None) != expected_etag:
                    raise ConditionFailed(key)
            temporary = self._root / f"{_TEMPORARY}-{self._entropy.bits(64):016x}"
            file = OsFile(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
            try:
                try:
                    self._delete_leftovers(temporary)
                    file.write([content], 0)
                    file.sync_data()
                finally:
                    file.close()
                make_durable_folder(path.parent)
                temporary.rename(path)
            except OSError:
                temporary.unlink(missing_ok=True)  # Don't leave a partial file on a full disk.
                raise
            sync_path(path.parent)
        return _tag(content)

    def delete(self, key: str) -> None:
        path = self._path(key)
        with self._locked():
            path.unlink(missing_ok=True)
            for folder in path.parents:
                if folder == self._root or not folder.exists() or any(folder.iterdir()):
                    break
                folder.rmdir()

    def list(self, prefix: str, after: str = "") -> Iterator[ListedObject]:
        try:
            keys = self._find_keys(prefix[: prefix.rfind("/") + 1], prefix)
            for key in sorted(each for each in keys if each > after):
                try:
                    stat = (self._root / key).stat()
                except FileNotFoundError:
                    continue  # deleted since the directory was scanned
                yield ListedObject(key, stat.st_size, stat.st_mtime_ns // 1_000_000)
        except PermissionError as error:
            raise ObjectStoreRefused(
                f"can't list {error.filename} ({error.strerror}): grant this user read "
                "permission, or choose another destination"
            ) from error
        except OSError as error:
            raise self._failed(error) from error

    def _find_keys(self, folder: str, prefix: str) -> Iterator[str]:
        """Yields the keys below ``folder`` that begin with ``prefix``.

        ``Path.rglob`` would treat an unreadable directory as empty.
        """
        try:
            with os.scandir(self._root / folder) as scan:
                entries = [each for each in scan if (folder + each.name).startswith(prefix)]
        except FileNotFoundError:
            return
        except NotADirectoryError:
            if self._root.is_dir():
                return  # the prefix leads through an object
            raise
        for entry in entries:
            if entry.name.startswith(".") or entry.name == _LOST_AND_FOUND:
                continue
            if entry.is_dir(follow_symlinks=False):
                yield from self._find_keys(f"{folder}{entry.name}/", prefix)
            elif entry.is_file():
                yield folder + entry.name

    def _delete_leftovers(self, temporary: Path) -> None:
        """Deletes the temporary files that are much older than the newly created ``temporary``.

        Comparing two files avoids relying on this machine's clock. If a file's writer is still
        running after all, its rename fails, and no object is affected.
        """
        for path in self._root.glob(f"{_TEMPORARY}*"):
            # Another machine may have just renamed the file, or another user may own it.
            with suppress(OSError):
                age_ms = (temporary.stat().st_mtime - path.stat().st_mtime) * 1000
                if age_ms > _TEMPORARY_AGE_MS_MAX:
                    path.unlink()

    @contextmanager
    def _locked(self) -> Generator[None]:
        try:
            make_durable_folder(self._root.absolute())
            descriptor = os.open(self._root / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX)
                yield
            finally:
                os.close(descriptor)
        except PermissionError as error:
            raise ObjectStoreRefused(
                f"can't write to {self._root} ({error.strerror}): grant this user write "
                "permission, or choose another destination"
            ) from error
        except OSError as error:
            raise self._failed(error) from error

    def _path(self, key: str) -> Path:
        parts = key.split("/")
        invariant(
            all(part and not part.startswith(".") for part in parts),
            "keys have no hidden or empty parts",
            key=key,
        )
        return self._root.joinpath(*parts)

    def _failed(self, error: OSError) -> ObjectStoreUnavailable:
        return ObjectStoreUnavailable(f"the directory {self._root} can't be used: {error}")


def _tag(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
