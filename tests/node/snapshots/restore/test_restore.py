"""Tests that a node is restored completely or not at all, also after crashes."""

import asyncio
import errno
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from tests.support.snapshot_sets import (
    FINGERPRINT,
    OTHER,
    OTHER_TABLES,
    OWNER,
    PARTITIONS,
    REGISTERS,
    add_member,
    find_set,
    make_set,
)

from perdure.access.register import Access, AuthMode
from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.protocol.membership import CLUSTER_KEY, ClusterMeta
from perdure.core import failpoint
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import (
    DataDirectoryForeign,
    DataDirectoryLocked,
    DataDirectoryUnwritable,
    SnapshotDamaged,
    SnapshotForeign,
    SnapshotNotFound,
)
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.bootstrap.node_identity import establish_identity
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.saved_registers import LEFT_OUT
from perdure.node.snapshots.formats.snapshot_format import CLUSTER_KEY as OWNER_KEY
from perdure.node.snapshots.formats.snapshot_format import (
    SetMember,
    SnapshotSet,
    chunk_key,
    encode,
    manifest_key,
)
from perdure.node.snapshots.restore.restore import Target, restore, verify_set
from perdure.storage.data_directory import lock_folder, open_disk, read_marker
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.object_store import DirectoryStore


class Crash(BaseException):
    """Raised where the process is to die."""


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore(tmp_path / "bucket")


@pytest.fixture
def document(store: DirectoryStore, tmp_path: Path) -> SnapshotSet:
    snapshot_files.claim_prefix(store, OWNER)
    members = [
        add_member(store, tmp_path / f"env{partition}", partition, 10 * (partition + 1))
        for partition in range(PARTITIONS)
    ]
    document = make_set(members)
    snapshot_files.put_set(store, document)
    return document


@pytest.fixture
def target(tmp_path: Path) -> Target:
    return Target(folder=tmp_path / "data" / "n1", cluster="shop", node="n1")


@pytest.fixture(autouse=True)
def disarmed() -> Iterator[None]:
    yield
    failpoint.disarm_all()


def _is_left_out(key: str) -> bool:
    return key in LEFT_OUT or f"{key.split('/')[0]}/" in LEFT_OUT


def run_restore(store: DirectoryStore, document: SnapshotSet, target: Target) -> list[int]:
    done: list[int] = []
    restore(store, document, target, SystemEntropy(), lambda member: done.append(member.partition))
    return done


def check_restored(target: Target) -> None:
    """Checks that the directory can be started as a new cluster with the old state."""
    disk = open_disk(target.folder)
    metadata = FileMetadata(disk)
    identity = asyncio.run(establish_identity(disk, metadata, SystemEntropy(), ("shop", "n1"), 99))
    assert identity.partition_count == PARTITIONS
    assert identity.generation == 1
    assert identity.fingerprint.hex() != FINGERPRINT
    cluster = asyncio.run(metadata.get(CLUSTER_KEY))
    assert cluster is not None
    assert msgspec.msgpack.decode(cluster.value, type=ClusterMeta).name == "shop"
    registers = asyncio.run(metadata.scan(""))
    for key, before in REGISTERS.items():
        assert (key in registers and registers[key].value == before.value) != _is_left_out(key), key
    for partition in range(PARTITIONS):
        env = LmdbStore(target.folder / "partitions" / str(partition))
        keys = [bytes([table]) + OTHER for table in OTHER_TABLES]
        assert [env.get(key) for key in keys] == [b"%d" % table for table in OTHER_TABLES]
        env.commit([], keys, [])  # the engine couldn't read them
        env.refresh()
        tables = PartitionStore(env, identity.fingerprint, partition)
        lsn = 10 * (partition + 1)
        assert (tables.opened_meta.fingerprint, tables.opened_meta.partition) == (
            identity.fingerprint,
            partition,
        )
        assert (tables.applied_lsn, tables.applied_epoch) == (lsn, 5)
        assert len(tables.sequences.scan(b"", 100)) == lsn
        tables.close()
        meta = decode_meta(asyncio.run(metadata.get(partition_key(partition))))
        assert (meta.epoch, meta.trim_lsn, meta.chain) == (5, lsn + 1, ())


def test_restored_directory_has_old_state(
    store: DirectoryStore, document: SnapshotSet, target: Target
) -> None:
    assert run_restore(store, document, target) == [0, 1, 2]
    check_restored(target)
    assert [path.name for path in target.folder.parent.iterdir()] == ["n1"]


def test_ports_stay_closed_without_saved_keys(
    store: DirectoryStore, document: SnapshotSet, target: Target
) -> None:
    """Sets of earlier releases have no keys, and don't say which ports were closed."""
    former = msgspec.json.decode(encode(document))
    del former["registers"]
    run_restore(store, msgspec.convert(former, SnapshotSet), target)
    found = asyncio.run(FileMetadata(open_disk(target.folder)).get("access"))
    assert found is not None
    access = msgspec.msgpack.decode(found.value, type=Access)
    assert (access.ingress, access.admin) == (AuthMode.CLOSED, AuthMode.CLOSED)


def test_each_restore_makes_new_cluster(
    store: DirectoryStore, document: SnapshotSet, target: Target, tmp_path: Path
) -> None:
    other = Target(folder=tmp_path / "other", cluster="shop", node="n1")
    for each in (target, other):
        run_restore(store, document, each)
    markers = [read_marker(open_disk(each.folder)) for each in (target, other)]
    assert len({marker.fingerprint for marker in markers if marker is not None}) == 2


@pytest.mark.parametrize(("point", "passes"), [("restore.partition.done", 2), ("restore.ready", 1)])
def test_interrupted_restore_can_be_repeated(
    store: DirectoryStore, document: SnapshotSet, target: Target, point: str, passes: int
) -> None:
    left = passes

    def die() -> None:
        nonlocal left
        left -= 1
        if left == 0:
            raise Crash

    failpoint.arm(point, die)
    with pytest.raises(Crash):
        run_restore(store, document, target)
    assert not target.folder.exists()
    failpoint.disarm_all()
    run_restore(store, document, target)
    check_restored(target)


def test_restore_rejects_folder_with_data(
    store: DirectoryStore, document: SnapshotSet, target: Target
) -> None:
    target.folder.mkdir(parents=True)
    (target.folder / "LOCK").write_bytes(b"")
    run_restore(store, document, target)  # an old lock file doesn't matter
    check_restored(target)
    before = sorted(target.folder.rglob("*"))
    with pytest.raises(DataDirectoryForeign, match="empty directory"):
        run_restore(store, document, target)
    assert sorted(target.folder.rglob("*")) == before


def test_concurrent_restore_is_rejected(
    store: DirectoryStore, document: SnapshotSet, target: Target
) -> None:
    lock = lock_folder(target.folder.with_name("n1.restoring"))
    with pytest.raises(DataDirectoryLocked):
        run_restore(store, document, target)
    lock.release()
    run_restore(store, document, target)


@pytest.mark.parametrize("partitions", [[], [0, 2], [1, 2], [0, 0, 1]])
def test_incomplete_set_is_rejected(
    store: DirectoryStore, document: SnapshotSet, target: Target, partitions: list[int]
) -> None:
    lacking = make_set([SetMember(number, document.members[0].snapshot) for number in partitions])
    with pytest.raises(SnapshotDamaged, match="is incomplete"):
        run_restore(store, lacking, target)
    with pytest.raises(SnapshotDamaged, match="is incomplete"):
        verify_set(store, lacking, lambda _: None)
    assert not target.folder.exists()


@pytest.mark.parametrize("part", ["manifest", "chunk"])
def test_damaged_set_is_rejected(
    store: DirectoryStore, document: SnapshotSet, target: Target, part: str
) -> None:
    verify_set(store, document, lambda _: None)
    retained = document.members[2].snapshot
    key = (
        manifest_key(2, retained.lsn, retained.id)
        if part == "manifest"
        else chunk_key(2, retained.lsn, retained.id, 0)
    )
    found = store.get(key)
    assert found is not None
    store.put(key, found.content[:-1])
    with pytest.raises(SnapshotDamaged, match=r"p/2/"):
        verify_set(store, document, lambda _: None)
    with pytest.raises(SnapshotDamaged, match=r"p/2/"):
        run_restore(store, document, target)
    assert not target.folder.exists()


def test_verify_rejects_set_of_other_release(
    store: DirectoryStore, document: SnapshotSet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The set is intact, but this release can't restore it."""
    monkeypatch.setattr(snapshot_files, "STORE_FORMAT_VERSION", 1)
    with pytest.raises(SnapshotForeign, match="use the release that took it"):
        verify_set(store, document, lambda _: None)


def test_restore_rejects_tables_that_contradict_manifest(
    store: DirectoryStore, document: SnapshotSet, target: Target
) -> None:
    retained = document.members[1].snapshot
    manifest = snapshot_files.read_manifest(store, 1, retained, FINGERPRINT)
    other = snapshot_files.read_manifest(store, 2, document.members[2].snapshot, FINGERPRINT)
    lying = msgspec.structs.replace(manifest, chunks=other.chunks, size=other.size, id="11" * 16)
    for number in range(len(other.chunks)):
        found = store.get(chunk_key(2, other.lsn, other.id, number))
        assert found is not None
        store.put(chunk_key(1, lying.lsn, lying.id, number), found.content)
    forged = snapshot_files.put_manifest(store, lying)
    members = [document.members[0], SetMember(1, forged), document.members[2]]
    with pytest.raises(SnapshotDamaged, match="belong to partition 2"):
        run_restore(store, make_set(members), target)
    assert not target.folder.exists()


def test_find_set_by_name_or_newest(store: DirectoryStore, document: SnapshotSet) -> None:
    later = make_set(list(document.members), created_ms=1_000)
    snapshot_files.put_set(store, later)
    assert find_set(store, None) == later
    assert find_set(store, document.name) == document
    with pytest.raises(SnapshotNotFound, match=later.name):
        find_set(store, "nope")


def test_find_set_rejects_empty_or_foreign_destination(store: DirectoryStore) -> None:
    with pytest.raises(SnapshotNotFound, match="right"):
        find_set(store, None)
    snapshot_files.claim_prefix(store, OWNER)
    with pytest.raises(SnapshotNotFound, match="yet"):
        find_set(store, None)
    foreign = msgspec.structs.replace(make_set([]), fingerprint="ee" * 16)
    snapshot_files.put_set(store, foreign)
    with pytest.raises(SnapshotForeign):
        find_set(store, None)
    found = store.get(OWNER_KEY)
    assert found is not None
    store.put(OWNER_KEY, encode(msgspec.structs.replace(make_set([]), format=9)))
    with pytest.raises(SnapshotForeign, match="format 9"):
        find_set(store, None)


@pytest.mark.slow
def test_restore_without_disk_space_can_be_repeated(
    store: DirectoryStore, document: SnapshotSet, target: Target
) -> None:
    def fill(member: SetMember) -> None:
        if member.partition == 1:
            raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(DataDirectoryUnwritable, match="space"):
        restore(store, document, target, SystemEntropy(), fill)
    assert [path.name for path in target.folder.parent.rglob("*") if path.is_file()] == ["LOCK"]
    run_restore(store, document, target)
    check_restored(target)
