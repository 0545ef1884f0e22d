"""The interface of a partition's ordered key-value store, which ``lmdb_store.py`` implements.

A commit is durable when it returns, and a crash can't corrupt the file. Only the storage thread
writes, and reads see the same committed state until ``refresh`` is called. Callers work with rows,
however the file stores them (see ``lmdb_rows.py``), or with batches of rows (see ``batches.py``).
"""

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Protocol, TypeVar

if TYPE_CHECKING:
    from perdure.storage.batches import Batch, PackedBatch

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

    def batch(self, lower: bytes, batch_bytes: int) -> "Batch | None":
        """Returns the rows from ``lower`` on, up to about ``batch_bytes``, or None at the end.

        This is many times faster than ``scan`` for reading the whole store.

        Raises:
            PartitionUnavailable: The store was closed.
        """
        ...

    def scanned_share(self) -> float:
        """Estimates the share of the store that ``scan`` and ``batch`` have read so far.

        Raises:
            PartitionUnavailable: The store was closed.
        """
        ...

    def close(self) -> None:
        """Closes the snapshot, which allows its pages to be reused."""
        ...


class KeyValueStore(Protocol):
    """An ordered map of bytes to bytes with atomic, durable commits."""

    can_prefetch: bool
    """Whether ``prefetch`` has any effect, as of the last ``refresh``."""

    def get(self, key: bytes) -> bytes | None:
        """Returns a key's value as of the last ``refresh``, or None if the key doesn't exist."""
        ...

    def prefetch(self, key: bytes) -> None:
        """Starts to read what a later ``get`` of this key will need, without waiting for it."""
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
        """Returns the first key in ``[lower, upper)``, if any, skipping over a large value.

        If the range starts with many deleted rows, this may return one of their keys instead.
        """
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
        may_start_runs: bool = False,
    ) -> None:
        """Atomically deletes the ``cleared`` ranges and ``deleted`` keys, then stores ``written``.

        Each range is ``[lower, upper)``. The commit is durable on return. It may run on the storage
        thread while other threads read.

        ``may_pack`` lets the store switch to a layout that releases before 0.7.0 can't read. The
        store keeps that layout until a commit clears all of its rows. Likewise, ``may_start_runs``
        lets a large store start using sorted runs, which releases before 0.13.0 would overlook.
        They only pay off for commits that are small compared with the store.

        Raises:
            MapFull: The map is too small. Nothing was written.
            OSError: The disk failed or is full. Nothing was written.
        """
        ...

    def add_batches(self, batches: "Sequence[PackedBatch]") -> None:
        """Commits batches to a store that is being filled, keeping their blocks as they are.

        The store must have no sorted runs, and no rows between a batch's first and last keys. This
        otherwise behaves like ``commit`` with ``may_pack``.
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
