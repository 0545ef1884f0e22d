"""Tests how the LMDB store reports a damaged file, and starts over."""

import os
from pathlib import Path

import pytest

from perdure.core.errors import StoreUnreadable
from perdure.storage.lmdb_store import LmdbStore


@pytest.fixture
def file(tmp_path: Path) -> Path:
    store = LmdbStore(tmp_path)
    store.commit([], [], [(b"%04d" % number, bytes(100)) for number in range(2000)])
    store.close()
    return tmp_path / "data.mdb"


def test_truncated_file_is_damaged(file: Path) -> None:
    os.truncate(file, file.stat().st_size // 2)
    with pytest.raises(StoreUnreadable) as raised:
        LmdbStore(file.parent)
    assert raised.value.is_damaged


def test_store_starts_over_after_a_read_finds_damage(file: Path) -> None:
    store, reported = LmdbStore(file.parent), []
    store.on_damaged = reported.append
    with file.open("r+b") as opened:
        opened.seek(file.stat().st_size // 2)
        opened.write(bytes(32768))
    with pytest.raises(StoreUnreadable):
        [store.get(b"%04d" % number) for number in range(2000)]
    assert [error.is_damaged for error in reported] == [True]

    reader = store.snapshot()
    assert not store.start_over(file.unlink)
    reader.close()
    assert store.start_over(file.unlink)
    store.commit([], [], [(b"1", b"new")])
    store.refresh()
    assert list(store.scan(b"0", b"9")) == [(b"1", b"new")]
    store.close()
