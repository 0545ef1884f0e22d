"""An in-memory data directory, for tests and programs that need no persistence.

A node that is restarted on the same ``MemoryStorage`` finds everything that it wrote, as it would
after a process crash. The simulator builds on these classes to add power loss.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, TypeVar

from perdure.core.ids import PartitionId
from perdure.storage.batches import Batch, PackedBatch, batch_rows
from perdure.storage.disk import Disk, File
from perdure.storage.kv_store import KeyValueStore, Snapshot

_FREE_BYTES = 1 << 40  # effectively unlimited

T = TypeVar("T")


class MemoryFile:
    """An in-memory ``File``. Preallocated space at the end uses no memory."""

    def __init__(self, content: bytes = b"", size: int = 0) -> None:
        self.content = bytearray(content)
        self._size = max(size, len(content))

    def write(self, parts: Sequence[bytes], offset: int) -> None:
        data = b"".join(parts)
        if offset > len(self.content):
            self.content.extend(bytes(offset - len(self.content)))
        self.content[offset : offset + len(data)] = data
        self._size = max(self._size, len(self.content))

    def read(self, size: int, offset: int) -> bytes:
        size = max(min(size, self._size - offset), 0)
        return bytes(self.content[offset : offset + size]).ljust(size, b"\0")

    def size(self) -> int:
        return self._size

    def truncate(self, size: int) -> None:
        del self.content[size:]
        self._size = size

    def sync_data(self) -> None:
        """Does nothing, since there is no disk to sync."""

    def close(self) -> None:
        """Does nothing: there is no handle to release."""


class MemoryDisk:
    """An in-memory ``Disk``."""

    def __init__(self) -> None:
        self._files: dict[str, MemoryFile] = {}
        self._folders = {""}

    def make_folder(self, name: str) -> None:
        while name not in self._folders:
            self._folders.add(name)
            name = folder_of(name)

    def list_folder(self, name: str) -> list[str]:
        if name not in self._folders:
            raise FileNotFoundError(name)
        return sorted(path.rpartition("/")[2] for path in self._files if folder_of(path) == name)

    def exists(self, name: str) -> bool:
        return name in self._files or name in self._folders

    def open(self, name: str) -> File:
        return self._files[name]

    def create_zeroed(self, name: str, size: int) -> File:
        if name in self._files:
            raise FileExistsError(name)
        file = self._files[name] = MemoryFile(size=size)
        return file

    def allocate(self, name: str, size: int) -> None:
        self.create_zeroed(name, size)

    def replace(self, name: str, content: bytes) -> None:
        self._files[name] = MemoryFile(content)

    def read_file(self, name: str) -> bytes:
        file = self._files[name]
        return file.read(file.size(), 0)

    def rename(self, source: str, target: str) -> None:
        self._files[target] = self._files.pop(source)

    def remove(self, name: str) -> None:
        del self._files[name]

    def sync_folder(self, name: str) -> None:
        """Does nothing, since there is no disk to sync."""

    def free_bytes(self) -> int:
        return _FREE_BYTES

    def capacity_bytes(self) -> int:
        return _FREE_BYTES


def folder_of(name: str) -> str:
    """Returns the parent folder of a path."""
    return name.rpartition("/")[0]


class _Rows(NamedTuple):
    """The store's entire contents as of one commit, with the keys sorted for range scans."""

    values: Mapping[bytes, bytes]
    keys: Sequence[bytes]


def _sort(values: Mapping[bytes, bytes]) -> _Rows:
    return _Rows(values, sorted(values))


class MemoryTables:
    """The committed state behind a ``MemoryStore``, which survives reopening the store."""

    def __init__(self, content: Mapping[bytes, bytes] | None = None) -> None:
        self.rows = _sort(content or {})

    @property
    def committed(self) -> Mapping[bytes, bytes]:
        """All of the store's keys and values, as of the last commit."""
        return self.rows.values

    @committed.setter
    def committed(self, content: Mapping[bytes, bytes]) -> None:
        self.rows = _sort(content)


class MemoryStore:
    """A ``KeyValueStore`` backed by ``MemoryTables``.

    Each commit makes a shallow copy of all entries, which is fast enough for up to a few million.
    """

    can_prefetch = False

    def __init__(self, tables: MemoryTables | None = None) -> None:
        self.tables = tables or MemoryTables()
        self._visible = self.tables.rows

    def get(self, key: bytes) -> bytes | None:
        return self._visible.values.get(key)

    def prefetch(self, key: bytes) -> None:
        """Does nothing, because all rows are in memory."""

    def peek(self, key: bytes, read: Callable[[memoryview], T]) -> T | None:
        value = self.get(key)
        return None if value is None else read(memoryview(value))

    def scan(self, lower: bytes, upper: bytes) -> Iterator[tuple[bytes, bytes]]:
        values, keys = self._visible
        for position in range(bisect_left(keys, lower), len(keys)):
            key = keys[position]
            if key >= upper:
                return
            yield key, values[key]

    def first_key(self, lower: bytes, upper: bytes) -> bytes | None:
        return next((key for key, _ in self.scan(lower, upper)), None)

    def keys_back(self, lower: bytes, upper: bytes) -> Iterator[bytes]:
        keys = self._visible.keys
        return reversed(keys[bisect_left(keys, lower) : bisect_left(keys, upper)])

    def commit(
        self,
        cleared: Sequence[tuple[bytes, bytes]],
        deleted: Sequence[bytes],
        written: Sequence[tuple[bytes, bytes]],
        may_pack: bool = False,
        may_start_runs: bool = False,
    ) -> None:
        known, keys = self.tables.rows
        values = dict(known)
        for lower, upper in cleared:
            for key in keys[bisect_left(keys, lower) : bisect_left(keys, upper)]:
                values.pop(key, None)
        for key in deleted:
            values.pop(key, None)
        values.update(written)
        self.tables.committed = values

    def add_batches(self, batches: Sequence[PackedBatch]) -> None:
        self.commit([], [], [row for batch in batches for row in batch.rows()], may_pack=True)

    def refresh(self) -> None:
        self._visible = self.tables.rows

    def snapshot(self) -> Snapshot:
        return MemorySnapshot(*self.tables.rows)

    def grow(self) -> bool:
        return True

    def close(self) -> None:
        """Does nothing: there is no handle to release."""


class MemorySnapshot:
    """An in-memory ``Snapshot``."""

    def __init__(self, values: Mapping[bytes, bytes], keys: Sequence[bytes] | None = None) -> None:
        self._values = values
        self._keys = keys if keys is not None else sorted(values)
        self._scanned_count = 0

    def get(self, key: bytes) -> bytes | None:
        return self._values.get(key)

    def scan(
        self, lower: bytes, upper: bytes, rows_max: int, bytes_max: int
    ) -> list[tuple[bytes, bytes]]:
        start, end = bisect_left(self._keys, lower), bisect_left(self._keys, upper)
        rows = self._take(range(start, end), rows_max, bytes_max)
        self._scanned_count += len(rows)
        return rows

    def scan_back(
        self, lower: bytes, upper: bytes, rows_max: int, bytes_max: int
    ) -> list[tuple[bytes, bytes]]:
        start, end = bisect_left(self._keys, lower), bisect_left(self._keys, upper)
        return self._take(range(end - 1, start - 1, -1), rows_max, bytes_max)

    def batch(self, lower: bytes, batch_bytes: int) -> Batch | None:
        positions = range(bisect_left(self._keys, lower), len(self._keys))
        keys = map(self._keys.__getitem__, positions)
        batch = next(batch_rows(((key, self._values[key]) for key in keys), batch_bytes), None)
        self._scanned_count += len(batch.keys) if batch else 0
        return batch

    def scanned_share(self) -> float:
        return self._scanned_count / (len(self._keys) or 1)

    def _take(self, positions: range, rows_max: int, bytes_max: int) -> list[tuple[bytes, bytes]]:
        rows: list[tuple[bytes, bytes]] = []
        size = 0
        for position in positions:
            key = self._keys[position]
            rows.append((key, self._values[key]))
            size += len(self._values[key])
            if len(rows) >= rows_max or size >= bytes_max:
                break
        return rows

    def close(self) -> None:
        """Does nothing: there is no handle to release."""


class MemoryStorage:
    """An in-memory implementation of ``node.node_storage.NodeStorage``."""

    def __init__(self) -> None:
        self._disk = MemoryDisk()
        self._tables: dict[PartitionId, MemoryTables] = {}

    def open(self) -> Disk:
        return self._disk

    def open_tables(self, partition: PartitionId) -> KeyValueStore:
        return MemoryStore(self._tables.setdefault(partition, MemoryTables()))

    def close(self) -> None:
        """Does nothing. The data is kept, so that a node can be restarted on this storage."""
