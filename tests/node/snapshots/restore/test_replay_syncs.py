"""A restore doesn't sync the commits of its replay, but syncs the tables before it succeeds."""

import errno
import os

import pytest
from tests.support.snapshot_tails import Chain, read_counter

from perdure.core.entropy import SystemEntropy
from perdure.core.errors import DataDirectoryUnwritable
from perdure.node.snapshots.formats.log_tail import Tail
from perdure.node.snapshots.restore import log_replay
from perdure.node.snapshots.restore.restore import Target, restore
from perdure.storage import disk, lmdb_store
from perdure.storage.object_store import DirectoryStore


@pytest.fixture
def target(tmp_path):
    return Target(folder=tmp_path / "data" / "n1", cluster="shop", node="n1")


@pytest.fixture
def run_restore(tmp_path, target, monkeypatch):
    """Restores three increments, with a commit and a reopening of the tables for each."""
    monkeypatch.setattr(log_replay, "REPLAY_FLUSH_BYTES", 0)
    monkeypatch.setattr(lmdb_store, "LMDB_REOPEN_ROWS", 0)
    chain = Chain(DirectoryStore(tmp_path / "bucket"), tmp_path)
    for _ in range(3):
        chain.append()
    tail = Tail(chain.store, chain.document).read_first(3)
    return lambda: restore(
        chain.store, chain.document, target, SystemEntropy(), lambda _: None, tail
    )


@pytest.fixture
def unsynced(monkeypatch):
    """The inode of the file for each commit that LMDB hasn't synced, until the file is synced."""
    inodes, write_commit, fsync = [], lmdb_store.write_commit, disk.sync_descriptor

    def commit(env, *arguments):
        if not env.flags()["sync"]:
            inodes.append(os.stat(f"{env.path()}/data.mdb").st_ino)
        return write_commit(env, *arguments)

    def sync(descriptor, **options):
        fsync(descriptor, **options)
        inodes[:] = [each for each in inodes if each != os.fstat(descriptor).st_ino]

    monkeypatch.setattr(lmdb_store, "write_commit", commit)
    monkeypatch.setattr(disk, "sync_descriptor", sync)
    return inodes


def test_tables_are_synced_once_before_the_directory_appears(
    run_restore, target, unsynced, monkeypatch
):
    sync, counts = disk.sync_descriptor, []

    def count_and_sync(descriptor, **options):
        assert not (unsynced and target.folder.exists())
        counts.append(len(unsynced))
        sync(descriptor, **options)

    monkeypatch.setattr(disk, "sync_descriptor", count_and_sync)
    run_restore()
    assert max(counts) >= 3
    assert unsynced == []
    assert read_counter(target.folder) == 3


def test_nothing_is_restored_if_the_final_sync_fails(run_restore, target, unsynced, monkeypatch):
    def sync(descriptor, **options):
        if os.fstat(descriptor).st_ino in unsynced:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(disk, "sync_descriptor", sync)
    with pytest.raises(DataDirectoryUnwritable):
        run_restore()
    assert not target.folder.exists()
