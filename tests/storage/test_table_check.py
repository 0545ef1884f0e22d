"""Tests the search for damage that ends a process."""

import asyncio
import mmap
import struct
from pathlib import Path

import pytest

from perdure.storage.kv_store import LmdbStore
from perdure.storage.table_check import find_damage

_FLAGS_OFFSET = 10
_BRANCH = 1
_END_OF_FIRST_KEY = 18


def damage_branch_pages(file: Path) -> None:
    """Leaves one key in each branch page. LMDB asserts that there are two, and aborts."""
    content = bytearray(file.read_bytes())
    offsets = range(2 * mmap.PAGESIZE + _FLAGS_OFFSET, len(content), mmap.PAGESIZE)
    branches = [at for at in offsets if struct.unpack_from("=H", content, at) == (_BRANCH,)]
    assert branches
    for at in branches:
        struct.pack_into("=H", content, at + 2, _END_OF_FIRST_KEY)
    file.write_bytes(content)


def _make_file(folder: Path, row_count: int) -> Path:
    store = LmdbStore(folder)
    store.commit([], [], [(b"%04d" % number, bytes(100)) for number in range(row_count)])
    store.close()
    return folder / "data.mdb"


@pytest.mark.parametrize("row_count", [0, 4000, 4001])
def test_intact_file_passes_and_is_unchanged(tmp_path: Path, row_count: int) -> None:
    file = _make_file(tmp_path, row_count)
    content = file.read_bytes()
    assert asyncio.run(find_damage(tmp_path)) is None
    assert file.read_bytes() == content


def test_failed_assertion_is_damage(tmp_path: Path) -> None:
    damage_branch_pages(_make_file(tmp_path, 4000))
    assert "SIGABRT" in str(asyncio.run(find_damage(tmp_path)))


def test_error_in_a_page_is_damage(tmp_path: Path) -> None:
    file = _make_file(tmp_path, 4000)
    with file.open("r+b") as opened:
        opened.seek(file.stat().st_size // 2)
        opened.write(bytes(2 * mmap.PAGESIZE))
    assert asyncio.run(find_damage(tmp_path))


def test_failure_of_the_check_is_not_damage(tmp_path: Path) -> None:
    assert asyncio.run(find_damage(tmp_path / "missing")) is None
