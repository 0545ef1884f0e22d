"""Online compaction of a key-value store.

A store reuses its free pages, but its file never shrinks. Compaction copies one committed state to
a new file while commits continue in the old one. It then applies the missed changes to the copy and
renames the copy over the old file. Both files hold the same rows at that point, so it doesn't
matter which one survives a crash.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Protocol

from perdure.core.limits import MEMTABLE_BYTES_MAX

Range = tuple[bytes, bytes]
Row = tuple[bytes, bytes]


class Usage(NamedTuple):
    """How large a store's file is, and how much of it holds live data."""

    file_bytes: int
    # The size of the pages that hold rows.
    live_bytes: int
    # The number of commits since the store was opened.
    commits: int = 0
    # True while the file has rows in the layout of earlier releases, which a rewrite would pack.
    is_migrating: bool = False

    @property
    def reclaimable_bytes(self) -> int:
        """The number of bytes that a compaction would return to the file system."""
        return max(self.file_bytes - self.live_bytes, 0)


class Compaction(Protocol):
    """A compaction in progress. Call ``copy``, then ``switch``, and always ``clean_up``."""

    def copied_bytes(self) -> int:
        """Returns the current size of the copy. This is thread-safe."""
        ...

    def progress_bytes(self) -> int:
        """Returns how much of the live data has been copied. This is thread-safe."""
        ...

    def copy(self) -> None:
        """Copies the store's live data to a new file, and syncs that file.

        Don't run this on the storage thread, where it would block commits.

        Raises:
            OSError: The disk is full or has failed, or the copy was cancelled.
        """
        ...

    def rewrite(self) -> None:
        """Like ``copy``, but slower, because it rebuilds the file row by row.

        The new file contains no trace of deleted keys. If the store is migrating to compressed
        blocks, this also packs the remaining rows.
        """
        ...

    def cancel(self, reason: str) -> None:
        """Makes an unfinished ``copy`` or ``rewrite`` raise ``OSError``. This is thread-safe."""
        ...

    def switch(self) -> None:
        """Brings the copy up to date and makes it the store's file. Runs on the storage thread.

        Open snapshots and backups continue to read the old file.

        Raises:
            OSError: The disk is full or failed. The store still uses its old file.
        """
        ...

    def clean_up(self) -> bool:
        """Frees the old file after a ``switch``, or else deletes the unused copy.

        Call the store's ``refresh`` first. Returns False if snapshots or backups are still reading
        the old file, in which case the caller should retry later.
        """
        ...


class CompactableStore(Protocol):
    """A key-value store whose file can shrink."""

    @property
    def usage(self) -> Usage:
        """The store's space usage as of the last commit."""
        ...

    def begin_compaction(self) -> Compaction:
        """Starts compacting the store as of its last commit. Call this on the storage thread.

        Keys that later commits change are tracked, so that ``switch`` can update the copy.
        """
        ...

    def refresh(self) -> None:
        """Makes the last commit visible to reads.

        After ``Compaction.switch``, this also redirects reads to the new file.
        """
        ...


class MissedChanges:
    """Tracks the keys that change during a compaction, so that the copy can catch up later.

    Only keys are held in memory. Their values are read from the store when they are needed.
    """

    def __init__(self) -> None:
        self._cleared: set[Range] = set()
        self._keys: set[bytes] = set()

    def add(
        self, cleared: Sequence[Range], deleted: Sequence[bytes], written: Sequence[Row]
    ) -> None:
        """Records the keys and ranges that a commit changed.

        Call this only after the commit has succeeded. The ranges in ``cleared`` will be deleted
        from the copy without checking that they are gone from the original.
        """
        self._cleared.update(cleared)
        self._keys.update(deleted)
        self._keys.update([key for key, _ in written])

    def commits(
        self, get: Callable[[bytes], bytes | None]
    ) -> Iterator[tuple[list[Range], list[bytes], list[Row]]]:
        """Yields the ``(cleared, deleted, written)`` batches that bring the copy up to date.

        ``get`` must return a key's current value in the original store, or None if it was deleted.
        """
        cleared = sorted(self._cleared)
        deleted: list[bytes] = []
        written: list[Row] = []
        size = 0
        for key in sorted(self._keys):
            value = get(key)
            if value is None:
                deleted.append(key)
            else:
                written.append((key, value))
            size += len(key) + len(value or b"")
            if size >= MEMTABLE_BYTES_MAX:
                yield cleared, deleted, written
                cleared, deleted, written, size = [], [], [], 0
        if cleared or deleted or written:
            yield cleared, deleted, written
