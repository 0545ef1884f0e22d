"""A partition's ordered key-value store: the interface and its LMDB implementation.

A commit is durable when it returns, and a crash can't corrupt the file. Only the storage thread
writes, and reads see the same committed state until ``refresh`` is called. Callers always work with
rows, whether or not the file packs them into blocks (see ``blocks.py``).
"""

import fcntl
import os
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import pairwise
from pathlib import Path
from typing import Protocol, TypeVar

import lmdb

from perdure.core.errors import PartitionUnavailable, SnapshotDamaged, StoreUnreadable
from perdure.core.failpoint import failpoint
from perdure.core.limits import LMDB_KEY_BYTES_MAX, LMDB_MAP_BYTES_INITIAL, MIB
from perdure.storage.blocks import BlockDamaged, Row, pack, pack_singly
from perdure.storage.compaction import MissedChanges, Usage
from perdure.storage.disk import sync_path
from perdure.storage.lmdb_lock import lock_file_in_memory
from perdure.storage.lmdb_rows import LAYOUT_KEY, Layout, RowReader, read_layout, write_rows

# The maximum number of read transactions per partition. Every running SQL statement needs one,
# whichever node it comes from.
LMDB_READERS_MAX = 1024
# Mapped pages are released after this many commits, because they count as resident memory.
LMDB_COMMITS_PER_RELEASE = 4
# A store is reopened after a commit of this many rows, to free LMDB's page buffers. A smaller
# commit leaves at most about 5 MB of them.
LMDB_REOPEN_ROWS = 1024


COMPACTION_PREFIX = "compacting-"  # names the subfolder that holds a compaction's copy
_DATA_FILE = "data.mdb"
# Address space for writes during a backup. It uses no memory until it is needed.
_BACKUP_HEADROOM_BYTES = 1024 * MIB
_META_PAGES = 2
_DAMAGE = (
    lmdb.InvalidError,
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.BadTxnError,
    BlockDamaged,
)
# Reader slots that snapshots must leave free for the store itself, for backups and for the
# library's spare transactions.
_READERS_RESERVED = 8

T = TypeVar("T")


class MapFull(Exception):
    """Raised if a commit doesn't fit in the memory map. Call ``grow`` and retry the commit."""


class Snapshot(Protocol):
    """A read-only view of the store as of one commit, for use by one thread at a time.

    If the store's memory map grows, the snapshot may advance to the latest commit.
    """

    def get(self, key: bytes) -> bytes | None:
        """Returns the value of a key, or None if the key doesn't exist.

        Raises:
            PartitionUnavailable: The store was closed.
        """
        ...

    def scan(
        self, lower: bytes, upper: bytes, rows_max: int, bytes_max: int
    ) -> list[tuple[bytes, bytes]]:
        """Returns one page of the (key, value) pairs in ``[lower, upper)``, in ascending order.

        The page ends once it has ``rows_max`` rows or its values total at least ``bytes_max``. It
        is empty only if the range is empty.

        Raises:
            PartitionUnavailable: The store was closed.
        """
        ...

    def scan_back(
        self, lower: bytes, upper: bytes, rows_max: int, bytes_max: int
    ) -> list[tuple[bytes, bytes]]:
        """Like ``scan``, but starts at the end of the range and goes in descending order.

        Raises:
            PartitionUnavailable: The store was closed.
        """
        ...

    def close(self) -> None:
        """Closes the snapshot, which allows its pages to be reused."""
        ...


class KeyValueStore(Protocol):
    """An ordered map of bytes to bytes with atomic, durable commits."""

    def get(self, key: bytes) -> bytes | None:
        """Returns a key's value as of the last ``refresh``, or None if the key doesn't exist."""
        ...

    def peek(self, key: bytes, read: Callable[[memoryview], T]) -> T | None:
        """Calls ``read`` on a key's value and returns the result, or None if the key is missing.

        ``read`` receives a view, and must not use it after returning. That saves a copy unless the
        value is compressed. Unlike ``get``, this may see a commit that ``refresh`` hasn't made
        visible yet.
        """
        ...

    def scan(self, lower: bytes, upper: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the (key, value) pairs in ``[lower, upper)``, in ascending order.

        Calling ``refresh`` invalidates the iterator.
        """
        ...

    def first_key(self, lower: bytes, upper: bytes) -> bytes | None:
        """Returns the first key in ``[lower, upper)``, if any, skipping over a large value."""
        ...

    def keys_back(self, lower: bytes, upper: bytes) -> Iterator[bytes]:
        """Yields the keys in ``[lower, upper)`` in descending order, skipping over large values.

        Calling ``refresh`` invalidates the iterator.
        """
        ...

    def commit(
        self,
        cleared: Sequence[tuple[bytes, bytes]],
        deleted: Sequence[bytes],
        written: Sequence[tuple[bytes, bytes]],
        may_pack: bool = False,
    ) -> None:
        """Atomically deletes the ``cleared`` ranges and ``deleted`` keys, then stores ``written``.

        Each range is ``[lower, upper)``. The commit is durable on return. It may run on the storage
        thread while other threads read.

        ``may_pack`` lets the store switch to a layout that releases before 0.7.0 can't read. The
        store keeps that layout until a commit clears all of its rows.

        Raises:
            MapFull: The map is too small. Nothing was written.
            OSError: The disk failed or is full. Nothing was written.
        """
        ...

    def refresh(self) -> None:
        """Makes the last commit visible to ``get`` and ``scan``.

        This may reopen the file, so it must not overlap with a commit. Overlapping is safe during a
        compaction, when the file is never reopened.
        """
        ...

    def snapshot(self) -> Snapshot:
        """Returns a read-only view of the store as of the last commit.

        Close it promptly: while it is open, the store can't reuse the pages that it refers to.

        Raises:
            PartitionUnavailable: Too many snapshots are open.
        """
        ...

    def grow(self) -> bool:
        """Doubles the size of the memory map, so that a commit can be retried after ``MapFull``.

        Don't call this during a commit or scan. It cancels any compaction in progress. Returns
        False if a backup or compaction is still using the map, in which case the caller should
        retry later.
        """
        ...

    def close(self) -> None: ...


class LmdbStore:
    """A ``KeyValueStore`` backed by an LMDB environment in its own folder.

    A read or commit that detects corruption calls ``on_damaged`` on the current thread, and then
    raises ``StoreUnreadable``.
    """

    def __init__(self, folder: Path, map_bytes: int = LMDB_MAP_BYTES_INITIAL) -> None:
        try:
            self._env = _open(folder, map_bytes)
            self._grow_to_content()
            self._reader = RowReader(self._env)
            self._snapshots: set[LmdbSnapshot] = set()
            self._snapshots_lock = threading.Lock()
            self._backup_count = 0
            self._is_closing = False
        except lmdb.Error as error:
            raise StoreUnreadable(
                f"can't open the store at {folder}: {error}", is_damaged=isinstance(error, _DAMAGE)
            ) from error
        self.on_damaged: Callable[[StoreUnreadable], None] = lambda _: None
        self._path = folder / _DATA_FILE
        self._commits = self._compaction_count = 0
        self._is_compacting = False  # stays true until the replaced file is closed
        self._has_page_pool = False  # true if a large commit has left page buffers behind
        self._compaction: LmdbCompaction | None = None
        self._replaced: lmdb.Environment | None = None  # the old file, while it still has readers
        self._layout = Layout.PLAIN
        self.usage = self._measure()
        # LMDB syncs its files but not their folder, so our first commit does. The previous process
        # may have been killed just after creating or renaming the file.
        self._is_folder_synced = False
        if self._path.stat().st_size < self.usage.live_bytes:  # A read would cause a SIGBUS.
            self.close()
            raise StoreUnreadable(f"the file {self._path} is truncated", is_damaged=True)
        try:
            self._layout = read_layout(self._reader.txn)
        except _DAMAGE as error:
            self.close()
            raise self._report_damage(error) from error
        self.usage = self._measure()
        if self._env.max_key_size() < LMDB_KEY_BYTES_MAX:
            raise StoreUnreadable(
                f"this build of LMDB supports keys of {self._env.max_key_size()} bytes, but "
                f"perdure needs {LMDB_KEY_BYTES_MAX}: install the lmdb package from PyPI"
            )

    def get(self, key: bytes) -> bytes | None:
        try:
            return self._reader.get(key)
        except _DAMAGE as error:
            raise self._report_damage(error) from error

    def peek(self, key: bytes, read: Callable[[memoryview], T]) -> T | None:
        # The lock keeps the map from growing and the file from being replaced.
        with self._snapshots_lock, closing(RowReader(self._env)) as reader:
            try:
                return reader.peek(key, read)
            except _DAMAGE as error:
                raise self._report_damage(error) from error

    def scan(self, lower: bytes, upper: bytes) -> Iterator[tuple[bytes, bytes]]:
        try:
            yield from self._reader.scan(lower, upper)
        except _DAMAGE as error:
            raise self._report_damage(error) from error

    def first_key(self, lower: bytes, upper: bytes) -> bytes | None:
        try:
            return self._reader.first_key(lower, upper)
        except _DAMAGE as error:
            raise self._report_damage(error) from error

    def keys_back(self, lower: bytes, upper: bytes) -> Iterator[bytes]:
        try:
            for key, _ in self._reader.scan_back(lower, upper, has_values=False):
                yield key
        except _DAMAGE as error:
            raise self._report_damage(error) from error

    def commit(
        self,
        cleared: Sequence[tuple[bytes, bytes]],
        deleted: Sequence[bytes],
        written: Sequence[tuple[bytes, bytes]],
        may_pack: bool = False,
    ) -> None:
        if not self._is_folder_synced:
            sync_path(self._path.parent)
            sync_path(self._path.parent.parent)
            self._is_folder_synced = True
        try:
            self._layout = _write(self._env, cleared, deleted, written, may_pack)
        except _DAMAGE as error:
            raise self._report_damage(error) from error
        if (compaction := self._compaction) is not None:
            compaction.missed.add(cleared, deleted, written)
        self._commits += 1
        self.usage = self._measure()
        if len(deleted) + len(written) >= LMDB_REOPEN_ROWS:
            self._has_page_pool = True
        if self._commits % LMDB_COMMITS_PER_RELEASE == 0:
            from perdure.storage.madvise import release_mapped_pages

            release_mapped_pages(self._path)

    def refresh(self) -> None:
        self._reader.close()
        if self._has_page_pool:
            self._reopen_if_unused()
        self._reader = RowReader(self._env)

    def snapshot(self) -> Snapshot:
        if len(self._snapshots) >= LMDB_READERS_MAX - _READERS_RESERVED:
            # Without a free reader, the store itself could not read either.
            raise PartitionUnavailable(
                "the partition has too many concurrent readers: try again shortly"
            )
        return LmdbSnapshot(self._env, self._snapshots, self._snapshots_lock, self._report_damage)

    def check_entries(self, lower: bytes, count: int) -> None:
        """Reads ``count`` entries from ``lower`` on, to detect damage. This is thread-safe."""
        with self._snapshots_lock:
            if self._is_closing:
                return
            try:
                with closing(RowReader(self._env)) as reader, closing(reader.scan(lower)) as rows:
                    while reader.scanned_count < count - 1 and next(rows, None):
                        pass
            except _DAMAGE as error:
                raise self._report_damage(error) from error

    def begin_backup(self) -> "LmdbBackup":
        """Opens a read transaction from which the store can be copied while writes continue.

        Don't call this during a commit, because it may have to grow the memory map first.
        """
        info = self._env.info()
        used = (info["last_pgno"] + 1) * self._env.stat()["psize"]
        # The map can't grow during a backup, and pages that the backup uses can't be reused.
        while info["map_size"] < used * 2 + _BACKUP_HEADROOM_BYTES and self._double_map():
            info = self._env.info()
        with self._snapshots_lock:
            self._backup_count += 1
            return LmdbBackup(self._env, self._end_backup)

    def begin_compaction(self) -> "LmdbCompaction":
        """Starts compacting the store as of its last commit. Call this on the storage thread."""
        # LMDB refuses to open a path twice, and the last copy is still open under its old path.
        self._compaction_count += 1
        folder = self._path.with_name(f"{COMPACTION_PREFIX}{self._compaction_count}")
        with self._snapshots_lock:
            self._is_compacting = True
            self._backup_count += 1
            backup = LmdbBackup(self._env, self._end_backup)
        self._compaction = LmdbCompaction(
            self._env, backup, folder, self._replace_file, self._end_compaction
        )
        return self._compaction

    def grow(self) -> bool:
        if (compaction := self._compaction) is not None:
            # Otherwise writes would wait for the whole copy.
            compaction.cancel("the tables had to grow")
        return self._double_map()

    def _double_map(self) -> bool:
        # Growing moves the map, so no transaction may be open, not even a reader.
        with self._snapshots_lock:
            if self._backup_count:
                return False
            self._reader.close()
            for snapshot in self._snapshots:
                snapshot.release()
            self._env.set_mapsize(self._env.info()["map_size"] * 2)
            self._reader = RowReader(self._env)
            for snapshot in self._snapshots:
                snapshot.begin()
            return True

    def close(self) -> None:
        if self._compaction is not None:
            self._compaction.clean_up()
        with self._snapshots_lock:
            for snapshot in self._snapshots:
                snapshot.release()
            self._snapshots.clear()
            self._reader.close()
            self._is_closing = True
            if not self._backup_count:  # Otherwise, the last backup to finish closes the files.
                self._close_files()

    def start_over(self, remove_file: Callable[[], None]) -> bool:
        """Replaces a damaged store with an empty one. Don't call this during a commit.

        Any compaction in progress is cancelled. ``remove_file`` is called to dispose of the old
        file once it is closed. Returns False, and keeps the file, if a snapshot, backup or
        compaction is still using it.
        """
        if (compaction := self._compaction) is not None:
            compaction.cancel("the tables are damaged")
        with self._snapshots_lock:
            if self._snapshots or self._backup_count or self._is_compacting:
                return False
            self._reader.close()
            self._env.close()
            remove_file()
            self._env = _open(self._path.parent, LMDB_MAP_BYTES_INITIAL)
            self._reader = RowReader(self._env)
        self._is_folder_synced = False
        self._layout = Layout.PLAIN
        self.usage = self._measure()
        return True

    def _report_damage(self, error: Exception) -> StoreUnreadable:
        damage = StoreUnreadable(f"the file {self._path} is damaged: {error}", is_damaged=True)
        self.on_damaged(damage)
        return damage

    def _reopen_if_unused(self) -> None:
        """Reopens the environment to free its dirty page buffers, unless it has readers.

        LMDB pools these buffers until the environment is closed. In large tables, nearly every row
        of a commit is on a different page, so each partition would retain tens of megabytes.
        """
        with self._snapshots_lock:
            if self._snapshots or self._backup_count or self._is_compacting:
                return
            folder, map_bytes = self._path.parent, self._env.info()["map_size"]
            self._env.close()
            try:
                self._env = _open(folder, map_bytes)
            except lmdb.Error as error:
                raise StoreUnreadable(f"can't reopen the store at {folder}: {error}") from error
            self._has_page_pool = False

    def _end_backup(self, reader: RowReader) -> None:
        with self._snapshots_lock:
            reader.close()
            self._backup_count -= 1
            if self._is_closing and not self._backup_count:
                self._close_files()

    def _close_files(self) -> None:
        self._env.close()
        if self._replaced is not None:
            self._replaced.close()

    def _replace_file(self, env: lmdb.Environment, path: Path) -> None:
        with env.begin(buffers=True) as txn:
            layout = read_layout(txn)
        path.rename(self._path)
        # The rename must be durable before the next commit, or a crash could bring back the old
        # file without that commit.
        self._is_folder_synced = False
        self._layout = layout
        with self._snapshots_lock:
            self._replaced, self._env = self._env, env
            self._compaction = None
        self.usage = self._measure()
        failpoint("compaction.after_rename")

    def _end_compaction(self) -> bool:
        """Closes the file that a compaction has replaced, which frees its disk space.

        Returns False, and leaves the file open, if a snapshot or backup may still be reading it.
        """
        with self._snapshots_lock:
            self._compaction = None
            replaced = self._replaced
            is_read = self._backup_count or any(each.env is replaced for each in self._snapshots)
            if replaced is not None and is_read:
                return False
            self._replaced = None
        if replaced is not None:
            replaced.close()  # Freeing a large file is slow, so don't hold the lock.
        self._is_compacting = False
        return True

    def _measure(self) -> Usage:
        stat = self._env.stat()
        pages = stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"] + _META_PAGES
        file_pages = self._env.info()["last_pgno"] + 1
        is_migrating = self._layout is Layout.MIGRATING
        return Usage(file_pages * stat["psize"], pages * stat["psize"], self._commits, is_migrating)

    def _grow_to_content(self) -> None:
        info = self._env.info()
        used = (info["last_pgno"] + 1) * self._env.stat()["psize"]
        size = info["map_size"]
        while size < used * 2:
            size *= 2
        if size != info["map_size"]:
            self._env.set_mapsize(size)


class LmdbSnapshot:
    """A ``Snapshot`` backed by a read transaction. All snapshots of a store share one lock."""

    def __init__(
        self,
        env: lmdb.Environment,
        peers: "set[LmdbSnapshot]",
        lock: threading.Lock,
        report_damage: Callable[[Exception], StoreUnreadable],
    ) -> None:
        self.env = env
        self._peers = peers
        self._lock = lock
        self._report_damage = report_damage
        self._reader: RowReader | None = None
        with lock:
            self.begin()
            peers.add(self)

    def get(self, key: bytes) -> bytes | None:
        return self._read(lambda reader: reader.get(key))

    def scan(self, lower: bytes, upper: bytes, rows_max: int, bytes_max: int) -> list[Row]:
        return self._read(lambda reader: _take(reader.scan(lower, upper), rows_max, bytes_max))

    def scan_back(self, lower: bytes, upper: bytes, rows_max: int, bytes_max: int) -> list[Row]:
        return self._read(lambda reader: _take(reader.scan_back(lower, upper), rows_max, bytes_max))

    def close(self) -> None:
        with self._lock:
            self.release()
            self._peers.discard(self)

    def begin(self) -> None:
        """Opens a read transaction on the last commit. The caller must hold the shared lock."""
        self._reader = RowReader(self.env)

    def release(self) -> None:
        """Ends the read transaction. The caller must hold the shared lock."""
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def _read(self, read: Callable[[RowReader], T]) -> T:
        try:
            with self._lock:
                if self._reader is None:
                    raise PartitionUnavailable("the tables are closed because the node is stopping")
                return read(self._reader)
        except _DAMAGE as error:
            raise self._report_damage(error) from error


class LmdbBackup:
    """A read-only view of one commit, from which the store can be copied.

    Unlike a ``Snapshot``, it can't be moved to a later commit. The store therefore can't grow its
    memory map until the backup is released.
    """

    def __init__(self, env: lmdb.Environment, end: Callable[[RowReader], None]) -> None:
        self._env = env
        self._end = end
        self._reader: RowReader | None = RowReader(env)
        stat = self._reader.txn.stat()
        self.entry_count: int = stat["entries"]
        pages = stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
        self.copy_bytes: int = (pages + _META_PAGES) * stat["psize"]

    @property
    def reader(self) -> RowReader:
        """The reader for the commit being backed up. Raises ``OSError`` after ``release``."""
        if self._reader is None:
            raise OSError("the copy was cancelled because the tables were closed")
        return self._reader

    def copy_to(self, folder: Path) -> None:
        """Writes a compacted copy into an empty folder. This can be called from any thread.

        Raises:
            OSError: The disk is full or failed.
        """
        try:
            self._env.copy(str(folder), compact=True, txn=self.reader.txn)
        except lmdb.Error as error:
            raise OSError(str(error)) from error

    def copy_to_file(self, descriptor: int) -> None:
        """Like ``copy_to``, but writes into an open, empty file."""
        try:
            self._env.copyfd(descriptor, compact=True, txn=self.reader.txn)
        except lmdb.Error as error:
            raise OSError(str(error)) from error

    def batches(self) -> Generator[list[tuple[bytes, bytes]]]:
        """Yields all rows in order, in batches of about 1 MiB. Any thread may call this."""
        batch, size = list[tuple[bytes, bytes]](), 0
        with closing(self.reader.scan(b"")) as rows:
            for row in rows:
                batch.append(row)
                size += len(row[0]) + len(row[1])
                if size >= MIB:
                    yield batch
                    batch, size = [], 0
        yield batch

    def release(self) -> None:
        """Ends the backup's read transaction. Calling this again does nothing."""
        reader, self._reader = self._reader, None
        if reader is not None:
            self._end(reader)


class LmdbCompaction:
    """The ``Compaction`` implementation for ``LmdbStore``."""

    def __init__(
        self,
        env: lmdb.Environment,
        backup: LmdbBackup,
        folder: Path,
        replace_file: Callable[[lmdb.Environment, Path], None],
        end: Callable[[], bool],
    ) -> None:
        self.missed = MissedChanges()
        self._env = env
        self._backup = backup
        self._folder = folder
        self._replace_file = replace_file
        self._end = end
        self._copied_bytes = 0
        self._rewritten_bytes: int | None = None  # progress through the old file
        self._cancel_lock = threading.Lock()  # guards the next two fields
        self._cancel_reason: str | None = None
        self._descriptor: int | None = None  # set while the copy is being written

    def copied_bytes(self) -> int:
        with suppress(OSError):  # not created yet, or renamed already
            self._copied_bytes = (self._folder / _DATA_FILE).stat().st_size
        return self._copied_bytes

    def progress_bytes(self) -> int:
        return self.copied_bytes() if self._rewritten_bytes is None else self._rewritten_bytes

    def copy(self) -> None:
        self._folder.mkdir(0o700)
        descriptor = _create_unbuffered(self._folder / _DATA_FILE)
        try:
            with self._cancel_lock:
                self._descriptor = descriptor
            self._check_not_cancelled()
            failpoint("compaction.before_copy")
            self._backup.copy_to_file(descriptor)
        except OSError:
            self._check_not_cancelled()
            raise
        finally:
            with self._cancel_lock:
                self._descriptor = None
            os.close(descriptor)
        sync_path(self._folder / _DATA_FILE)
        failpoint("compaction.after_copy")

    def rewrite(self) -> None:
        # LMDB's own copy keeps the branch pages, whose separators may be keys of deleted rows.
        self._folder.mkdir(0o700)
        try:
            with _open(self._folder, self._env.info()["map_size"]) as copy:
                self._append_rows(copy)
        except (lmdb.Error, BlockDamaged) as error:
            raise OSError(str(error)) from error
        failpoint("compaction.after_copy")  # No final sync is needed, since each commit was synced.

    def _append_rows(self, copy: lmdb.Environment) -> None:
        backup, last = self._backup, b""
        is_packed = read_layout(backup.reader.txn) is not Layout.PLAIN
        self._rewritten_bytes = 0
        with closing(backup.batches()) as batches:
            for batch in filter(None, batches):
                self._check_not_cancelled()
                keys, values = zip(*batch, strict=True)
                if any(before >= key for before, key in pairwise((last, *keys))):
                    raise OSError("the tables are damaged: their keys are out of order")
                last = keys[-1]
                entries = pack(keys, values) if is_packed else pack_singly(batch)
                with copy.begin(write=True) as txn, txn.cursor() as cursor:
                    cursor.putmulti(entries, append=True)
                done = backup.reader.scanned_count / backup.entry_count
                self._rewritten_bytes = round(backup.copy_bytes * done)
                failpoint("compaction.during_rewrite")
        if is_packed:
            with copy.begin(write=True) as txn:
                txn.put(LAYOUT_KEY, Layout.PACKED.value)

    def cancel(self, reason: str) -> None:
        with self._cancel_lock:
            self._cancel_reason = reason
            if self._descriptor is not None:
                # LMDB's copy can't be interrupted, but it stops at the first failed write, so swap
                # in a read-only descriptor. If none can be opened, the copy runs to completion.
                with suppress(OSError), Path(os.devnull).open("rb") as read_only:
                    os.dup2(read_only.fileno(), self._descriptor, inheritable=False)

    def switch(self) -> None:
        try:
            with ExitStack() as on_error, closing(RowReader(self._env)) as current:
                copy = on_error.enter_context(_open(self._folder, self._env.info()["map_size"]))
                may_pack = read_layout(current.txn) is not Layout.PLAIN
                for commit in self.missed.commits(current.get):
                    _write(copy, *commit, may_pack)
                failpoint("compaction.before_rename")
                self._replace_file(copy, self._folder / _DATA_FILE)
                on_error.pop_all()
        except (lmdb.Error, BlockDamaged, MapFull) as error:
            raise OSError(f"the copy can't be completed: {error!r}") from error
        self._backup.release()  # Release last, so that the map can't grow during the switch.

    def clean_up(self) -> bool:
        import shutil

        self._backup.release()
        shutil.rmtree(self._folder, ignore_errors=True)
        return self._end()

    def _check_not_cancelled(self) -> None:
        if self._cancel_reason is not None:
            raise OSError(f"the copy was cancelled because {self._cancel_reason}")


def read_value(folder: Path, key: bytes, entry_count: int | None = None) -> bytes | None:
    """Checks that an LMDB file is complete, and returns the value of ``key`` in it, if any.

    The number of entries recorded in the file must equal ``entry_count`` or, if that is None, the
    number found by a full scan. The file is opened without locking, so nothing may write to it.

    Raises:
        SnapshotDamaged: The file is unreadable or incomplete.
    """
    try:
        with (
            lmdb.open(str(folder), readonly=True, lock=False, create=False, max_readers=1) as env,
            closing(RowReader(env)) as reader,
            reader.txn.cursor() as cursor,
        ):
            found = reader.txn.stat()["entries"]
            if entry_count is None:
                entry_count = sum(1 for _ in cursor.iternext(keys=True, values=False))
            if entry_count != found:
                raise SnapshotDamaged(
                    f"the store at {folder} has {found} entries instead of {entry_count}"
                )
            return reader.get(key)
    except (lmdb.Error, BlockDamaged) as error:
        raise SnapshotDamaged(f"the store at {folder} can't be read: {error}") from error


def read_rows(folder: Path, lower: bytes) -> Generator[tuple[bytes, bytes]]:
    """Yields the rows at or after ``lower`` from an LMDB file that isn't being written.

    The file stays mapped until the generator is closed.

    Raises:
        SnapshotDamaged: The file can't be read.
    """
    try:
        with (
            lmdb.open(str(folder), readonly=True, lock=False, create=False, max_readers=1) as env,
            closing(RowReader(env)) as reader,
        ):
            yield from reader.scan(lower)
    except (lmdb.Error, BlockDamaged) as error:
        raise SnapshotDamaged(f"the store at {folder} can't be read: {error}") from error


def _take(rows: Generator[Row], rows_max: int, bytes_max: int) -> list[Row]:
    taken, size = list[Row](), 0
    with closing(rows):
        for row in rows:
            taken.append(row)
            size += len(row[1])
            if len(taken) >= rows_max or size >= bytes_max:
                break
    return taken


def _create_unbuffered(path: Path) -> int:
    """Creates a file for writing, and returns its descriptor.

    Where possible, writes bypass the page cache, so that a later sync has little to flush.
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with suppress(OSError):  # not every file system supports it
        fcntl.fcntl(descriptor, fcntl.F_SETFL, getattr(os, "O_DIRECT", 0))
    return descriptor


def _open(folder: Path, map_bytes: int) -> lmdb.Environment:
    with lock_file_in_memory(folder):
        return lmdb.open(
            str(folder),
            map_size=map_bytes,
            max_readers=LMDB_READERS_MAX,
            max_spare_txns=2,
            mode=0o700,  # for the folder; files are created without the execute bit
        )


def _write(
    env: lmdb.Environment,
    cleared: Sequence[tuple[bytes, bytes]],
    deleted: Sequence[bytes],
    written: Sequence[tuple[bytes, bytes]],
    may_pack: bool,
) -> Layout:
    try:
        with env.begin(write=True, buffers=True) as txn:
            return write_rows(txn, cleared, deleted, written, may_pack)
    except lmdb.MapFullError as error:
        raise MapFull from error
    except lmdb.Error as error:
        # Most OS errors have no specific exception class in lmdb. A full disk appears as ENOSPC, or
        # as EIO after a short write.
        if type(error) not in (lmdb.DiskError, lmdb.Error):
            raise
        raise OSError(str(error)) from error
