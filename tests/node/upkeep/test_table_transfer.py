"""Tests that tables are copied from another node completely and from one moment, or not at all."""

import asyncio
import random
from contextlib import closing
from pathlib import Path

import pytest
from msgspec import msgpack
from msgspec.structs import replace
from tests.cluster.transport.fabric_harness import FabricHarness, Member, on_sim, peer
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.ports import SimExecutor, SimStore, SimTables

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.transport.interface import StreamHandler
from perdure.core.errors import HistoryForsaken, PartitionUnavailable, StoreUnreadable
from perdure.core.ids import PartitionId
from perdure.engine.commands.apply_version import COPIED_BLOCKS, PACKED_ROWS
from perdure.engine.commands.commands import RECORD_KIND_COMMAND, Announce, encode_command
from perdure.engine.tables.meta import META_KEY, STORE_FORMAT_VERSION, Meta, drop_partial, read_meta
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.partition.processor import Processor
from perdure.node.partition.rpc_messages import CopyTables
from perdure.node.snapshots.formats import table_parts
from perdure.node.snapshots.formats.table_digest import TableDigest
from perdure.node.upkeep.table_reader import TableReader
from perdure.node.upkeep.table_transfer import (
    STORE_SILENCE_MS,
    TABLES_RETRY_MS,
    TABLES_STALL_MS,
    TableDownload,
    TableServer,
    copy_tables,
    replace_tables,
)
from perdure.storage.blocks import BLOCK_MAGIC
from perdure.storage.kv_store import KeyValueStore, Snapshot
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.memory import MemorySnapshot
from perdure.storage.wal_format import Record

FINGERPRINT = b"f" * 16
ROWS = 10_000  # more than one chunk


def test_copy_replaces_tables(tmp_path: Path) -> None:
    async def check(harness: FabricHarness) -> None:
        one, other = await harness.pair()
        source_tables, ours = (
            LmdbStore(_folder(tmp_path / "theirs")),
            LmdbStore(_folder(tmp_path / "ours")),
        )
        source = _processor(source_tables, ROWS)
        TableServer([source], other.fabric, TableReader(_thread()))
        store = _processor(ours, 3, first=ROWS).store
        await copy_tables(store, _thread(), (one.fabric, _id(other)), 2)
        assert (store.applied_lsn, store.durable_lsn, store.applied_epoch) == (2, 2, 1)
        assert store.sequences.scan(b"", 2 * ROWS) == source.store.sequences.scan(b"", 2 * ROWS)
        ours.close()
        again = LmdbStore(tmp_path / "ours")
        assert PartitionStore(again, FINGERPRINT, 0).applied_lsn == 2
        again.close()
        source_tables.close()

    on_sim(check)


@pytest.mark.slow
@pytest.mark.parametrize("version", [PACKED_ROWS - 1, PACKED_ROWS, COPIED_BLOCKS])
def test_copy_of_plain_tables_is_packed_if_their_version_allows(
    tmp_path: Path, version: int
) -> None:
    def digest(tables: LmdbStore) -> int:
        with closing(tables.snapshot()) as snapshot:
            found = TableDigest(snapshot)
            while found.read_chunk():
                pass
        return found.value()

    async def check(harness: FabricHarness) -> None:
        one, other = await harness.pair()
        source = _processor(theirs, ROWS)
        meta = replace(read_meta(theirs, FINGERPRINT, 0), apply_version=version)
        theirs.commit([], [], [(META_KEY, msgpack.encode(meta))])
        TableServer([source], other.fabric, TableReader(_thread()))
        await copy_tables(_processor(ours, 3).store, _thread(), (one.fabric, _id(other)), 2)

    with (
        closing(LmdbStore(_folder(tmp_path / "theirs"))) as theirs,
        closing(LmdbStore(_folder(tmp_path / "ours"))) as ours,
    ):
        on_sim(check)
        assert digest(ours) == digest(theirs)
        assert not ours.usage.is_migrating
    assert (BLOCK_MAGIC in (tmp_path / "ours/data.mdb").read_bytes()) is (version >= PACKED_ROWS)


@pytest.mark.parametrize("fault", ["checksum", "key", "repeated"])
def test_damaged_part_is_rejected_before_it_is_stored(monkeypatch, fault: str) -> None:
    monkeypatch.setattr(table_parts, "TABLES_BATCH_BYTES", 4_096)
    theirs = SimStore(_tables())
    meta = Meta(STORE_FORMAT_VERSION, FINGERPRINT, 0, 2, 1, 0, apply_version=COPIED_BLOCKS)
    rows = [(b"\1%05d" % number, b"\1") for number in range(ROWS)]
    theirs.commit([], [], [(META_KEY, msgpack.encode(meta)), *rows])
    first = table_parts.read_part(theirs.snapshot(), b"")
    *second, (key, block) = table_parts.read_part(theirs.snapshot(), first[-1][0] + b"\0")
    damaged = {
        "checksum": [*second, (key, block[:-1] + bytes([block[-1] ^ 1]))],
        "key": [*second, (key + b"\0", block)],
        "repeated": first[-1:],
    }

    async def parts():
        yield [*first]
        yield damaged[fault]

    async def check(_: FabricHarness) -> None:
        store = _processor(SimStore(tables := _tables()), 3).store
        with pytest.raises(PartitionUnavailable, match="sent damaged tables"):
            await replace_tables(store, _thread(), parts(), 2)
        assert store.applied_lsn == 0
        assert max(tables.committed) == first[-1][0]

    on_sim(check)


@pytest.mark.parametrize(("lsn_min", "partition"), [(3, 0), (2, 1)])
def test_copy_rejects_old_or_missing_tables(lsn_min: int, partition: int) -> None:
    async def check(harness: FabricHarness) -> None:
        one, other = await harness.pair()
        TableServer([_processor(SimStore(_tables()), 1)], other.fabric, TableReader(_thread()))
        env = SimStore(_tables())
        store = PartitionStore(env, FINGERPRINT, partition)
        store.sequences.put(b"kept", 1)
        with pytest.raises(PartitionUnavailable):
            await copy_tables(store, _thread(), (one.fabric, _id(other)), lsn_min)
        assert store.durable_lsn == 0
        assert store.sequences.get(b"kept") == 1

    on_sim(check)


def test_download_skips_source_with_forsaken_history() -> None:
    async def check(harness: FabricHarness) -> None:
        one, other = await harness.pair()
        source_tables = _tables()
        TableServer([_processor(SimStore(source_tables), 5)], other.fabric, TableReader(_thread()))
        checked: list[tuple[int, int]] = []

        def refuse_first(found: Meta) -> None:
            checked.append((found.applied_lsn, found.applied_epoch))
            if len(checked) == 1:
                raise HistoryForsaken("cut off")

        tables, thread = _tables(), _thread()
        download = TableDownload(
            _dirty_processor(SimStore(tables), thread),
            thread,
            one.fabric,
            None,
            lambda _partition: [_id(other), _id(other)],
            refuse_first,
        )
        download.require(3)
        await download.run()
        assert checked == [(2, 1), (2, 1)]
        assert tables.committed == source_tables.committed

    on_sim(check)


class SlowSnapshots:
    """A snapshot source whose download takes a minute."""

    def __init__(self, tables: SimTables, parts_per_second: int) -> None:
        self.parts_downloaded = 0
        self._tables = tables
        self._parts_per_second = parts_per_second

    def is_waiting_for_room(self, partition: int) -> bool:
        return False

    async def rows(self, partition: int, lsn_min: int):
        for _ in range(60):
            await asyncio.sleep(1)
            self.parts_downloaded += self._parts_per_second
        for row in sorted(self._tables.committed.items()):
            yield [row]


@pytest.mark.parametrize(
    ("parts_per_second", "has_peer", "seconds"),
    [(0, True, STORE_SILENCE_MS / 1000), (1, True, 60), (0, False, 60)],
)
def test_peer_stands_in_for_a_silent_snapshot_store(
    parts_per_second: int, has_peer: bool, seconds: float
) -> None:
    async def check(harness: FabricHarness) -> None:
        one, other = await harness.pair()
        source_tables, tables, thread = _tables(), _tables(), _thread()
        source = _processor(SimStore(source_tables), 5)
        TableServer([source] if has_peer else [], other.fabric, TableReader(_thread()))
        snapshots = SlowSnapshots(source_tables, parts_per_second)
        processor = _dirty_processor(SimStore(tables), thread)
        download = TableDownload(processor, thread, one.fabric, snapshots, lambda _: [_id(other)])
        download.require(3)
        loop = asyncio.get_running_loop()
        started = loop.time()
        await download.run()
        assert loop.time() - started == pytest.approx(seconds, abs=2)
        assert tables.committed == source_tables.committed

    on_sim(check)


def test_replica_that_returns_during_a_discard_waits_for_it() -> None:
    async def check(harness: FabricHarness) -> None:
        one, other = await harness.pair()
        source_tables, tables, thread = _tables(), _tables(), _thread()
        TableServer([_processor(SimStore(source_tables), 5)], other.fabric, TableReader(_thread()))
        processor = _dirty_processor(SimStore(tables), thread)
        download = TableDownload(processor, thread, one.fabric, None, lambda _: [_id(other)])
        discarding = asyncio.create_task(download.discard())
        while not download.is_required:  # the simulated loop runs tasks in a random order
            assert not discarding.done()
            await asyncio.sleep(0)
        downloading = asyncio.create_task(download.run())
        await discarding
        assert (tables.committed, processor.store.applied_lsn) == ({}, 0)
        await downloading
        assert not download.is_required
        download.require(3)  # the follower finds that the log was trimmed
        await download.run()
        assert tables.committed == source_tables.committed

    on_sim(check)


def test_first_download_failure_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def check(harness: FabricHarness) -> None:
        one, other = await harness.start(peer(1)), await harness.start(peer(2))
        TableServer([_processor(SimStore(_tables()), 5)], other.fabric, TableReader(_thread()))
        thread = _thread()
        processor = _dirty_processor(SimStore(_tables()), thread)
        download = TableDownload(processor, thread, one.fabric, None, lambda _: [_id(other)])
        download.require(3)
        with caplog.at_level("WARNING", logger="perdure"):
            running = asyncio.create_task(download.run())
            await asyncio.sleep(0.9 * TABLES_RETRY_MS / 1000)
            assert caplog.records == []
            await asyncio.sleep(TABLES_RETRY_MS / 1000)
            assert {r.getMessage() for r in caplog.records} == {"partition.tables.wanted"}
            harness.connect(one, other)
            await running

    on_sim(check)


def test_copy_fails_if_source_snapshot_is_replaced() -> None:
    async def check(harness: FabricHarness) -> None:
        one, other = await harness.pair()
        TableServer(
            [_processor(_GrowingStore(_tables()), ROWS)], other.fabric, TableReader(_thread())
        )
        tables = _tables()
        store = _processor(SimStore(tables), 5).store
        with pytest.raises(PartitionUnavailable, match="changed while"):
            await copy_tables(store, _thread(), (one.fabric, _id(other)), 2)
        assert (store.applied_lsn, store.durable_lsn) == (0, 0)
        assert PartitionStore(SimStore(tables), FINGERPRINT, 0).applied_lsn == 0

    on_sim(check)


def test_stalled_receiver_releases_source_snapshot() -> None:
    """A receiver with a hanging disk keeps its session, and with it the stream."""
    snapshots: list[_WatchedSnapshot] = []

    class Source(SimStore):
        def snapshot(self) -> Snapshot:
            snapshots.append(_WatchedSnapshot(dict(self.tables.committed)))
            return snapshots[-1]

    class StreamServer:
        def serve_stream(self, _kind: object, handler: StreamHandler[CopyTables]) -> None:
            self.copy = handler

    async def check(harness: FabricHarness) -> None:
        server, member = StreamServer(), await harness.start(peer(1))
        TableServer([_processor(Source(_tables()), ROWS)], server, TableReader(_thread()))
        chunks = aiter(server.copy(member.fabric.me, CopyTables(0)))
        for _ in range(2):
            await anext(chunks)
            await asyncio.sleep(0.9 * TABLES_STALL_MS / 1000)
        assert not snapshots[0].is_closed
        await asyncio.sleep(0.2 * TABLES_STALL_MS / 1000)
        assert snapshots[0].is_closed
        with pytest.raises(PartitionUnavailable, match="slowly"):
            await anext(chunks)

    on_sim(check)


def test_interrupted_copy_is_deleted_at_startup() -> None:
    async def check(harness: FabricHarness) -> None:
        one, other = await harness.pair()
        TableServer(
            [_processor(_GrowingStore(_tables()), ROWS)], other.fabric, TableReader(_thread())
        )
        tables = _tables()
        store = _processor(SimStore(tables), 5).store
        with pytest.raises(PartitionUnavailable, match="changed while"):
            await copy_tables(store, _thread(), (one.fabric, _id(other)), 2)
        assert tables.committed
        drop_partial(SimStore(tables), 0)
        assert not tables.committed

    on_sim(check)


def test_copied_tables_that_lose_their_metadata_row_are_kept() -> None:
    async def check(harness: FabricHarness) -> None:
        one, other = await harness.pair()
        TableServer([_processor(SimStore(_tables()), 5)], other.fabric, TableReader(_thread()))
        env = SimStore(tables := _tables())
        await copy_tables(_processor(env, 3).store, _thread(), (one.fabric, _id(other)), 2)
        drop_partial(env, 0)
        assert PartitionStore(env, FINGERPRINT, 0).applied_lsn == 2
        env.commit([], [META_KEY], [])
        env.refresh()
        rows = dict(tables.committed)
        with pytest.raises(StoreUnreadable, match="metadata row is missing") as raised:
            drop_partial(env, 0)
        assert raised.value.is_damaged
        assert tables.committed == rows

    on_sim(check)


@pytest.mark.long
def test_cancelled_download_must_be_repeated() -> None:
    """The download is cancelled at every step, while earlier changes are not flushed yet."""

    async def check(harness: FabricHarness) -> None:
        one, other = await harness.pair()
        source_tables = _tables()
        source = _processor(SimStore(source_tables), ROWS)
        TableServer([source], other.fabric, TableReader(_thread()))
        seen = set[str]()
        for step in range(1_000):
            tables, thread = _tables(), _thread()
            processor = _dirty_processor(SimStore(tables), thread)
            before = {*tables.committed}
            download = TableDownload(
                processor, thread, one.fabric, None, lambda _partition: [_id(other)]
            )
            download.require(3)
            running = asyncio.ensure_future(download.run())
            await asyncio.wait((running,), timeout=step * 0.0001)
            is_whole = running.done()
            running.cancel()
            flushed = asyncio.Event()
            processor.flush(flushed.set)  # as when the node stops
            again = asyncio.ensure_future(download.run())  # as when it becomes a replica again
            await asyncio.wait((running,))
            await flushed.wait()
            seen.add(_stored_tables(tables, source_tables, before))
            assert download.is_required is not is_whole
            download.require(1)
            assert download.is_required is not is_whole
            await again
            assert not download.is_required
            assert tables.committed == source_tables.committed
            assert (processor.next_lsn, processor.store.durable_lsn) == (3, 2)
            if is_whole:
                break
        assert seen == {"ours", "nothing", "theirs"}

    on_sim(check)


def _stored_tables(tables: SimTables, source_tables: SimTables, before: set[bytes]) -> str:
    """Returns which tables a restarted process would find."""
    store = PartitionStore(SimStore(tables), FINGERPRINT, 0)
    if store.applied_lsn == 0:
        return "nothing"
    if tables.committed == source_tables.committed:
        return "theirs"
    assert store.applied_lsn == 1
    assert {*tables.committed} >= before, "what was applied is there"
    return "ours"


class _WatchedSnapshot(MemorySnapshot):
    is_closed = False

    def close(self) -> None:
        self.is_closed = True


class _GrowingStore(SimStore):
    """Store with snapshots that change to a later commit after the first read."""

    def snapshot(self) -> Snapshot:
        return _ReplacedSnapshot(dict(self.tables.committed))


class _ReplacedSnapshot(MemorySnapshot):
    def __init__(self, content: dict[bytes, bytes]) -> None:
        super().__init__(content)
        self._gets = 0

    def get(self, key: bytes) -> bytes | None:
        self._gets += 1
        meta = msgpack.decode(super().get(key), type=Meta)
        return msgpack.encode(meta if self._gets <= 3 else replace(meta, applied_lsn=99))


def _folder(folder: Path) -> Path:
    folder.mkdir()
    return folder


def _tables() -> SimTables:
    return SimTables(SimDisk(random.Random(1)))


def _thread() -> SimExecutor:
    return SimExecutor(random.Random(1), 1.0)


def _id(member: Member) -> NodeId:
    return member.fabric.me.node


def _processor(env: KeyValueStore, rows: int, *, first: int = 0) -> Processor:
    """Returns a partition that has applied two records. It has ``rows`` rows, all flushed."""
    store = PartitionStore(env, FINGERPRINT, 0)
    processor = Processor(PartitionId(0), 1, store, _thread(), _ignore, _ignore)
    processor.replay([_announcement(lsn) for lsn in (1, 2)])
    for number in range(first, first + rows):
        store.sequences.put(b"%06d" % number, number)
    flush = store.freeze()
    flush.run()
    store.finish(flush)
    return processor


def _dirty_processor(env: KeyValueStore, thread: SimExecutor) -> Processor:
    """Returns a partition with flushed rows, and one applied record that is not flushed."""
    store = PartitionStore(env, FINGERPRINT, 0)
    processor = Processor(PartitionId(0), 1, store, thread, _ignore, _ignore)
    for number in range(5):
        store.sequences.put(b"ours %d" % number, number)
    flush = store.freeze()
    flush.run()
    store.finish(flush)
    processor.replay([_announcement(1)])
    return processor


def _announcement(lsn: int) -> Record:
    payload = encode_command(Announce(1, 1, 1, 1, "test"))
    return Record(lsn, 1, RECORD_KIND_COMMAND, 1_700_000_000_000, 0, 0, 0, 0, payload)


def _ignore(*_: object) -> None:
    """Ignores a callback of the processor."""
