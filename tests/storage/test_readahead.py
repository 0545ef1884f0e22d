"""Counts the pages and page faults that uncached reads of a large table file take."""

import mmap
import os
import resource
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest
from tests.support.polling import wait_for
from tests.support.sorted_runs import directory_of

from perdure.storage import lmdb_draining, lmdb_store, madvise
from perdure.storage.lmdb_cursors import LONG_SCAN_STEPS
from perdure.storage.lmdb_store import LMDB_COMMITS_PER_RELEASE, LMDB_REOPEN_ROWS, LmdbStore
from perdure.storage.madvise import release_mapped_pages

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux gets this advice")

_ROWS = [(b"\1%06d" % number, Random(number).randbytes(1100)) for number in range(3000)]
_LARGE_KEY, _LARGE_VALUE = b"\2large", Random(0).randbytes(1_000_000)
_TREE_PAGES = 4  # the path from the root to a leaf, and a meta page
_FIRST_LOOKUP_PAGES = 3 * _TREE_PAGES  # A new reader also looks for sorted runs, in two places.


class Reads(NamedTuple):
    pages: int
    faults: int


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LmdbStore]:
    monkeypatch.setattr(lmdb_store, "LMDB_RANDOM_ACCESS_BYTES_MIN", 1_000_000)
    with closing(LmdbStore(tmp_path)) as store:
        store.commit([], [], [*_ROWS, (_LARGE_KEY, _LARGE_VALUE)], may_pack=True)
        store.refresh()
        store.get(b"\1")  # Only a reader's first lookup checks for sorted runs.
        yield store


@pytest.fixture
def cold(store: LmdbStore, tmp_path: Path) -> Callable[[Callable[[], object]], Reads]:
    """Returns a function that evicts the file from the cache, and counts an action's reads."""
    path = tmp_path / "data.mdb"

    def count(action: Callable[[], object]) -> Reads:
        release_mapped_pages(path)
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        before = _reads_so_far()
        action()
        after = _reads_so_far()
        return Reads(after.pages - before.pages, after.faults - before.faults)

    with closing(store.snapshot()) as snapshot:
        if count(lambda: snapshot.get(_ROWS[1500][0])).pages < 32:
            if not _has_readahead(tmp_path):
                pytest.fail("a snapshot didn't turn readahead on")
            pytest.skip("the temporary folder isn't on a disk with readahead")
    return count


def _reads_so_far() -> Reads:
    path = Path("/proc/thread-self/io")
    if not path.exists():
        pytest.skip("the kernel doesn't count a thread's reads")
    counters = dict(line.split(": ") for line in path.read_text().splitlines())
    faults = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt
    return Reads(int(counters["read_bytes"]) // mmap.PAGESIZE, faults)


def _has_readahead(folder: Path) -> bool:
    """Returns the kernel's setting for the map of the store's current file."""
    lines = iter(Path("/proc/self/smaps").read_text().splitlines())
    next(line for line in lines if line.endswith(f" {folder.resolve()}/data.mdb"))
    return "rr" not in next(line for line in lines if line.startswith("VmFlags:")).split()


def _walk_in_batches(store: LmdbStore) -> None:
    lower = b"\1"
    while batch := list(islice(store.scan(lower, b"\2"), 11))[:10]:  # Tables read one extra row.
        lower = batch[-1][0] + b"\0"


def test_small_lookup_reads_only_its_path_through_the_tree(store: LmdbStore, cold) -> None:
    key, value = _ROWS[1500]
    assert 0 < cold(lambda: store.get(key)).pages <= _TREE_PAGES
    assert cold(lambda: store.get(key + b"missing")).pages <= _TREE_PAGES
    assert cold(lambda: store.peek(key, bytes)).pages <= _FIRST_LOOKUP_PAGES
    assert cold(lambda: store.first_key(key, b"\2")).pages <= _TREE_PAGES
    assert store.get(key) == store.peek(key, bytes) == value


def test_lookup_reads_nothing_after_a_prefetch(store: LmdbStore, cold) -> None:
    key = _ROWS[1500][0]

    def is_path_cached() -> bool:  # Each prefetch gets one page further.
        store.prefetch(key)
        return store._prefetcher._hit_count > 0

    store.prefetch(key)  # loads its code
    store.get(key)  # LMDB starts each search by looking at the last one's leaf.
    reads = cold(lambda: wait_for(is_path_cached, what="the pages to be read"))
    assert 0 < reads.pages <= _TREE_PAGES + 2  # the other meta page, and the next leaf
    assert reads.faults == 0
    before = _reads_so_far()
    store.get(key)
    assert _reads_so_far() == before


def test_short_scan_reads_only_its_pages(store: LmdbStore, cold) -> None:
    assert cold(lambda: list(store.scan(_ROWS[1500][0], _ROWS[1506][0]))).pages <= _TREE_PAGES + 4


def test_lookup_reads_only_the_run_that_has_its_key(store: LmdbStore, cold, monkeypatch) -> None:
    monkeypatch.setattr(lmdb_draining, "WEIGHT_PER_LEAF_PAGE", 1000)
    for number in range(5):
        store.commit([], [], _ROWS[number:1000:5], may_pack=True, may_start_runs=True)
    store.refresh()
    assert len(directory_of(store).runs) == 5
    store.get(b"\1")  # loads the filters
    assert 0 < cold(lambda: store.get(_ROWS[500][0])).pages <= 2 * _TREE_PAGES  # index and chunk
    assert cold(lambda: store.get(_ROWS[1500][0])).pages <= _TREE_PAGES


def test_small_commit_reads_only_the_pages_that_it_changes(store: LmdbStore, cold) -> None:
    reads = cold(lambda: store.commit([], [_ROWS[500][0]], [(_ROWS[2500][0], b"new")]))
    assert reads.pages <= 4 * _TREE_PAGES


@pytest.mark.parametrize(
    "action",
    [
        pytest.param(lambda store: store.get(_LARGE_KEY), id="get"),
        pytest.param(lambda store: store.peek(_LARGE_KEY, len), id="peek"),
        pytest.param(lambda store: list(store.scan(b"\2", b"\3")), id="scan"),
        pytest.param(lambda store: store.commit([], [_LARGE_KEY], []), id="delete"),
        pytest.param(lambda store: store.commit([(b"\2", b"\3")], [], []), id="clear"),
        pytest.param(lambda store: store.commit([], [], [(_LARGE_KEY, b"")]), id="replace"),
    ],
)
def test_large_value_is_read_ahead(store: LmdbStore, cold, action, tmp_path: Path) -> None:
    assert cold(lambda: action(store)).faults < len(_LARGE_VALUE) / mmap.PAGESIZE / 4
    assert not _has_readahead(tmp_path)


@pytest.mark.parametrize(
    "action",
    [
        pytest.param(lambda store: list(store.scan(b"\1", b"\2")), id="forward"),
        pytest.param(lambda store: list(store.keys_back(b"\1", b"\2")), id="backward"),
        pytest.param(_walk_in_batches, id="batches"),
        pytest.param(lambda store: store.commit([(b"\1", b"\2")], [], []), id="clear"),
    ],
)
def test_long_scan_is_read_ahead(store: LmdbStore, cold, action, tmp_path: Path) -> None:
    reads = cold(lambda: action(store))
    assert reads.faults < reads.pages / 4
    assert not _has_readahead(tmp_path)


def test_readahead_stays_on_until_its_last_user_ends(store: LmdbStore, tmp_path: Path) -> None:
    backup = store.begin_backup()
    store.refresh()  # finds the enlarged map
    assert not _has_readahead(tmp_path)  # A set may leave it waiting for many minutes.
    (tmp_path / "copy").mkdir()
    backup.copy_to(tmp_path / "copy")
    assert _has_readahead(tmp_path)
    snapshot = store.snapshot()
    store.commit([], [_LARGE_KEY], [])
    store.refresh()
    backup.release()
    backup.release()
    assert _has_readahead(tmp_path)
    scan = store.scan(b"\1", b"\2")
    assert len(list(islice(scan, 2 * LONG_SCAN_STEPS))) == 2 * LONG_SCAN_STEPS
    snapshot.close()
    snapshot.close()
    assert _has_readahead(tmp_path)
    store.refresh()
    del scan  # abandoned, and already invalid
    assert not _has_readahead(tmp_path)


def _compact(store: LmdbStore) -> None:
    compaction = store.begin_compaction()
    compaction.copy()
    compaction.switch()
    store.refresh()
    assert compaction.clean_up()


def _start_over(store: LmdbStore) -> None:
    assert store.start_over(store._path.unlink)
    store.commit([], [], _ROWS)


@pytest.mark.parametrize(
    "remap",
    [
        pytest.param(LmdbStore.grow, id="growth"),
        pytest.param(_compact, id="compaction"),
        pytest.param(_start_over, id="starting over"),
        pytest.param(lambda store: store.commit([], [], _ROWS[:LMDB_REOPEN_ROWS]), id="reopening"),
    ],
)
def test_advice_follows_the_file_to_a_new_map(store: LmdbStore, remap, tmp_path: Path) -> None:
    remap(store)
    store.refresh()
    assert not _has_readahead(tmp_path)
    with closing(store.snapshot()):
        assert _has_readahead(tmp_path)


def test_snapshot_keeps_readahead_when_the_map_grows(store: LmdbStore, tmp_path: Path) -> None:
    with closing(store.snapshot()):
        assert store.grow()
        store.refresh()
        assert _has_readahead(tmp_path)
    assert not _has_readahead(tmp_path)


def test_large_file_has_no_readahead_from_the_start(store: LmdbStore, tmp_path: Path) -> None:
    store.close()
    with closing(LmdbStore(tmp_path)):
        assert not _has_readahead(tmp_path)


def test_small_file_keeps_readahead(tmp_path: Path) -> None:
    with closing(LmdbStore(tmp_path)) as store:
        store.commit([], [], _ROWS[:100])
        store.refresh()
        assert _has_readahead(tmp_path)


def test_other_systems_keep_readahead(store: LmdbStore, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    store.grow()
    store.refresh()
    assert store.get(_LARGE_KEY) == _LARGE_VALUE
    assert _has_readahead(tmp_path)


def test_pages_are_released_with_readahead_on_so_that_linux_counts_their_use(
    store: LmdbStore, cold, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = []

    def release(path: Path) -> int:
        settings.append(_has_readahead(tmp_path))
        return release_mapped_pages(path)

    monkeypatch.setattr(madvise, "release_mapped_pages", release)
    for row in _ROWS[:LMDB_COMMITS_PER_RELEASE]:
        store.commit([], [], [row])
        store.refresh()
    assert settings == [True]
    assert cold(lambda: store.get(_ROWS[1500][0])).pages <= _FIRST_LOOKUP_PAGES
