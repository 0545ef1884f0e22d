"""The digest of a partition's tables depends on all keys and values, and on nothing else."""

from typing import Any

import msgspec
import pytest

from perdure.engine.tables.meta import META_KEY
from perdure.node.snapshots.formats import table_digest
from perdure.node.snapshots.formats.table_digest import TableDigest, normalize_row
from perdure.storage.memory import MemorySnapshot

ROWS = {b"\x01a": b"1", b"\x01ab": b"", b"\x0a": b"12" * 9}


def _digest(rows: dict[bytes, bytes]) -> int:
    digest = TableDigest(MemorySnapshot(rows))
    while digest.read_chunk():
        pass
    return digest.value()


def test_digest_covers_every_row(monkeypatch: pytest.MonkeyPatch) -> None:
    whole = _digest(ROWS)
    others = [
        {**ROWS, b"\x0a": b"21" * 9},
        {**ROWS, b"\x0b": b""},
        {key: value for key, value in ROWS.items() if key != b"\x01ab"},
        {**ROWS, b"\x01a": b"", b"\x01ab": b"1"},
        {b"\x01": b"a1", b"\x01ab": b"", b"\x0a": b"12" * 9},  # the same bytes, split elsewhere
    ]
    assert len({whole, *map(_digest, others)}) == len(others) + 1
    monkeypatch.setattr(table_digest, "DIGEST_CHUNK_ROWS", 1)
    assert _digest(dict(reversed(ROWS.items()))) == whole


def test_metadata_row_does_not_count() -> None:
    assert _digest({META_KEY: b"1", **ROWS}) == _digest({META_KEY: b"2", **ROWS})


@pytest.mark.parametrize(
    ("row", "same"),
    [
        ([2, [1, b"x"], 5], [2, [1, b"x", None, 0], 5, False]),
        ([7], [7, [0, [], ""]]),
        (17, 17),
        ([], [None]),
    ],
)
def test_empty_fields_of_later_release_do_not_count(row: Any, same: Any) -> None:
    assert normalize_row(_encode(row)) == normalize_row(_encode(same))


@pytest.mark.parametrize("other", [[2, 0, 5], [2, None, 4], [2, None, 5, 1], [2, None], 2])
def test_all_other_fields_count(other: Any) -> None:
    assert normalize_row(_encode([2, None, 5])) != normalize_row(_encode(other))


def _encode(row: Any) -> bytes:
    return msgspec.msgpack.encode(row)
