"""Copies an LMDB store while commits continue, for a backup or a compaction."""

import fcntl
import operator
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from itertools import islice
from pathlib import Path

import lmdb

from perdure.core.failpoint import failpoint
from perdure.core.limits import KIB
from perdure.storage.blocks import BlockDamaged, pack_singly
from perdure.storage.compaction import MissedChanges
from perdure.storage.disk import sync_path
from perdure.storage.kv_store import MapFull
from perdure.storage.lmdb_blocks import LAYOUT_KEY
from perdure.storage.lmdb_files import DATA_FILE, META_PAGES, open_environment, write_commit
from perdure.storage.lmdb_rows import Layout, RowReader, read_layout
from perdure.storage.readahead import Readahead

# A rewrite keeps or repacks each batch's blocks as a whole, and commits about 1 MiB at a time.
_REWRITE_BATCH_BYTES = 128 * KIB
_BATCHES_PER_COMMIT = 8


class LmdbBackup:
    """A read-only view of one commit, from which the store can be copied.

    Unlike a ``Snapshot``, it can't be moved to a later commit. The store therefore can't grow its
    memory map until the backup is released.
    """

    def __init__(
        self, env: lmdb.Environment, readahead: Readahead, end: Callable[[RowReader], None]
    ) -> None:
        self._env = env
        self._readahead = readahead
        self._has_readahead = False
        self._end = end
        self._reader: RowReader | None = RowReader(env)
        stat = self._reader.txn.stat()
        self.entry_count: int = stat["entries"]
        self.map_bytes: int = env.info()["map_size"]
        pages = stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
        self.copy_bytes: int = (pages + META_PAGES) * stat["psize"]

    @property
    def reader(self) -> RowReader:
        """The reader for the commit being backed up. Raises ``OSError`` after ``release``."""
        if self._reader is None:
            raise OSError("the copy was cancelled because the tables were closed")
        return self._reader

    def hold_readahead(self) -> None:
        """Turns readahead on until ``release``. A backup that is only waiting doesn't need it."""
        if self._reader is not None and not self._has_readahead:
            self._has_readahead = True
            self._readahead.hold()

    def copy_to(self, folder: Path) -> None:
        """Writes a compacted copy into an empty folder. This can be called from any thread.

        Raises:
            OSError: The disk is full or failed.
        """
        self.hold_readahead()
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

    def release(self) -> None:
        """Ends the backup's read transaction. Calling this again does nothing."""
        reader, self._reader = self._reader, None
        if reader is not None:
            if self._has_readahead:
                self._readahead.release()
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
        backup.hold_readahead()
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
            self._copied_bytes = (self._folder / DATA_FILE).stat().st_size
        return self._copied_bytes

    def progress_bytes(self) -> int:
        return self.copied_bytes() if self._rewritten_bytes is None else self._rewritten_bytes

    def copy(self) -> None:
        self._folder.mkdir(0o700)
        descriptor = _create_unbuffered(self._folder / DATA_FILE)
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
        sync_path(self._folder / DATA_FILE)
        failpoint("compaction.after_copy")

    def rewrite(self) -> None:
        # LMDB's own copy keeps the branch pages, whose separators may be keys of deleted rows. It
        # also keeps the sorted runs, and the rows that those replace or delete.
        self._folder.mkdir(0o700)
        try:
            with open_environment(self._folder, self._env.info()["map_size"]) as copy:
                self._append_rows(copy)
        except (lmdb.Error, BlockDamaged) as error:
            raise OSError(str(error)) from error
        failpoint("compaction.after_copy")  # No final sync is needed, since each commit was synced.

    def _append_rows(self, copy: lmdb.Environment) -> None:
        backup, last = self._backup, b""
        is_packed = read_layout(backup.reader.txn) is not Layout.PLAIN
        self._rewritten_bytes = 0
        with closing(backup.reader.batches(b"", _REWRITE_BATCH_BYTES)) as batches:
            while group := list(islice(batches, _BATCHES_PER_COMMIT)):
                self._check_not_cancelled()
                with copy.begin(write=True) as txn, txn.cursor() as cursor:
                    for batch in group:
                        if any(map(operator.ge, [last, *batch.keys], batch.keys)):
                            raise OSError("the tables are damaged: their keys are out of order")
                        last = batch.keys[-1]
                        entries = batch.pack() if is_packed else pack_singly(list(batch.rows()))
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
                copy = on_error.enter_context(
                    open_environment(self._folder, self._env.info()["map_size"])
                )
                may_pack = read_layout(current.txn) is not Layout.PLAIN
                for commit in self.missed.commits(current.get):
                    write_commit(copy, *commit, may_pack)
                failpoint("compaction.before_rename")
                self._replace_file(copy, self._folder / DATA_FILE)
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


def _create_unbuffered(path: Path) -> int:
    """Creates a file for writing, and returns its descriptor.

    Where possible, writes bypass the page cache, so that a later sync has little to flush.
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with suppress(OSError):  # not every file system supports it
        fcntl.fcntl(descriptor, fcntl.F_SETFL, getattr(os, "O_DIRECT", 0))
    return descriptor
