"""Snapshots of real tables: copying, uploading, checking, restoring, and damage."""

import random
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace
from tests.node.snapshots.sample_destination import Destination, pack, save, upload
from tests.node.snapshots.sample_snapshots import FINGERPRINT, OWNER, fill, take
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.simulation.harness.environment.ports import SimStore, SimTables
from tests.simulation.harness.environment.table_backup import SimHeldTables, rows_of
from tests.support.snapshot_generations import FIRST
from tests.support.snapshot_sets import make_set

from perdure.core.errors import ObjectStoreUnavailable, SnapshotDamaged, SnapshotForeign
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import (
    SNAPSHOT_CHUNK_BYTES_MAX,
    SNAPSHOT_CHUNK_BYTES_MIN,
    SNAPSHOT_CHUNKS_TARGET,
)
from perdure.engine.tables.meta import META_KEY, STORE_FORMAT_VERSION
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.snapshot_format import (
    CLUSTER_KEY,
    PIN_KINDS,
    Latest,
    Manifest,
    Retained,
    SnapshotSet,
    chunk_key,
    decode,
    encode,
    latest_key,
    manifest_key,
    pack_key,
    pack_name,
    pin_key,
    set_key,
)
from perdure.node.snapshots.formats.table_backup import LmdbTableBackup, install_tables, read_meta
from perdure.storage.kv_store import MapFull
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.object_store import DirectoryStore


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore(tmp_path / "bucket")


def test_snapshot_restores_tables_as_of_backup(tmp_path: Path, store: DirectoryStore) -> None:
    kv_store = LmdbStore(tmp_path / "env")
    tables = fill(kv_store, 1_000)
    backup = LmdbTableBackup(kv_store, tmp_path / "scratch")
    for number in range(500, 2_000):
        tables.sequences.put(b"%08d" % number, -1)
        tables.applied_lsn += 1
    flush = tables.freeze()
    flush.run()
    tables.finish(flush)
    retained = take(store, backup)
    assert retained.lsn == 1_000
    assert not (tmp_path / "scratch").exists()
    kv_store.close()

    manifest = snapshot_files.read_manifest(store, 2, retained, FINGERPRINT)
    assert (manifest.lsn, manifest.partition, manifest.partition_count) == (1_000, 2, 4)
    meta = install_tables(snapshot_files.get_image(store, manifest), tmp_path / "restored")
    assert (meta.applied_lsn, meta.partition) == (1_000, 2)
    again = LmdbStore(tmp_path / "restored")
    restored = PartitionStore(again, bytes.fromhex(FINGERPRINT), 2)
    rows = restored.sequences.scan(b"", 5_000)
    assert rows == [(b"%08d" % number, number) for number in range(1_000)]
    again.close()


def test_backup_size(tmp_path: Path) -> None:
    kv_store = LmdbStore(tmp_path / "env")
    fill(kv_store, 1_000)
    kv_store.commit([], [], [(b"\x7f", bytes(100_000))])
    kv_store.commit([(b"\x7f", b"\xff")], [], [])  # free pages are not copied
    backup = LmdbTableBackup(kv_store, tmp_path / "scratch")
    image = backup.copy()
    assert backup.size == image.size < (tmp_path / "env" / "data.mdb").stat().st_size
    image.discard()
    kv_store.close()


def test_store_accepts_commits_during_backup(tmp_path: Path) -> None:
    kv_store = LmdbStore(tmp_path / "env", map_bytes=1 << 20)
    tables = fill(kv_store, 10)
    backup = LmdbTableBackup(kv_store, tmp_path / "scratch")
    assert not kv_store.grow()
    # The backup has enlarged the map before, so that further commits fit.
    kv_store.commit([], [], [(b"\x7f%04d" % number, bytes(4_000)) for number in range(2_000)])
    image = backup.copy()
    assert kv_store.grow()
    assert image.meta.applied_lsn == 10
    image.discard()
    backup.release()
    tables.close()


def test_store_closed_during_backup(tmp_path: Path) -> None:
    kv_store = LmdbStore(tmp_path / "env")
    tables = fill(kv_store, 10)
    backup = LmdbTableBackup(kv_store, tmp_path / "scratch")
    tables.close()
    image = backup.copy()
    assert image.meta.applied_lsn == 10
    image.discard()
    LmdbStore(tmp_path / "env").close()  # the library refuses to open a file twice


def test_failed_backup_releases_tables(tmp_path: Path) -> None:
    kv_store = LmdbStore(tmp_path / "env")
    tables = fill(kv_store, 10)
    (tmp_path / "file").write_bytes(b"no folder")
    backup = LmdbTableBackup(kv_store, tmp_path / "file" / "scratch")
    with pytest.raises(OSError, match="directory"):
        backup.copy()
    assert kv_store.grow()
    tables.close()


def test_two_concurrent_backups(tmp_path: Path) -> None:
    kv_store = LmdbStore(tmp_path / "env")
    tables = fill(kv_store, 10)
    first, second = (
        LmdbTableBackup(kv_store, tmp_path / "1"),
        LmdbTableBackup(kv_store, tmp_path / "2"),
    )
    first.release()
    first.release()
    assert not kv_store.grow()
    second.copy().discard()
    assert kv_store.grow()
    tables.close()


def test_simulated_backup() -> None:
    tables = SimTables(SimDisk(random.Random(1)))
    with pytest.raises(SnapshotDamaged):
        SimHeldTables(tables).copy()
    partition = PartitionStore(SimStore(tables), bytes.fromhex(FINGERPRINT), 2)
    partition.sequences.put(b"k", 1)
    partition.applied_lsn = 7
    flush = partition.freeze()
    flush.run()
    backup = SimHeldTables(tables)
    before = dict(tables.committed)
    tables.committed = {}
    image = backup.copy()
    assert image.meta.applied_lsn == 7
    assert rows_of([image.read(image.size, 0)]) == before


# --- Chunks ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("size", "first", "count"),
    [
        (0, None, 0),
        (1, 1, 1),
        (SNAPSHOT_CHUNK_BYTES_MIN, SNAPSHOT_CHUNK_BYTES_MIN, 1),
        (SNAPSHOT_CHUNK_BYTES_MIN + 1, SNAPSHOT_CHUNK_BYTES_MIN, 2),
        (
            2 * SNAPSHOT_CHUNKS_TARGET * SNAPSHOT_CHUNK_BYTES_MIN,
            2 * SNAPSHOT_CHUNK_BYTES_MIN,
            SNAPSHOT_CHUNKS_TARGET,
        ),
        (10**12, SNAPSHOT_CHUNK_BYTES_MAX, 14_902),
    ],
)
def test_chunk_ranges_cover_image(size: int, first: int | None, count: int) -> None:
    ranges = snapshot_files.chunk_ranges(size)
    assert len(ranges) == count
    assert sum(length for _, length in ranges) == size
    assert [start for start, _ in ranges] == [
        sum(length for _, length in ranges[:number]) for number in range(min(count, 50))
    ] + [start for start, _ in ranges[50:]]
    if first is not None:
        assert ranges[0] == (0, first)


@pytest.mark.parametrize("content", [bytes(100_000), random.Random(1).randbytes(100_000)])
def test_chunks_are_compressed_if_worthwhile(content: bytes) -> None:
    class Image:
        size = len(content)
        meta = None

        def read(self, size: int, offset: int) -> bytes:
            return content[offset : offset + size]

        def discard(self) -> None: ...

    store = SimObjectStore(SimBucket(), random.Random(1))
    key = chunk_key(2, 9, "i", 0)
    chunk = snapshot_files.put_chunk(store, key, Image(), (0, len(content)))
    assert chunk.encoding == ("none" if any(content) else "zlib")
    manifest = Manifest(
        fingerprint=FINGERPRINT,
        id="i",
        cluster="c",
        partition=2,
        partition_count=4,
        lsn=9,
        epoch=1,
        created_ms=1,
        software="1",
        tables_format=1,
        size=len(content),
        chunks=(chunk,),
    )
    assert snapshot_files.get_chunk(store, manifest, 0) == content
    later = msgspec.structs.replace(
        manifest, chunks=(msgspec.structs.replace(chunk, encoding="brotli"),)
    )
    with pytest.raises(SnapshotForeign, match="brotli"):
        snapshot_files.get_chunk(store, later, 0)


# --- Damage, and snapshots of other clusters ------------------------------------------------------


@pytest.fixture
def taken(tmp_path: Path, store: DirectoryStore) -> Retained:
    kv_store = LmdbStore(tmp_path / "env")
    tables = fill(kv_store, 300)
    retained = take(store, LmdbTableBackup(kv_store, tmp_path / "scratch"))
    tables.close()
    return retained


def read_back(store: DirectoryStore, retained: Retained) -> bytes:
    manifest = snapshot_files.read_manifest(store, 2, retained, FINGERPRINT)
    return b"".join(snapshot_files.get_image(store, manifest))


def shorten(content: bytes) -> bytes | None:
    return content[:-1]


def flip(content: bytes) -> bytes | None:
    return bytes([content[0] ^ 1]) + content[1:]


def remove(content: bytes) -> bytes | None:
    return None


Edit = Callable[[bytes], bytes | None]


@pytest.mark.parametrize(
    ("part", "edit", "words"),
    [
        ("manifest", shorten, "checksum"),
        ("manifest", remove, "is missing"),
        ("chunk", shorten, "checksum"),
        ("chunk", flip, "checksum"),
        ("chunk", remove, "missing"),
    ],
)
def test_damaged_snapshot_is_rejected(
    store: DirectoryStore, taken: Retained, part: str, edit: Edit, words: str
) -> None:
    assert read_back(store, taken)
    key = (
        manifest_key(2, taken.lsn, taken.id)
        if part == "manifest"
        else chunk_key(2, taken.lsn, taken.id, 0)
    )
    found = store.get(key)
    assert found is not None
    content = edit(found.content)
    if content is None:
        store.delete(key)
    else:
        store.put(key, content)
    with pytest.raises(SnapshotDamaged, match=words):
        read_back(store, taken)


def test_put_manifest_verifies_stored_content(store: DirectoryStore, taken: Retained) -> None:
    manifest = snapshot_files.read_manifest(store, 2, taken, FINGERPRINT)
    assert snapshot_files.put_manifest(store, manifest) == taken  # a retry
    with pytest.raises(SnapshotDamaged, match="differs from"):
        snapshot_files.put_manifest(store, msgspec.structs.replace(manifest, created_ms=5))


def test_snapshot_of_another_cluster_is_rejected(store: DirectoryStore, taken: Retained) -> None:
    with pytest.raises(SnapshotForeign, match="fingerprint"):
        snapshot_files.read_manifest(store, 2, taken, "ee" * 16)
    latest = Latest(fingerprint="ee" * 16, partition=2, version=1, retained=(taken,))
    store.put(latest_key(2), encode(latest))
    with pytest.raises(SnapshotForeign, match="fingerprint"):
        snapshot_files.read_latest(store, 2, FINGERPRINT)
    found = snapshot_files.read_latest(store, 2, "ee" * 16)
    assert found == latest


def test_manifest_of_another_partition_is_rejected(store: DirectoryStore, taken: Retained) -> None:
    content = store.get(manifest_key(2, taken.lsn, taken.id))
    assert content is not None
    store.put(manifest_key(3, taken.lsn, taken.id), content.content)
    with pytest.raises(SnapshotForeign, match="another snapshot"):
        snapshot_files.read_manifest(store, 3, taken, FINGERPRINT)


def test_tables_of_another_cluster_violate_invariant(tmp_path: Path, store: DirectoryStore) -> None:
    kv_store = LmdbStore(tmp_path / "env")
    tables = fill(kv_store, 3)
    image = LmdbTableBackup(kv_store, tmp_path / "scratch").copy()
    with pytest.raises(InvariantViolation, match="taken in"):
        snapshot_files.make_manifest(image, (), replace(OWNER, fingerprint="ee" * 16), "i", 1)
    image.discard()
    tables.close()


def test_prefix_belongs_to_one_cluster(store: DirectoryStore) -> None:
    assert snapshot_files.read_owner(store) is None
    for _ in range(2):
        snapshot_files.claim_prefix(store, OWNER)
    owner = snapshot_files.read_owner(store)
    assert owner is not None
    assert (owner.fingerprint, owner.name) == (FINGERPRINT, "c")
    with pytest.raises(SnapshotForeign, match="separate destination"):
        snapshot_files.claim_prefix(store, replace(OWNER, fingerprint="ee" * 16))
    store.put(CLUSTER_KEY, b"{]")
    with pytest.raises(SnapshotDamaged, match=r"cluster\.json"):
        snapshot_files.claim_prefix(store, OWNER)


def test_later_document_format_is_rejected() -> None:
    document = SnapshotSet(
        fingerprint=FINGERPRINT,
        id="i",
        cluster="c",
        created_ms=5,
        software="1",
        members=(),
        registry=b"\xff\x00",
    )
    content = encode(document)
    assert decode(content, SnapshotSet, "k") == document
    more = content.replace(b'"cluster"', b'"unheard_of": 1, "cluster"')
    assert decode(more, SnapshotSet, "k") == document
    with pytest.raises(SnapshotForeign, match="format 4"):
        decode(content.replace(b'"format": 1', b'"format": 4'), SnapshotSet, "k")


def test_delete_snapshot(store: DirectoryStore, taken: Retained) -> None:
    snapshot_files.delete_snapshot(store, 2, taken.lsn, taken.id)
    assert list(store.list("p/")) == []
    snapshot_files.delete_snapshot(store, 2, taken.lsn, taken.id)


# --- Restoring ------------------------------------------------------------------------------------


def test_install_rejects_file_without_tables(tmp_path: Path) -> None:
    with pytest.raises(SnapshotDamaged):
        install_tables(iter([b"this is not a database" * 1_000]), tmp_path / "p")
    assert not (tmp_path / "p").exists()
    kv_store = LmdbStore(tmp_path / "other")
    kv_store.commit([], [], [(b"k", b"v")])
    kv_store.close()
    with pytest.raises(SnapshotDamaged, match="no metadata row"):
        read_meta(tmp_path / "other")
    kv_store = LmdbStore(tmp_path / "odd")
    kv_store.commit([], [], [(META_KEY, b"\xc1")])
    kv_store.close()
    with pytest.raises(SnapshotDamaged, match="can't be read"):
        read_meta(tmp_path / "odd")


def test_full_map_does_not_interrupt_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("perdure.storage.lmdb_store._BACKUP_HEADROOM_BYTES", 0)
    kv_store = LmdbStore(tmp_path / "env", map_bytes=1 << 20)
    tables = fill(kv_store, 10)
    backup = LmdbTableBackup(kv_store, tmp_path / "scratch")
    large = [(b"\x7f%07d" % number, bytes(1 << 20)) for number in range(4)]
    with pytest.raises(MapFull):
        kv_store.commit([], [], large)
    assert not kv_store.grow()
    backup.copy().discard()
    assert kv_store.grow()
    tables.close()


def test_snapshot_with_another_table_format_is_rejected(
    store: DirectoryStore, taken: Retained, tmp_path: Path
) -> None:
    manifest = snapshot_files.read_manifest(store, 2, taken, FINGERPRINT)
    older = snapshot_files.put_manifest(
        store, msgspec.structs.replace(manifest, tables_format=1, id="01" * 16)
    )
    with pytest.raises(SnapshotForeign, match="format 1"):
        snapshot_files.install_snapshot(store, 2, older, FINGERPRINT, tmp_path / "p")
    assert not (tmp_path / "p").exists()


def test_list_sets_skips_unreadable_sets(store: DirectoryStore) -> None:
    document = SnapshotSet(
        fingerprint=FINGERPRINT,
        id="i",
        cluster="c",
        created_ms=5,
        software="1",
        members=(),
        registry=b"",
    )
    snapshot_files.put_set(store, document)
    store.put(set_key("zzz"), b"{")
    assert list(snapshot_files.list_sets(store, FINGERPRINT)) == [document]
    assert snapshot_files.read_set(store, document.name, FINGERPRINT) == document
    assert snapshot_files.read_set(store, "other", FINGERPRINT) is None
    with pytest.raises(SnapshotDamaged):
        snapshot_files.read_set(store, "zzz", FINGERPRINT)


@pytest.mark.parametrize(
    "changes", [{"fingerprint": "ee" * 16}, {"partition": 3}, {"lsn": 299}, {"epoch": 9}]
)
def test_tables_that_contradict_their_manifest_are_not_installed(
    store: DirectoryStore, taken: Retained, tmp_path: Path, changes: dict
) -> None:
    other = replace(snapshot_files.read_manifest(store, 2, taken, FINGERPRINT), id="b", **changes)
    content = store.get(chunk_key(2, taken.lsn, taken.id, 0)).content
    store.put(chunk_key(other.partition, other.lsn, other.id, 0), content)
    retained, folder = snapshot_files.put_manifest(store, other), tmp_path / "p"
    with pytest.raises(SnapshotDamaged, match="the manifest says"):
        snapshot_files.install_snapshot(store, other.partition, retained, other.fingerprint, folder)
    assert not folder.exists()


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"size": 1}, SnapshotDamaged),
        ({"tables_format": STORE_FORMAT_VERSION + 1}, SnapshotForeign),
    ],
)
def test_inconsistent_or_newer_manifest_is_rejected(store, taken, changes, error) -> None:
    other = replace(snapshot_files.read_manifest(store, 2, taken, FINGERPRINT), id="b", **changes)
    retained = snapshot_files.put_manifest(store, other)
    with pytest.raises(error):
        snapshot_files.read_usable_manifest(store, 2, retained, FINGERPRINT)


def test_chunk_that_decompresses_to_too_few_bytes_is_rejected(store, taken) -> None:
    document = snapshot_files.read_manifest(store, 2, taken, FINGERPRINT)
    chunk = replace(document.chunks[0], size=document.size + 1)
    with pytest.raises(SnapshotDamaged, match="size"):
        snapshot_files.get_chunk(store, replace(document, chunks=(chunk,)), 0)


def test_damaged_pack_is_rejected() -> None:
    store = Destination()
    document = snapshot_files.read_manifest(store, 0, upload(store, 5), FIRST.fingerprint)
    store.bucket.flip(pack(5), 0)
    with pytest.raises(SnapshotDamaged, match="checksum"):
        list(snapshot_files.get_image(store, document))


@pytest.mark.parametrize(("partition", "lsns"), [(1, (2, 1)), (0, (1, 2))])
def test_misplaced_or_unordered_latest_is_rejected(partition, lsns) -> None:
    retained = tuple(Retained("a", lsn, 1, 1, 1, "") for lsn in lsns)
    latest = Latest(fingerprint=FINGERPRINT, partition=partition, version=1, retained=retained)
    with pytest.raises(SnapshotDamaged):
        snapshot_files.decode_latest(encode(latest), 0, FINGERPRINT)


def test_sets_are_listed_newest_first_and_never_overwritten() -> None:
    store = Destination()
    older, newer, deleted = (save(store, upload(store, lsn)) for lsn in (9, 10, 11))
    snapshot_files.put_set(store, replace(newer, members=()))
    store.race(lambda: store.delete(set_key(deleted.name)), after_requests=1)
    assert list(snapshot_files.list_sets(store, FIRST.fingerprint)) == [newer, older]


@pytest.mark.parametrize("kind", PIN_KINDS)
def test_pin_stands_in_for_a_missing_or_damaged_set(kind) -> None:
    store, document = Destination(), make_set([])
    store.put(pin_key(document.name, kind), encode(document))
    assert list(snapshot_files.list_sets(store, document.fingerprint)) == [document]
    store.put(set_key(document.name), b"?")
    assert list(snapshot_files.list_sets(store, document.fingerprint)) == [document]


def test_foreign_or_unreachable_set_is_not_skipped() -> None:
    store = Destination()
    document = save(store, upload(store, 1))
    with pytest.raises(SnapshotForeign):
        list(snapshot_files.list_sets(store, "ee" * 16))
    store.errors[set_key(document.name)] = ObjectStoreUnavailable("timed out")
    with pytest.raises(ObjectStoreUnavailable):
        list(snapshot_files.list_sets(store, document.fingerprint))


# --- Writing and deleting -------------------------------------------------------------------------


def test_cluster_that_loses_the_race_for_a_prefix_is_rejected() -> None:
    store = Destination()
    store.race(lambda: snapshot_files.claim_prefix(store, FIRST), after_requests=1)
    with pytest.raises(SnapshotForeign):
        snapshot_files.claim_prefix(store, OWNER)


def test_short_read_is_not_uploaded() -> None:
    image = SimpleNamespace(read=lambda _size, _offset: b"a")
    with pytest.raises(InvariantViolation):
        snapshot_files.put_chunk(Destination(), "key", image, (0, 2))


def test_manifest_that_the_store_drops_fails_the_upload() -> None:
    store = Destination()
    store.bucket.on_change = store.delete
    with pytest.raises(SnapshotDamaged):
        upload(store, 1)


def test_manifest_is_deleted_first_and_packs_only_with_their_own_upload() -> None:
    store, deleted = Destination(), []
    upload(store, 1)
    upload(store, 2, reuses=(1,))
    store.put(chunk := chunk_key(0, 2, "id2", 0), b"")
    store.put(manifest_key(0, 2, "rival"), b"")
    store.put(pack_key(0, pack_name(2, "rival", 0)), b"")
    store.bucket.on_change = deleted.append
    snapshot_files.delete_snapshot(store, 0, 1, "id1")
    snapshot_files.delete_upload(store, 0, 2, "id2")
    assert deleted == [manifest_key(0, 1, "id1"), manifest_key(0, 2, "id2"), chunk, pack(2)]


@pytest.mark.parametrize("key", [pack(5), chunk_key(0, 5, "a", 0)])
def test_any_older_pack_or_chunk_of_the_partition_is_found(key: str) -> None:
    store = Destination()
    upload(store, 9)
    store.put(key, b"")
    assert snapshot_files.has_objects_before(store, 0, 6)
    assert not snapshot_files.has_objects_before(store, 0, 5)
    assert not snapshot_files.has_objects_before(store, 1, 6)
