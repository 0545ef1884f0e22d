"""The format of sorted runs, which hold recent changes to the tables whose keys are random.

A run is an immutable, sorted list of changes. A row's value is the one in the newest run that has
its key, or else the one in its table. ``lmdb_draining.py`` decides which runs exist.

Every entry is a block of one row, so its checksum also covers its key. The directory names each
run, and a run's index names each of its chunks. Entries are therefore only ever read by their exact
key, and one that can't be found is reported as damage.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import lmdb
import msgspec

from perdure.storage.blocks import BlockDamaged, pack_one, unpack
from perdure.storage.bloom import build_filter, hash_key, read_filter

DIRECTORY_KEY = b"\0runs"
"""Key of the ``Directory``, in the page that every flush changes anyway. No row may have it."""
RUNS_TABLE = 78
"""The table number under which runs are stored. No row may use it."""
BUFFERED_TABLES = b"\x01\x13"
"""The numbers of ``invocations`` and ``targets``, whose changes go into runs."""

_FILTERED_TABLE = 1  # `targets` is read by range, which a filter can't help with.
_AFTER_KEYS = b"\xff"
_FILTER, _INDEX, _FIRST_CHUNK = range(3)  # the parts of a run
# A chunk fits in one page even if it doesn't compress. MessagePack adds up to five bytes per row.
_CHUNK_BYTES_MAX = 4000
_ROW_OVERHEAD_BYTES = 5

Change = tuple[bytes, bytes | None]
"""A row's key, and its new value or None if it was deleted."""


class Run(msgspec.Struct, frozen=True, array_like=True):
    number: int
    weight: int  # see ``lmdb_draining.weigh``


class Directory(msgspec.Struct, array_like=True):
    """Lists a file's runs, oldest first.

    The first ``draining`` runs are being drained, and the tables already have their changes to the
    keys below ``drained``.
    """

    runs: list[Run] = []
    draining: int = 0
    drained: bytes = b""


class _Span(NamedTuple):
    """All changes to the keys in ``[lower, upper)``, in order."""

    lower: bytes
    upper: bytes
    keys: Sequence[bytes]
    values: Sequence[bytes | None]


_NO_SPAN = _Span(b"", b"", (), ())
_encode = msgspec.msgpack.Encoder().encode
_decode_directory = msgspec.msgpack.Decoder(Directory).decode
_decode_index = msgspec.msgpack.Decoder(list[bytes]).decode
_decode_chunk = msgspec.msgpack.Decoder(tuple[list[bytes], list[bytes | None]]).decode


class RunReader:
    """Reads the newest changes in some runs, which are given oldest first.

    It keeps the last chunk of each run, and their merged changes, because a list of objects makes
    many short scans that each start where the previous one ended.
    """

    def __init__(self, cursor: "lmdb.Cursor[memoryview]", runs: Sequence[Run]) -> None:
        self._runs = [_StoredRun(cursor, run.number) for run in runs]
        self._filters: list[tuple[Sequence[int], int, _StoredRun]] = []
        self._span = _NO_SPAN

    def find(self, key: bytes) -> Change | None:
        """Returns the newest change to a key, or None if no run has one."""
        if key[0] != _FILTERED_TABLE:
            return _find(self._span_at(key, is_back=False), key)
        position, mask = hash_key(key)
        for words, count, run in self._filters or self.load_filters():
            may_have_key = words[position % count] & mask == mask
            if may_have_key and (change := _find(run.span_at(key, is_back=False), key)):
                return change
        return None

    def load_filters(self) -> "list[tuple[Sequence[int], int, _StoredRun]]":
        """Reads and verifies the runs' filters, and returns them newest first."""
        filters = [(read_filter(run.read(_FILTER)), run) for run in reversed(self._runs)]
        self._filters = [(words, len(words), run) for words, run in filters]
        return self._filters

    def scan(self, lower: bytes = b"", upper: bytes = _AFTER_KEYS) -> Iterator[Change]:
        """Yields the newest change to each key in ``[lower, upper)``, in ascending order."""
        while lower < upper:
            _, end, keys, values = self._span_at(lower, is_back=False)
            for index in range(bisect_left(keys, lower), bisect_left(keys, upper)):
                yield keys[index], values[index]
            lower = end

    def scan_back(self, lower: bytes, upper: bytes) -> Iterator[Change]:
        """Like ``scan``, but in descending order."""
        while lower < upper:
            start, _, keys, values = self._span_at(upper, is_back=True)
            for index in reversed(range(bisect_left(keys, lower), bisect_left(keys, upper))):
                yield keys[index], values[index]
            upper = start

    def _span_at(self, key: bytes, *, is_back: bool) -> _Span:
        """Merges the runs over the range at ``key`` in which none of them starts another chunk."""
        if not _covers(self._span, key, is_back):
            spans = [run.span_at(key, is_back=is_back) for run in self._runs]
            lower, upper = max([each[0] for each in spans]), min([each[1] for each in spans])
            changes: dict[bytes, bytes | None] = {}
            for _, _, keys, values in spans:
                start, end = bisect_left(keys, lower), bisect_left(keys, upper)
                if start < end:
                    changes.update(zip(keys[start:end], values[start:end], strict=True))
            keys = sorted(changes)
            self._span = _Span(lower, upper, keys, [changes[each] for each in keys])
        return self._span


class _StoredRun:
    def __init__(self, cursor: "lmdb.Cursor[memoryview]", number: int) -> None:
        self._cursor = cursor
        self._number = number
        self._ends: list[bytes] = []  # the index: each chunk's exclusive upper bound
        self._span = _NO_SPAN

    def read(self, part: int) -> bytes:
        if (value := _read_entry(self._cursor, _entry_key(self._number, part))) is None:
            raise BlockDamaged(f"part {part} of sorted run {self._number} is missing")
        return value

    def span_at(self, key: bytes, *, is_back: bool) -> _Span:
        """Returns the chunk whose range includes ``key``, or the keys just before it."""
        if not _covers(self._span, key, is_back):
            ends = self._ends = self._ends or _decode_index(self.read(_INDEX))
            index = bisect_left(ends, key) if is_back else bisect_right(ends, key)
            lower = ends[index - 1] if index else b""
            if index < len(ends):
                keys, values = _decode_chunk(self.read(_FIRST_CHUNK + index))
                self._span = _Span(lower, ends[index], keys, values)
            else:
                self._span = _Span(lower, _AFTER_KEYS, (), ())
        return self._span


def read_directory(txn: "lmdb.Transaction[memoryview]") -> Directory:
    with txn.cursor() as cursor:
        if (value := _read_entry(cursor, DIRECTORY_KEY)) is not None:
            return _decode_directory(value)
        if cursor.set_range(bytes([RUNS_TABLE])) and cursor.key()[0] == RUNS_TABLE:
            raise BlockDamaged("the directory of sorted runs is missing")
    return Directory()


def write_directory(txn: "lmdb.Transaction[memoryview]", directory: Directory) -> None:
    if directory.runs:
        txn.put(*pack_one(DIRECTORY_KEY, _encode(directory)))
    else:
        txn.delete(DIRECTORY_KEY)


def write_run(
    cursor: "lmdb.Cursor[memoryview]", number: int, changes: Mapping[bytes, bytes | None]
) -> None:
    keys = sorted(changes)
    values = [changes[key] for key in keys]
    chunks = list(_split(keys, values))
    parts = [
        build_filter([key for key in keys if key[0] == _FILTERED_TABLE]),
        _encode([keys[chunk.stop - 1] + b"\0" for chunk in chunks]),
        *(_encode((keys[chunk], values[chunk])) for chunk in chunks),
    ]
    cursor.putmulti([pack_one(_entry_key(number, part), each) for part, each in enumerate(parts)])


def delete_runs(cursor: "lmdb.Cursor[memoryview]", runs: Sequence[Run]) -> None:
    """Deletes the entries of some runs that are adjacent in the directory."""
    lower, upper = _entry_key(runs[0].number, 0), _entry_key(runs[-1].number + 1, 0)
    cursor.set_range(lower)
    while lower <= bytes(cursor.key()) < upper:  # The key is empty after the last entry.
        cursor.delete()


def _split(keys: Sequence[bytes], values: Sequence[bytes | None]) -> Iterator[slice]:
    start = size = 0
    for index, (key, value) in enumerate(zip(keys, values, strict=True)):
        row_bytes = len(key) + len(value or b"") + _ROW_OVERHEAD_BYTES
        if size and size + row_bytes > _CHUNK_BYTES_MAX:
            yield slice(start, index)
            start, size = index, 0
        size += row_bytes
    yield slice(start, len(keys))


def _find(span: _Span, key: bytes) -> Change | None:
    _, _, keys, values = span
    index = bisect_left(keys, key)
    return (key, values[index]) if index < len(keys) and keys[index] == key else None


def _covers(span: _Span, key: bytes, is_back: bool) -> bool:
    return span[0] < key <= span[1] if is_back else span[0] <= key < span[1]


def _entry_key(number: int, part: int) -> bytes:
    return bytes([RUNS_TABLE]) + number.to_bytes(8) + part.to_bytes(4)


def _read_entry(cursor: "lmdb.Cursor[memoryview]", key: bytes) -> bytes | None:
    if not cursor.set_range(key) or cursor.key() != key:
        return None
    keys, values = unpack(cursor.value())
    if keys[0] != key:
        raise BlockDamaged("it is stored under the wrong key")
    return values[0]
