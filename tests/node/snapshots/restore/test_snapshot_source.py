"""Tests that replicas get the newest usable tables from snapshots."""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path

import msgspec
import pytest
from tests.cluster.transport.fabric_harness import DEADLINE_S, until
from tests.node.snapshots.sample_snapshots import FINGERPRINT, fill, take

from perdure.core.errors import (
    PerdureError,
    SnapshotDamaged,
    SnapshotForeign,
    SnapshotNotFound,
    SnapshotsUnavailable,
)
from perdure.core.executor import PoolExecutor, run_in_executor
from perdure.core.limits import DISK_FREE_BYTES_MIN
from perdure.engine.tables.meta import META_KEY, Meta
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.snapshots.formats.snapshot_files import read_usable_manifest
from perdure.node.snapshots.formats.snapshot_format import (
    Latest,
    Retained,
    SetMember,
    SnapshotSet,
    chunk_key,
    encode,
    latest_key,
    manifest_key,
    sha256,
)
from perdure.node.snapshots.formats.table_backup import LmdbTableBackup, UnpackedTables
from perdure.node.snapshots.restore.snapshot_source import Row, SnapshotSource, SnapshotStore
from perdure.node.upkeep.table_transfer import replace_tables
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.object_store import DirectoryStore

OURS = bytes.fromhex("ab" * 16)
ROWS = 6_000  # more than one chunk


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore(tmp_path / "bucket")


@pytest.fixture
def published(tmp_path: Path, store: DirectoryStore) -> Latest:
    """Three snapshots of one partition, the newest first."""
    env = LmdbStore(tmp_path / "env")
    retained: list[Retained] = []
    for number in range(3):
        fill(env, ROWS if number == 2 else 10)
        retained.insert(
            0, take(store, LmdbTableBackup(env, tmp_path / "scratch"), id=f"{number:032x}")
        )
    env.close()
    latest = Latest(fingerprint=FINGERPRINT, partition=2, version=3, retained=tuple(retained))
    store.put(latest_key(2), encode(latest))
    return latest


def document(*members: SetMember) -> SnapshotSet:
    return SnapshotSet(
        fingerprint=FINGERPRINT,
        id="i",
        cluster="old",
        created_ms=5,
        software="1",
        members=members,
        registry=b"",
    )


def play(
    tmp_path: Path,
    sources: list[SnapshotStore],
    body: Callable[[SnapshotSource], Coroutine[None, None, None]],
) -> None:
    async def main() -> None:
        def unpack(partition: int, chunks: Iterator[bytes]) -> UnpackedTables:
            return UnpackedTables(chunks, tmp_path / "copies" / str(partition))

        threads = PoolExecutor("test", 1)
        await body(SnapshotSource(sources, threads, unpack, OURS))
        await run_in_executor(threads, lambda: None)  # waits until downloads are deleted
        threads.close()

    asyncio.run(main())
    assert not list((tmp_path / "copies").glob("*"))


async def read(snapshots: SnapshotSource, partition: int, lsn_min: int) -> list[Row]:
    return [row async for rows in snapshots.rows(partition, lsn_min) for row in rows]


def lsn_of(rows: list[Row]) -> int:
    meta = msgspec.msgpack.decode(dict(rows)[META_KEY], type=Meta)
    assert meta.fingerprint == OURS
    return meta.applied_lsn


def test_rows_come_from_newest_snapshot(
    store: DirectoryStore, published: Latest, tmp_path: Path
) -> None:
    async def body(snapshots: SnapshotSource) -> None:
        env = LmdbStore(tmp_path / "ours")
        tables = PartitionStore(env, OURS, 2)
        thread = PoolExecutor("storage", 1)
        await replace_tables(tables, thread, snapshots.rows(2, 5), 5)
        thread.close()
        assert tables.applied_lsn == tables.durable_lsn == published.newest_lsn
        assert len(tables.sequences.scan(b"", 2 * ROWS)) == ROWS
        env.close()
        again = LmdbStore(tmp_path / "ours")
        assert PartitionStore(again, OURS, 2).opened_meta.fingerprint == OURS
        again.close()

    play(tmp_path, [SnapshotStore(store=store, fingerprint=FINGERPRINT)], body)


def test_damaged_snapshot_is_skipped(
    store: DirectoryStore, published: Latest, tmp_path: Path
) -> None:
    newest, middle, oldest = published.retained
    store.put(chunk_key(2, newest.lsn, newest.id, 0), b"rotten")

    async def body(snapshots: SnapshotSource) -> None:
        assert lsn_of(await read(snapshots, 2, oldest.lsn)) == middle.lsn
        with pytest.raises(SnapshotDamaged, match="checksum"):
            await read(snapshots, 2, newest.lsn)

    play(tmp_path, [SnapshotStore(store=store, fingerprint=FINGERPRINT)], body)


def test_tables_that_contradict_manifest_are_rejected(
    store: DirectoryStore, published: Latest, tmp_path: Path
) -> None:
    newest = published.retained[0]
    key = manifest_key(2, newest.lsn, newest.id)
    found = store.get(key)
    assert found is not None
    other = found.content.replace(b'"epoch": 0', b'"epoch": 9')
    assert other != found.content
    store.put(key, other)

    claimed = msgspec.structs.replace(newest, epoch=9, manifest_sha256=sha256(other))
    source = SnapshotStore(
        store=store, fingerprint=FINGERPRINT, document=document(SetMember(2, claimed))
    )

    async def body(snapshots: SnapshotSource) -> None:
        with pytest.raises(SnapshotDamaged, match="manifest says"):
            await read(snapshots, 2, 1)

    play(tmp_path, [source], body)


def test_old_or_foreign_snapshots_are_rejected(
    store: DirectoryStore, published: Latest, tmp_path: Path
) -> None:
    newest = published.newest_lsn

    async def body(snapshots: SnapshotSource) -> None:
        with pytest.raises(SnapshotNotFound, match=f"{newest + 1} or later, but the newest is"):
            await read(snapshots, 2, newest + 1)
        with pytest.raises(SnapshotNotFound, match="none"):
            await read(snapshots, 3, 0)

    async def foreign(snapshots: SnapshotSource) -> None:
        with pytest.raises(SnapshotForeign):
            await read(snapshots, 2, 0)

    play(tmp_path, [SnapshotStore(store=store, fingerprint=FINGERPRINT)], body)
    play(tmp_path, [SnapshotStore(store=store, fingerprint="ee" * 16)], foreign)


def test_next_source_is_used_if_first_lacks_snapshot(
    store: DirectoryStore, published: Latest, tmp_path: Path
) -> None:
    middle = published.retained[1]
    ours = SnapshotStore(store=DirectoryStore(tmp_path / "ours-bucket"), fingerprint=OURS.hex())
    origin = SnapshotStore(
        store=store, fingerprint=FINGERPRINT, document=document(SetMember(2, middle))
    )

    async def body(snapshots: SnapshotSource) -> None:
        # The set has this snapshot, although a newer one exists.
        assert lsn_of(await read(snapshots, 2, middle.lsn)) == middle.lsn
        with pytest.raises(PerdureError):
            await read(snapshots, 2, middle.lsn + 1)

    play(tmp_path, [ours, origin], body)


def test_cancelled_read_deletes_download(
    store: DirectoryStore, published: Latest, tmp_path: Path
) -> None:
    async def body(snapshots: SnapshotSource) -> None:
        rows = snapshots.rows(2, 1)
        async for piece in rows:
            assert piece[0][0] == META_KEY
            break
        await rows.aclose()

    play(tmp_path, [SnapshotStore(store=store, fingerprint=FINGERPRINT)], body)


def test_download_is_deleted_after_cancellation(
    store: DirectoryStore, published: Latest, tmp_path: Path
) -> None:
    began, may_go_on = threading.Event(), threading.Event()
    folder = tmp_path / "copies"
    unpacked: list[UnpackedTables] = []

    def unpack(partition: int, chunks: Iterator[bytes]) -> UnpackedTables:
        began.set()
        may_go_on.wait(DEADLINE_S)
        unpacked.append(UnpackedTables(chunks, folder / "1"))
        return unpacked[0]

    async def main() -> None:
        threads = PoolExecutor("test", 1)
        source = SnapshotStore(store=store, fingerprint=FINGERPRINT)
        rows = SnapshotSource([source], threads, unpack, OURS).rows(2, 1)
        request = asyncio.ensure_future(anext(rows))
        await until(began.is_set)
        request.cancel()
        await asyncio.gather(request, return_exceptions=True)
        may_go_on.set()
        await until(lambda: unpacked and not list(folder.glob("*")))
        threads.close()

    asyncio.run(main())


def test_download_leaves_disk_space_for_log(store: DirectoryStore, published: Latest) -> None:
    def unpack(_partition: int, _chunks: Iterator[bytes]) -> UnpackedTables:
        raise AssertionError("it was begun")

    async def main() -> None:
        threads = PoolExecutor("test", 1)
        source = SnapshotStore(store=store, fingerprint=FINGERPRINT)
        snapshots = SnapshotSource(
            [source], threads, unpack, OURS, lambda: DISK_FREE_BYTES_MIN + 100
        )
        with pytest.raises(SnapshotsUnavailable, match="disk space"):
            await read(snapshots, 2, 1)
        threads.close()

    asyncio.run(main())


@pytest.fixture
def two_partitions(tmp_path: Path, store: DirectoryStore) -> tuple[SnapshotStore, int]:
    """A set of partitions 0 and 1, and the size of each one's tables."""
    members = []
    for partition in range(2):
        env = LmdbStore(tmp_path / f"env-{partition}")
        meta = PartitionStore(env, bytes.fromhex(FINGERPRINT), partition).opened_meta
        row = msgspec.msgpack.encode(msgspec.structs.replace(meta, applied_lsn=1))
        env.commit([], [], [(META_KEY, row)])
        env.refresh()
        members.append(SetMember(partition, take(store, LmdbTableBackup(env, tmp_path / "copy"))))
        env.close()
    size = read_usable_manifest(store, 0, members[0].snapshot, FINGERPRINT).size
    return SnapshotStore(store=store, fingerprint=FINGERPRINT, document=document(*members)), size


@pytest.mark.parametrize("ending", ["read", "cancelled", "failed", "concurrent"])
def test_downloads_take_turns_unless_all_fit(two_partitions, tmp_path: Path, ending: str) -> None:
    source, size = two_partitions
    free_bytes = DISK_FREE_BYTES_MIN + 5 * size - (ending != "concurrent")
    began, may_go_on = threading.Event(), threading.Event()
    folder = tmp_path / "copies"

    def unpack(partition: int, chunks: Iterator[bytes]) -> UnpackedTables:
        if partition == 0:
            began.set()
            may_go_on.wait(DEADLINE_S)
            if ending == "failed":
                raise SnapshotDamaged("rotten")
        elif ending != "concurrent":
            assert may_go_on.is_set()
            assert not list(folder.glob("*"))
        return UnpackedTables(chunks, folder / str(partition))

    async def main() -> None:
        threads = PoolExecutor("test", 3)
        snapshots = SnapshotSource([source], threads, unpack, OURS, lambda: free_bytes)
        first = asyncio.ensure_future(read(snapshots, 0, 1))
        await until(began.is_set)
        if ending == "cancelled":
            first.cancel()
        second = asyncio.ensure_future(read(snapshots, 1, 1))
        await until(lambda: second.done() or snapshots.is_waiting_for_room(1))
        assert second.done() == (ending == "concurrent")

        may_go_on.set()

        assert lsn_of(await asyncio.wait_for(second, DEADLINE_S)) == 1
        await asyncio.gather(first, return_exceptions=True)
        await until(lambda: not list(folder.glob("*")))
        threads.close()

    asyncio.run(main())
