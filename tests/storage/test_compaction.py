"""Compaction of an LMDB store: concurrent commits and readers, failures, and kills."""

import asyncio
import random
import shutil
import threading
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from perdure.core import failpoint
from perdure.core.executor import SingleThreadExecutor
from perdure.core.ids import PartitionId
from perdure.core.limits import MIB
from perdure.node.node_storage import FolderStorage
from perdure.node.upkeep.compactor import CompactionPorts, Compactor
from perdure.storage.compaction import Compaction
from perdure.storage.kv_store import MapFull
from perdure.storage.lmdb_files import read_value
from perdure.storage.lmdb_store import LmdbStore

_ALL = (b"", b"\xff")
_KEPT = {b"key%03d" % number: bytes(5000) for number in range(10)}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "node" / "partitions" / "0"


@pytest.fixture
def store(folder: Path) -> Iterator[LmdbStore]:
    """A store with the rows of ``_KEPT``, and much free space."""
    folder.mkdir(parents=True)
    store = LmdbStore(folder)
    store.commit([], [], [(b"key%03d" % number, bytes(5000)) for number in range(300)])
    store.commit([(b"key010", b"\xff")], [], [])
    store.refresh()
    yield store
    failpoint.disarm_all()
    store.close()


def _finish(store: LmdbStore, compaction: Compaction, method: str = "copy") -> bool:
    getattr(compaction, method)()
    compaction.switch()
    store.refresh()
    return compaction.clean_up()


def test_file_shrinks_to_its_live_data(store: LmdbStore, folder: Path) -> None:
    assert store.usage.file_bytes > 10 * store.usage.live_bytes
    assert _finish(store, store.begin_compaction())
    assert (folder / "data.mdb").stat().st_size == store.usage.file_bytes == store.usage.live_bytes
    assert dict(store.scan(*_ALL)) == _KEPT
    assert not list(folder.glob("compacting-*"))


@pytest.mark.slow
def test_commits_during_the_copy_are_kept(
    store: LmdbStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("perdure.storage.compaction.MEMTABLE_BYTES_MAX", 20)
    dice, expected = random.Random(1), dict(_KEPT)

    def commit() -> None:
        lower, upper, deleted, *keys = (b"key%03d" % dice.randrange(20) for _ in range(7))
        written = {key: dice.randbytes(8) for key in keys}
        store.commit([(lower, upper)], [deleted], sorted(written.items()))
        for key in [key for key in expected if lower <= key < upper or key == deleted]:
            del expected[key]
        expected.update(written)

    for _ in range(4):
        compaction = store.begin_compaction()
        commit()
        compaction.copy()
        commit()
        compaction.switch()
        store.refresh()
        assert dict(store.scan(*_ALL)) == expected
        commit()
        store.refresh()
        assert compaction.clean_up()
        assert dict(store.scan(*_ALL)) == expected


def test_failed_commit_does_not_change_the_copy(tmp_path: Path) -> None:
    with closing(LmdbStore(tmp_path, map_bytes=MIB)) as store:
        store.commit([], [], sorted(_KEPT.items()))
        compaction = store.begin_compaction()
        with pytest.raises(MapFull):
            store.commit([_ALL], [], [(b"large", bytes(2 * MIB))])
        assert _finish(store, compaction)
        assert dict(store.scan(*_ALL)) == _KEPT


@pytest.mark.parametrize("is_running", [False, True])
def test_cancelled_copy_writes_nothing_more(store: LmdbStore, is_running: bool) -> None:
    compaction = store.begin_compaction()
    if is_running:
        failpoint.arm("compaction.before_copy", partial(compaction.cancel, "of a test"))
    else:
        compaction.cancel("of a test")
    with pytest.raises(OSError, match="cancelled because of a test"):
        compaction.copy()
    assert compaction.copied_bytes() == 0
    assert compaction.clean_up()
    failpoint.disarm_all()
    assert _finish(store, store.begin_compaction())
    assert dict(store.scan(*_ALL)) == _KEPT


def test_closing_the_compactor_cancels_its_copy(store: LmdbStore, folder: Path) -> None:
    copying, closed = threading.Event(), threading.Event()
    failures: list[BaseException] = []

    def wait_for_close() -> None:
        copying.set()
        closed.wait(10)

    async def close_during_copy() -> None:
        thread = SingleThreadExecutor("compaction")
        ports = CompactionPorts({PartitionId(0): store}, thread)
        compactor = Compactor(ports, thread, lambda: None, failures.append)
        compactor.request()
        compactor.check(1 << 40, is_space_short=False)
        assert await asyncio.to_thread(copying.wait, 10)
        compactor.close()
        closed.set()
        thread.close()
        await asyncio.sleep(0)  # delivers the copy's error

    failpoint.arm("compaction.before_copy", wait_for_close)
    asyncio.run(close_during_copy())
    assert (folder / "compacting-1" / "data.mdb").stat().st_size == 0
    assert failures == []


def test_full_map_cancels_the_copy(tmp_path: Path) -> None:
    large = [(b"large", bytes(MIB))]
    with closing(LmdbStore(tmp_path, map_bytes=MIB)) as store:
        compaction = store.begin_compaction()
        with pytest.raises(MapFull):
            store.commit([], [], large)
        assert not store.grow()
        with pytest.raises(OSError, match="had to grow"):
            compaction.copy()
        assert compaction.clean_up()
        assert store.grow()
        store.commit([], [], large)


def test_backup_does_not_cancel_the_copy(store: LmdbStore) -> None:
    compaction = store.begin_compaction()
    store.begin_backup().release()
    assert _finish(store, compaction)


def test_readers_keep_the_old_file(store: LmdbStore, tmp_path: Path) -> None:
    snapshot, backup = store.snapshot(), store.begin_backup()
    compaction = store.begin_compaction()
    assert not _finish(store, compaction)
    store.commit([_ALL], [], [])
    store.refresh()
    (tmp_path / "backup").mkdir()
    backup.copy_to(tmp_path / "backup")
    assert read_value(tmp_path / "backup", b"key000", len(_KEPT)) == _KEPT[b"key000"]
    backup.release()
    assert not compaction.clean_up()
    assert dict(snapshot.scan(*_ALL, 100, 1 << 20)) == _KEPT
    snapshot.close()
    assert compaction.clean_up()


def test_folder_is_synced_before_the_new_file_changes(
    store: LmdbStore, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[Path] = []
    monkeypatch.setattr("perdure.storage.lmdb_copies.sync_path", synced.append)
    monkeypatch.setattr("perdure.storage.lmdb_store.sync_path", synced.append)
    _finish(store, store.begin_compaction())
    store.commit([], [], [(b"new", b"")])
    assert synced[:2] == [folder / "compacting-1" / "data.mdb", folder]


@pytest.mark.parametrize("point", ["after_copy", "before_rename"])
@pytest.mark.parametrize("method", ["copy", "rewrite"])
def test_failure_leaves_the_store_usable(
    store: LmdbStore, folder: Path, point: str, method: str
) -> None:
    def fail() -> None:
        raise OSError("no space")

    failpoint.arm(f"compaction.{point}", fail)
    compaction = store.begin_compaction()
    with pytest.raises(OSError, match="no space"):
        _finish(store, compaction, method)
    assert compaction.clean_up()
    assert not list(folder.glob("compacting-*"))
    assert store.grow()
    failpoint.disarm_all()
    assert _finish(store, store.begin_compaction())
    assert dict(store.scan(*_ALL)) == _KEPT


@pytest.mark.parametrize("point", ["after_copy", "before_rename", "after_rename"])
@pytest.mark.parametrize("method", ["copy", "rewrite"])
def test_kill_loses_nothing(store: LmdbStore, tmp_path: Path, point: str, method: str) -> None:
    killed = tmp_path / "killed"  # the files as a kill at that point leaves them
    failpoint.arm(f"compaction.{point}", partial(shutil.copytree, tmp_path / "node", killed))
    compaction = store.begin_compaction()
    store.commit([], [], [(b"late", b"row")])
    _finish(store, compaction, method)
    storage = FolderStorage(killed)
    storage.open()
    reopened = storage.open_tables(PartitionId(0))
    assert dict(reopened.scan(*_ALL)) == {**_KEPT, b"late": b"row"}
    assert not list(killed.glob("partitions/0/compacting-*"))
    reopened.close()
    storage.close()
