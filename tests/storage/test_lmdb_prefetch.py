"""Compares the pages that a prefetch requests with those in which LMDB finds the row.

``test_readahead.py`` checks that the kernel then reads them.
"""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from perdure.storage import lmdb_store
from perdure.storage.lmdb_prefetch import HITS_MAX
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.madvise import Mapping

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux gets this advice")

_DICE = Random(0)
# Like invocations with random keys, these compress to two or three blocks per leaf.
_ROWS = sorted((b"\1" + _DICE.randbytes(24), _DICE.randbytes(70) * 3) for _ in range(5000))
_NEW_KEYS = [b"\1" + _DICE.randbytes(24) for _ in range(300)]
_META_PAGES = 2

Requested = Callable[[bytes], list[bytes]]


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LmdbStore]:
    monkeypatch.setattr(lmdb_store, "LMDB_RANDOM_ACCESS_BYTES_MIN", 100_000)
    with closing(LmdbStore(tmp_path, syncs=False)) as store:
        store.commit([], [], _ROWS, may_pack=True)
        store.refresh()
        yield store


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """Records the offset and size of each request."""
    ranges, request = [], Mapping.request

    def record(mapping: Mapping, offset: int, size: int) -> bool:
        ranges.append((offset, size))
        return request(mapping, offset, size)

    monkeypatch.setattr(Mapping, "request", record)
    return ranges


@pytest.fixture
def leaves_for(store: LmdbStore, requests: list[tuple[int, int]], tmp_path: Path) -> Requested:
    """Returns a function that prefetches a key, and returns the leaves that were requested."""

    def prefetch(key: bytes) -> list[bytes]:
        requests.clear()
        store._prefetcher._hit_count = 0
        store.prefetch(key)
        leaves = requests[_META_PAGES + store._env.stat()["depth"] - 1 :]
        with (tmp_path / "data.mdb").open("rb") as file:
            return [os.pread(file.fileno(), size, offset) for offset, size in leaves]

    return prefetch


def _found_entry(store: LmdbStore, key: bytes) -> bytes:
    with store._env.begin() as txn, txn.cursor() as cursor:
        cursor.set_range(key)
        return cursor.key() + cursor.value()[:16]


@pytest.mark.parametrize("later_commits", [0, 1], ids=["one meta page", "the other"])
def test_requested_leaves_have_the_entry_that_lmdb_finds(
    store: LmdbStore, leaves_for: Requested, later_commits: int
) -> None:
    """If this fails after an upgrade of LMDB, adapt ``lmdb_prefetch.py`` to its page format."""
    for _ in range(later_commits):
        store.commit([], [], [(key, value[::-1]) for key, value in _ROWS[::6]], may_pack=True)
    requested = {key: leaves_for(key) for key in _NEW_KEYS}
    assert all(requested.values())
    entries = {key: _found_entry(store, key) for key in _NEW_KEYS}
    found = [any(entries[key] in leaf for leaf in leaves) for key, leaves in requested.items()]
    assert sum(found) > 0.9 * len(_NEW_KEYS)


def test_next_leaf_is_left_out_if_it_is_unlikely_to_be_needed(leaves_for: Requested) -> None:
    """Otherwise, a node whose cache is too small would always read two leaves per call."""
    assert 1.5 < sum(len(leaves_for(key)) for key in _NEW_KEYS) / len(_NEW_KEYS) < 1.75


def test_few_keys_are_followed_until_a_page_is_missing(
    store: LmdbStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    followed, is_cached = [], True

    def request_path(_: Mapping, key: bytes) -> bool:
        followed.append(key)
        return is_cached

    def count_followed(keys: int) -> int:
        followed.clear()
        for key in _NEW_KEYS[:keys]:
            store.prefetch(key)
        return len(followed)

    monkeypatch.setattr("perdure.storage.lmdb_prefetch._request_path", request_path)
    assert count_followed(HITS_MAX) == HITS_MAX
    assert count_followed(3 * HITS_MAX) == 3
    is_cached = False
    assert count_followed(HITS_MAX) == 1
    assert count_followed(HITS_MAX) == HITS_MAX


@pytest.mark.slow
def test_damaged_pages_raise_nothing(
    store: LmdbStore, leaves_for: Requested, requests: list[tuple[int, int]], tmp_path: Path
) -> None:
    """An error would fail the proposal, whereas the lookup reports the damage for repair."""
    dice, key = Random(1), _NEW_KEYS[0]
    leaves_for(key)
    with (tmp_path / "data.mdb").open("r+b", buffering=0) as file:
        for offset, size in list(requests):
            intact = os.pread(file.fileno(), size, offset)
            contents = [bytes(size), b"\xff" * size, *(dice.randbytes(size) for _ in range(10))]
            contents += [intact[:at] + b"\xff" + intact[at + 1 :] for at in range(152)]
            for content in (*contents, intact):
                os.pwrite(file.fileno(), content, offset)
                store._prefetcher._hit_count = 0
                store.prefetch(key)


def test_prefetch_follows_the_file_to_a_new_map(store: LmdbStore, leaves_for: Requested) -> None:
    key = _NEW_KEYS[0]
    leaves = leaves_for(key)
    assert store.grow()
    assert leaves_for(key) == []
    store.refresh()
    assert store.can_prefetch
    assert leaves_for(key) == leaves


def test_closed_store_requests_nothing(store: LmdbStore, requests: list) -> None:
    store.close()
    store.prefetch(_NEW_KEYS[0])
    assert not requests


def test_small_file_requests_nothing(tmp_path: Path, requests: list) -> None:
    with closing(LmdbStore(tmp_path, syncs=False)) as store:
        store.commit([], [], _ROWS[:100])
        store.refresh()
        assert not store.can_prefetch
        store.prefetch(_NEW_KEYS[0])
    assert not requests
