"""Digests and transfers that read real tables on a real thread, and are disturbed mid-read."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from perdure.cluster.protocol.table_digests import Digest
from perdure.core.clock import SystemClock
from perdure.core.errors import PartitionUnavailable
from perdure.core.executor import SingleThreadExecutor
from perdure.engine.commands.apply_version import APPLY_VERSION
from perdure.engine.commands.commands import CompareTables
from perdure.engine.tables.meta import META_KEY, Meta
from perdure.node.partition.rpc_messages import CopyTables
from perdure.node.snapshots.formats.table_digest import ExactDigest
from perdure.node.upkeep.table_comparison import TableComparer
from perdure.node.upkeep.table_reader import TableReader
from perdure.node.upkeep.table_transfer import TableServer
from perdure.storage import lmdb_store
from perdure.storage.batches import PackedBatch
from perdure.storage.lmdb_store import LmdbStore

META = msgspec.msgpack.encode(Meta(1, b"", 0, 7, 1, 0, apply_version=APPLY_VERSION))
LATER_META = msgspec.msgpack.encode(Meta(1, b"", 0, 8, 1, 0, apply_version=APPLY_VERSION))
ROWS = [(META_KEY, META), *((b"\1%04d" % number, b"\1") for number in range(300))]
GATE_SECONDS = 10


class Node:
    """A partition's tables, with their readers. Each scan waits until ``gate`` is set."""

    def __init__(self, tables: LmdbStore, gate: threading.Event, entered: threading.Event) -> None:
        self.tables, self.gate, self._entered = tables, gate, entered
        self.reader = TableReader(SingleThreadExecutor("reads"))
        self.replica = SimpleNamespace(digest=None)
        self.tasks: list[asyncio.Task] = []
        store = SimpleNamespace(kv_store=tables)
        self._processor = SimpleNamespace(partition=0, halted=None, store=store)
        partitions = [SimpleNamespace(processor=self._processor)]
        TableComparer(None, partitions, {0: self.replica}, self.reader, SystemClock(), self, None)
        TableServer([self._processor], self, self.reader)

    def start(self, name: str, coroutine) -> asyncio.Task:
        self.tasks.append(asyncio.create_task(coroutine, name=name))
        return self.tasks[-1]

    def serve_stream(self, kind: object, handler) -> None:
        self._serve = handler

    def start_digest(self, lsn: int = 7) -> asyncio.Task:
        self._processor.on_comparison(lsn, CompareTables(), self.tables.snapshot())
        return self.tasks[-1]

    def start_transfer(self) -> asyncio.Task:
        async def copy() -> list[tuple[bytes, bytes]]:
            parts = [chunk.rows async for chunk in self._serve(None, CopyTables(0))]
            return [row for part in parts for row in PackedBatch.verify(part).rows()]

        return self.start("transfer", copy())

    async def wait_for_read(self) -> None:
        assert await asyncio.to_thread(self._entered.wait, GATE_SECONDS)

    def has_snapshots(self) -> bool:
        """Returns whether any snapshot is still open. Otherwise, this empties the tables."""
        return not self.tables.start_over(lambda: None)


Run = Callable[[Callable[[Node], Awaitable[None]]], None]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    gate, entered, take = threading.Event(), threading.Event(), lmdb_store._first

    def take_slowly(*arguments):
        entered.set()
        assert gate.wait(GATE_SECONDS), "the read has blocked the event loop"
        return take(*arguments)

    async def main(check: Callable[[Node], Awaitable[None]]) -> None:
        node = Node(tables, gate, entered)
        with closing(node.reader):
            await check(node)

    monkeypatch.setattr(lmdb_store, "_first", take_slowly)
    with closing(LmdbStore(tmp_path)) as tables:
        tables.commit([], [], ROWS)
        yield lambda check: asyncio.run(main(check))


def test_event_loop_runs_while_the_tables_are_read(run: Run) -> None:
    async def check(node: Node) -> None:
        digest, transfer = node.start_digest(), node.start_transfer()
        await asyncio.sleep(0)
        await node.wait_for_read()
        node.gate.set()
        await digest
        assert await transfer == ROWS
        with closing(node.tables.snapshot()) as snapshot:
            expected = ExactDigest(snapshot)
            while expected.read_chunk():
                pass
        assert node.replica.digest == Digest(7, expected.value(), is_exact=True)
        assert not node.has_snapshots()

    run(check)


def test_waiting_for_the_thread_does_not_lengthen_a_digests_pause(run: Run, monkeypatch) -> None:
    async def check(node: Node) -> None:
        transfer = node.start_transfer()
        await node.wait_for_read()
        digest = node.start_digest()
        await asyncio.sleep(0)  # Its first read is now queued behind the transfer's.
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(loop, "time", lambda time=loop.time: time() + 3_600)
        node.gate.set()
        await asyncio.wait_for(asyncio.gather(digest, transfer), GATE_SECONDS)
        assert node.replica.digest is not None

    run(check)


def test_store_stays_usable_during_a_read(run: Run) -> None:
    async def check(node: Node) -> None:
        transfer = node.start_transfer()
        await node.wait_for_read()
        many = [(b"\2%04d" % number, b"\1") for number in range(lmdb_store.LMDB_REOPEN_ROWS)]
        node.tables.commit([], [], many)
        node.tables.refresh()
        assert node.tables.peek(many[0][0], bytes) == b"\1"
        with closing(node.tables.snapshot()) as other:
            assert other.get(many[0][0]) == b"\1"
        node.gate.set()
        assert await transfer == ROWS

    run(check)


def test_digest_is_dropped_if_the_map_grows_before_its_first_read(run: Run) -> None:
    """It would describe a later commit, and the replica would appear to have diverged."""

    async def check(node: Node) -> None:
        node.gate.set()
        digest = node.start_digest()
        node.tables.commit([], [], [(META_KEY, LATER_META)])
        assert node.tables.grow()
        await digest
        assert node.replica.digest is None

    run(check)


def test_transfer_fails_if_the_map_grows_during_a_read(run: Run) -> None:
    async def check(node: Node) -> None:
        transfer = node.start_transfer()
        await node.wait_for_read()
        node.tables.commit([], [], [(META_KEY, LATER_META)])
        node.gate.set()
        assert node.tables.grow()
        with pytest.raises(PartitionUnavailable, match="changed while"):
            await transfer

    run(check)


@pytest.mark.parametrize("start", [Node.start_digest, Node.start_transfer])
def test_cancellation_during_a_read_closes_the_snapshot(run: Run, start) -> None:
    async def check(node: Node) -> None:
        task = start(node)
        await node.wait_for_read()
        task.cancel()
        node.gate.set()
        await asyncio.wait([task])
        assert task.cancelled() and node.replica.digest is None
        assert not node.has_snapshots()

    run(check)


def test_digest_that_is_superseded_before_it_starts_closes_its_snapshot(run: Run) -> None:
    async def check(node: Node) -> None:
        node.gate.set()
        await asyncio.wait([node.start_digest(7), node.start_digest(8)])
        assert node.replica.digest.lsn == 8
        assert not node.has_snapshots()

    run(check)


@pytest.mark.parametrize("stops_thread", [False, True])
def test_tables_that_close_during_a_read_end_it_cleanly(run: Run, stops_thread: bool) -> None:
    async def check(node: Node) -> None:
        transfer, digest = node.start_transfer(), node.start_digest()
        await node.wait_for_read()
        node.gate.set()
        if stops_thread:
            node.reader.close()
        node.tables.close()
        await digest
        assert node.replica.digest is None
        with pytest.raises(PartitionUnavailable, match="stopping"):
            await transfer

    run(check)
