"""Tests the search for damage that ends a process."""

import asyncio
import mmap
import os
from pathlib import Path

import pytest
import uvloop
from tests.support.table_damage import (
    damage_branch_pages,
)

from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.table_check import find_damage


def _make_file(folder: Path, row_count: int) -> Path:
    store = LmdbStore(folder)
    store.commit([], [], [(b"%04d" % number, bytes(100)) for number in range(row_count)])
    store.close()
    return folder / "data.mdb"


@pytest.mark.slow
@pytest.mark.parametrize("row_count", [0, 4000, 4001])
def test_intact_file_passes_and_is_unchanged(tmp_path: Path, row_count: int) -> None:
    file = _make_file(tmp_path, row_count)
    content = file.read_bytes()
    forks = []
    os.register_at_fork(before=lambda: forks.append(1))
    assert uvloop.run(find_damage(tmp_path)) is None
    assert not forks
    assert file.read_bytes() == content


@pytest.mark.slow
def test_failed_assertion_is_damage(tmp_path: Path) -> None:
    damage_branch_pages(_make_file(tmp_path, 4000))
    assert "SIGABRT" in str(asyncio.run(find_damage(tmp_path)))


@pytest.mark.slow
def test_error_in_a_page_is_damage(tmp_path: Path) -> None:
    file = _make_file(tmp_path, 4000)
    with file.open("r+b") as opened:
        opened.seek(file.stat().st_size // 2)
        opened.write(bytes(2 * mmap.PAGESIZE))
    assert asyncio.run(find_damage(tmp_path))


@pytest.mark.slow
def test_failure_of_the_check_is_not_damage(tmp_path: Path) -> None:
    assert asyncio.run(find_damage(tmp_path / "missing")) is None
