"""The key-value store: the same tests for LMDB, memory and the simulated implementation."""

import os
import random
import sys
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import lmdb
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.simulation.harness.environment.disk import PowerLoss, SimDisk
from tests.simulation.harness.environment.ports import SimStore, SimTables

from perdure.core.errors import PartitionUnavailable, SnapshotDamaged, StoreUnreadable
from perdure.core.limits import LMDB_KEY_BYTES_MAX
from perdure.storage import lmdb_lock
from perdure.storage.kv_store import KeyValueStore, MapFull, Snapshot
from perdure.storage.lmdb_files import read_rows
from perdure.storage.lmdb_runs import RUNS_TABLE
from perdure.storage.lmdb_store import LMDB_COMMITS_PER_RELEASE, LMDB_REOPEN_ROWS, LmdbStore
from perdure.storage.madvise import release_mapped_pages
from perdure.storage.memory import MemoryStore, MemoryTables

Opener = Callable[[], KeyValueStore]
SMALL_MAP_BYTES = 64 * 1024


@pytest.fixture(params=["lmdb", "memory", "simulated"])
def opener(request: pytest.FixtureRequest, tmp_path: Path) -> Opener:
    """Opens the same store each time."""
    if request.param == "lmdb":
        return lambda: LmdbStore(tmp_path)
    if request.param == "memory":
        content = MemoryTables()
        return lambda: MemoryStore(content)
    tables = SimTables(SimDisk(random.Random(1)))
    return lambda: SimStore(tables)


@pytest.fixture(params=["lmdb", "simulated"])
def small(request: pytest.FixtureRequest, tmp_path: Path) -> KeyValueStore:
    """A store whose map is full soon."""
    if request.param == "lmdb":
        return LmdbStore(tmp_path, map_bytes=SMALL_MAP_BYTES)
    return SimStore(SimTables(SimDisk(random.Random(1)), map_bytes=SMALL_MAP_BYTES))


def _all(store: KeyValueStore) -> dict[bytes, bytes]:
    return dict(store.scan(b"", b"\xff" * 600))


def test_reads_see_last_refreshed_commit(opener: Opener) -> None:
    store = opener()
    store.commit([], [], [(b"a", b"1"), (b"b", b"2")])
    assert store.get(b"a") is None
    assert _all(store) == {}
    store.refresh()
    assert store.get(b"a") == b"1"
    store.commit([], [b"a"], [(b"b", b"3")])
    assert _all(store) == {b"a": b"1", b"b": b"2"}
    store.refresh()
    assert _all(store) == {b"b": b"3"}
    store.close()


def _resident_bytes(path: Path) -> int:
    """Returns how much of a file is mapped into this process."""
    found, size = False, 0
    for line in Path("/proc/self/smaps").read_text().splitlines():
        if line.split()[0][-1] != ":":
            found = line.endswith(f" {path}")
        elif found and line.startswith("Rss:"):
            size += int(line.split()[1]) * 1024
    return size


@pytest.mark.skipif(sys.platform != "linux", reason="pages are only released on Linux")
def test_released_pages_are_still_readable(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path)
    path = (tmp_path / "data.mdb").resolve()
    rows = [(b"%06d" % number, b"v" * 1000) for number in range(4000)]
    for start in range(0, 4000, 1000):
        store.commit([], [], rows[start : start + 1000])
    store.refresh()
    snapshot = store.snapshot()
    assert _all(store) == dict(rows)
    assert _resident_bytes(path) > 4_000_000
    assert release_mapped_pages(path) >= 4_000_000
    assert _resident_bytes(path) == 0
    assert _all(store) == dict(rows)
    assert snapshot.get(rows[7][0]) == rows[7][1]
    for number in range(LMDB_COMMITS_PER_RELEASE):
        store.commit([], [], [(b"%d" % number, b"")])
    assert _resident_bytes(path) < 1_000_000
    snapshot.close()
    store.close()
    assert release_mapped_pages(path) == 0


def test_page_buffers_of_a_large_commit_are_freed_once_nothing_reads(tmp_path: Path) -> None:
    """LMDB frees them only when the environment is closed."""
    store = LmdbStore(tmp_path)
    first = store._env
    store.commit([], [], [(b"a", b"1")])
    store.refresh()
    snapshot = store.snapshot()
    rows = [(b"%06d" % number, b"v") for number in range(LMDB_REOPEN_ROWS)]
    store.commit([], [], rows)
    store.refresh()
    assert store._env is first
    assert snapshot.get(b"a") == b"1"
    snapshot.close()
    store.refresh()
    assert store._env is not first
    store.commit([], [b"a"], [])
    store.refresh()
    assert _all(store) == dict(rows)
    store.close()


def test_large_commits_during_and_after_a_compaction(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path)
    rows = [(b"%06d" % number, b"v") for number in range(3 * LMDB_REOPEN_ROWS)]
    compaction = store.begin_compaction()
    steps = (compaction.copy, compaction.switch, compaction.clean_up)
    for number, step in enumerate(steps):
        store.commit([], [], rows[number::3])
        step()
        store.refresh()
    assert _all(store) == dict(rows)
    store.close()


def test_commits_survive_reopening(opener: Opener) -> None:
    store = opener()
    store.commit([], [], [(b"a", b"1")])
    store.close()
    store = opener()
    assert _all(store) == {b"a": b"1"}
    store.close()


def test_scan_is_half_open_and_ascending(opener: Opener) -> None:
    store = opener()
    store.commit([], [], [(bytes([n]), b"") for n in (5, 1, 3, 2, 9)])
    store.refresh()
    assert [key[0] for key, _ in store.scan(b"\x02", b"\x05")] == [2, 3]
    assert list(store.scan(b"\x06", b"\x09")) == []
    assert list(store.scan(b"\x0a", b"\x0b")) == []
    store.close()


def test_keys_are_read_back_from_upper_bound(opener: Opener) -> None:
    store = opener()
    assert list(store.keys_back(b"", b"\xff")) == []
    store.commit([], [], [(bytes([n]), b"") for n in (5, 1, 3, 2, 9)])
    store.refresh()
    assert [key[0] for key in store.keys_back(b"\x02", b"\x05")] == [3, 2]
    assert [key[0] for key in store.keys_back(b"\x03", b"\xff")] == [9, 5, 3]
    assert list(store.keys_back(b"", b"\x01")) == []
    store.close()


def test_commit_clears_ranges_before_writing(opener: Opener) -> None:
    store = opener()
    store.commit([], [], [(b"g%d" % n, b"old") for n in range(9)] + [(b"h", b"kept")])
    store.commit([(b"g", b"h")], [b"missing"], [(b"g3", b"new")])
    store.refresh()
    assert _all(store) == {b"g3": b"new", b"h": b"kept"}
    store.commit([(b"", b"\xff")], [], [])
    store.commit([(b"", b"\xff")], [], [])
    store.refresh()
    assert _all(store) == {}
    store.close()


def test_store_accepts_longest_key(opener: Opener) -> None:
    store = opener()
    store.commit([], [], [(b"k" * LMDB_KEY_BYTES_MAX, b"v" * 100_000)])
    store.refresh()
    assert store.get(b"k" * LMDB_KEY_BYTES_MAX) == b"v" * 100_000
    store.close()


def test_commit_into_full_map_writes_nothing(small: KeyValueStore) -> None:
    small.commit([], [], [(b"old", b"1")])
    rows = [(b"%04d" % n, b"x" * 500) for n in range(400)]
    grown = 0
    while True:
        try:
            small.commit([], [b"old"], rows)
            break
        except MapFull:
            small.refresh()
            assert _all(small) == {b"old": b"1"}
            small.grow()
            grown += 1
    assert grown > 0
    small.refresh()
    assert _all(small) == dict(rows)
    small.close()


Batch = tuple[list[tuple[bytes, bytes]], list[bytes], dict[bytes, bytes]]
KEYS = st.binary(min_size=1, max_size=3).filter(lambda key: key[0] != RUNS_TABLE)
BATCHES = st.lists(
    st.tuples(
        st.lists(st.tuples(KEYS, KEYS), max_size=2),
        st.lists(KEYS, max_size=4),
        st.dictionaries(KEYS, st.binary(max_size=5), max_size=6),
    ),
    max_size=8,
)


@given(batches=BATCHES)
@settings(max_examples=60)
@pytest.mark.slow
def test_simulated_store_behaves_like_lmdb(
    tmp_path_factory: pytest.TempPathFactory, batches: list[Batch]
) -> None:
    real: KeyValueStore = LmdbStore(tmp_path_factory.mktemp("env"), map_bytes=1 << 20)
    twin: KeyValueStore = SimStore(SimTables(SimDisk(random.Random(1))))
    for cleared, deleted, written in batches:
        for store in (real, twin):
            store.commit(cleared, deleted, sorted(written.items()))
            store.refresh()
        assert list(real.scan(b"", b"\xff" * 9)) == list(twin.scan(b"", b"\xff" * 9))
    real.close()


def test_map_is_opened_large_enough(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, map_bytes=1 << 22)
    store.commit([], [], [(b"%d" % n, b"x" * 1000) for n in range(2000)])
    store.close()
    store = LmdbStore(tmp_path, map_bytes=SMALL_MAP_BYTES)
    store.commit([], [], [(b"more", b"x" * 100_000)])
    store.refresh()
    assert len(_all(store)) == 2001
    store.close()


def test_first_commit_makes_the_folder_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[Path] = []
    monkeypatch.setattr("perdure.storage.lmdb_store.sync_path", synced.append)
    folder = tmp_path / "0"
    folder.mkdir()
    for _ in range(2):
        store = LmdbStore(folder)
        store.commit([], [], [(b"key", b"value")])
        store.commit([], [], [(b"key", b"other")])
        store.close()
    assert synced == [folder, tmp_path] * 2


def test_lmdb_syncs_every_commit(tmp_path: Path) -> None:
    """Only a power loss would reveal these settings."""
    with closing(LmdbStore(tmp_path)) as store:
        flags = store._env.flags()
    assert (flags["sync"], flags["metasync"], flags["writemap"]) == (True, True, False)


@pytest.mark.parametrize("is_compacted", [True, False], ids=["compacted", "started over"])
def test_nothing_is_committed_to_a_new_file_until_its_name_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_compacted: bool
) -> None:
    def fail(path: Path) -> None:
        raise OSError("sync failure")

    with closing(LmdbStore(tmp_path)) as store:
        store.commit([], [], [(b"a", b"1")])
        if is_compacted:
            compaction = store.begin_compaction()
            compaction.copy()
            compaction.switch()
        else:
            assert store.start_over((tmp_path / "data.mdb").unlink)
        monkeypatch.setattr("perdure.storage.lmdb_store.sync_path", fail)
        for _ in range(2):
            with pytest.raises(OSError, match="sync failure"):
                store.commit([], [], [(b"b", b"2")])
        store.refresh()
        assert store.get(b"b") is None


@pytest.mark.parametrize(
    ("cause", "error"),
    [(lmdb.DiskError, OSError), (lmdb.Error, OSError), (lmdb.CorruptedError, StoreUnreadable)],
)
def test_failed_commit_is_reported_and_writes_nothing(tmp_path, monkeypatch, cause, error) -> None:
    def fail(txn, *changes) -> None:
        txn.put(b"a", b"1")
        raise cause("halfway")

    monkeypatch.setattr("perdure.storage.lmdb_files.write_rows", fail)
    with closing(LmdbStore(tmp_path)) as store:
        with pytest.raises(error, match="halfway"):
            store.commit([], [], [(b"a", b"1"), (b"b", b"2")])
        store.refresh()
        assert _all(store) == {}


def test_file_that_is_no_lmdb_store_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "data.mdb").write_bytes(b"this is not a database" * 1000)
    with pytest.raises(StoreUnreadable, match=str(tmp_path)):
        LmdbStore(tmp_path)


def test_simulated_commit_is_atomic() -> None:
    outcomes: set[int] = set()
    for step in (1, 2):
        disk = SimDisk(random.Random(1))
        tables = SimTables(disk)
        disk.power_loss_at = disk.steps + step
        with pytest.raises(PowerLoss):
            SimStore(tables).commit([], [], [(b"a", b"1"), (b"b", b"2")])
        disk.lose_power()
        outcomes.add(len(_all(SimStore(tables))))
    assert outcomes == {0, 2}


def test_snapshot_does_not_see_later_commits(opener: Opener) -> None:
    store = opener()
    store.commit([], [], [(b"a", b"1"), (b"b", b"2"), (b"c", b"3")])
    snapshot = store.snapshot()
    store.commit([], [b"a"], [(b"b", b"9")])
    store.refresh()
    assert (snapshot.get(b"a"), snapshot.get(b"b"), snapshot.get(b"x")) == (b"1", b"2", None)
    assert snapshot.scan(b"b", b"c", 10, 10) == [(b"b", b"2")]
    assert snapshot.scan(b"", b"z", 2, 100) == [(b"a", b"1"), (b"b", b"2")]
    assert snapshot.scan(b"", b"z", 10, 1) == [(b"a", b"1")]
    assert snapshot.scan(b"d", b"z", 10, 10) == []
    assert snapshot.scan_back(b"b", b"c", 10, 10) == [(b"b", b"2")]
    assert snapshot.scan_back(b"", b"z", 2, 100) == [(b"c", b"3"), (b"b", b"2")]
    assert snapshot.scan_back(b"a", b"c", 10, 1) == [(b"b", b"2")]
    assert snapshot.scan_back(b"", b"a", 10, 10) == snapshot.scan_back(b"d", b"z", 10, 10) == []
    later = store.snapshot()
    assert later.scan(b"", b"z", 10, 10) == [(b"b", b"9"), (b"c", b"3")]
    for each in (snapshot, later):
        each.close()
        each.close()
    store.close()


def test_snapshot_survives_growth_of_map(small: KeyValueStore) -> None:
    small.commit([], [], [(b"a", b"old")])
    snapshot, closed = small.snapshot(), small.snapshot()
    closed.close()
    small.commit([], [], [(b"a", b"new")])
    large = [(b"x%d" % number, bytes(8192)) for number in range(8)]
    for _ in range(8):
        try:
            small.commit([], [], large)
            break
        except MapFull:
            small.grow()
    assert snapshot.get(b"a") in (b"old", b"new")
    assert len(snapshot.scan(b"x", b"y", 100, 1 << 20)) in (0, 8)
    snapshot.close()
    small.close()


def test_snapshot_limit_leaves_readers_for_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("perdure.storage.lmdb_files.LMDB_READERS_MAX", 16)
    monkeypatch.setattr("perdure.storage.lmdb_store.LMDB_READERS_MAX", 16)
    store = LmdbStore(tmp_path)
    snapshots: list[Snapshot] = []
    with pytest.raises(PartitionUnavailable, match="too many"):
        for _ in range(16):
            snapshots.append(store.snapshot())
    for value in (b"1", b"2"):
        store.commit([], [], [(b"a", value)])
        store.refresh()
        assert store.get(b"a") == value
    store.begin_backup().release()
    snapshots.pop().close()
    store.snapshot()
    store.close()


def test_snapshot_of_closed_store_is_unavailable(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path)
    snapshot = store.snapshot()
    store.close()
    with pytest.raises(PartitionUnavailable):
        snapshot.get(b"a")
    snapshot.close()


def test_snapshot_is_readable_while_map_grows(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, map_bytes=SMALL_MAP_BYTES)
    store.commit([], [], [(b"k%03d" % number, b"v") for number in range(200)])
    snapshot = store.snapshot()
    sizes: list[int] = []
    is_over = threading.Event()

    def read() -> None:
        while not is_over.is_set():
            sizes.append(len(snapshot.scan(b"k", b"l", 1000, 1 << 20)))

    reader = threading.Thread(target=read)
    reader.start()
    for _ in range(6):
        store.grow()
        store.commit([], [], [(b"more", bytes(1000))])
        store.refresh()
    is_over.set()
    reader.join()
    assert set(sizes) == {200}
    snapshot.close()
    store.close()


@pytest.mark.parametrize("has_memfd", [True, False])
def test_lock_file_takes_no_disk_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_memfd: bool
) -> None:
    """On a full disk, a write to a mapped file ends the process."""
    if not has_memfd:  # as in the Python of conda-forge
        monkeypatch.delattr(os, "memfd_create", raising=False)
    (tmp_path / "lock.mdb").write_bytes(b"of an earlier release")
    for value in (b"1", b"2"):
        store = LmdbStore(tmp_path)
        store.commit([], [], [(b"k", value)])
        store.refresh()
        assert store.get(b"k") == value
        assert (tmp_path / "lock.mdb").exists() is (sys.platform != "linux")
        store.close()


def test_lock_file_without_memory_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lmdb_lock, "_DESCRIPTORS", tmp_path / "missing")
    store = LmdbStore(tmp_path / "new")
    store.commit([], [], [(b"k", b"1")])
    store.close()
    assert (tmp_path / "new" / "lock.mdb").exists()


def test_read_rows_of_a_closed_store(tmp_path: Path) -> None:
    rows = [(b"a", b"1"), (b"c", b""), (b"d", b"3")]
    store = LmdbStore(tmp_path / "env")
    store.commit([], [], rows)
    store.close()
    assert list(read_rows(tmp_path / "env", b"")) == rows
    assert list(read_rows(tmp_path / "env", b"b")) == rows[1:]
    assert list(read_rows(tmp_path / "env", b"e")) == []
    with pytest.raises(SnapshotDamaged):
        list(read_rows(tmp_path / "missing", b""))
