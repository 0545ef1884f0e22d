"""Sorted runs are a stored format, so their entries and their filters' hash never change.

The golden file lists the rows of a file's blocks, because the compression level may change.
"""

from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from perdure.storage import lmdb_draining, lmdb_runs
from perdure.storage.blocks import is_block, pack_one, unpack
from perdure.storage.lmdb_store import LmdbStore

GOLDEN = Path(__file__).parent / "golden/sorted_runs_1.txt"
ROWS = {b"\1a": b"2", b"\1c": b"3", b"\1d": b"", b"\1e": b"1", b"\x13a": b"2", b"\x13b": b"1"}


def write_sample(folder: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Writes three runs, of which the first two are partly drained, and lists the file's rows."""
    monkeypatch.setattr(lmdb_runs, "_CHUNK_BYTES_MAX", 20)
    monkeypatch.setattr(lmdb_draining, "WEIGHT_PER_LEAF_PAGE", 6)
    monkeypatch.setattr(lmdb_draining, "_DRAIN_SPEED", 0)
    with closing(LmdbStore(folder)) as store:
        store.commit([], [], [(b"\1a", b"0"), (b"\1f", b"0")], may_pack=True)
        first = [(key, b"1") for key in (b"\1b", b"\1c", b"\1e", b"\x13b")]
        store.commit([], [b"\1f"], first, True, True)
        store.commit([], [b"\1b"], [(b"\1a", b"2"), (b"\x13a", b"2")], True, True)
        store.commit([], [], [(b"\1c", b"3"), (b"\1d", b"")], True, True)
    with lmdb.open(str(folder), readonly=True, lock=False) as env, env.begin() as txn:
        blocks = [unpack(value) for _, value in txn.cursor() if is_block(value)]
    return [f"{k.hex()} {v.hex()}" for block in blocks for k, v in zip(*block, strict=True)]


def test_runs_are_written_as_in_the_golden_file(tmp_path: Path, monkeypatch) -> None:
    assert write_sample(tmp_path, monkeypatch) == GOLDEN.read_text().splitlines()


def test_golden_file_is_readable(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path)) as env, env.begin(write=True) as txn:
        txn.put(b"\0layout", b"packed")
        for line in GOLDEN.read_text().splitlines():
            txn.put(*pack_one(*map(bytes.fromhex, line.split())))
    with closing(LmdbStore(tmp_path)) as store:
        assert dict(store.scan(b"", b"\xff")) == ROWS
        for key in (*ROWS, b"\1b", b"\1f"):
            assert store.get(key) == ROWS.get(key)
