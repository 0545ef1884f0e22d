"""Copies a partition's tables to a replica that can't catch up from the log.

The source is a snapshot (``node/snapshots/restore/snapshot_source.py``) or another node. A source
node keeps running while it streams the rows of its last flush.

The replica deletes its own rows first, and writes the applied LSN last. An interrupted copy
therefore has no applied LSN, and can't be mistaken for a complete one. It has a marker row instead,
which distinguishes it from damaged tables. Such a copy is deleted at the next startup, or replaced
before any record is applied.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.transport.interface import Transport
from perdure.core.errors import DataDirectoryTooNew, PartitionUnavailable, PerdureError
from perdure.core.executor import Executor, run_in_executor
from perdure.core.ids import PartitionId
from perdure.core.structured_logging import logger
from perdure.core.task_set import cancel_and_wait
from perdure.engine.commands.apply_version import PACKED_ROWS
from perdure.engine.tables.meta import (
    META_KEY,
    PARTIAL_KEY,
    STORE_FORMAT_OLDEST,
    STORE_FORMAT_VERSION,
    Meta,
)
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.partition.processor import Processor
from perdure.node.partition.rpc_messages import CopyTables, TablesChunk
from perdure.node.snapshots.formats.table_parts import has_blocks, read_part, verify_part
from perdure.node.upkeep.table_reader import TableReader
from perdure.storage.kv_store import KeyValueStore, MapFull, Snapshot

if TYPE_CHECKING:  # only clusters transfer tables
    from perdure.node.snapshots.restore.snapshot_source import SnapshotSource

log = logger("partition")

# Retry delay after every source has failed.
TABLES_RETRY_MS = 1_000
# How long the snapshot store may deliver nothing before other nodes are tried. Its own timeouts and
# retries take minutes.
STORE_SILENCE_MS = 5_000
# How long the receiver may take to accept a chunk. The source can't reuse disk pages during a
# transfer, but the timeout is generous because the receiver may have to delete large tables first.
TABLES_STALL_MS = 600_000


_FIRST, _BEYOND = b"", b"\xff"  # Every key starts with a table number below 0xff.
Row = tuple[bytes, bytes]
Check = Callable[[Meta], None]
"""Validates the tables' metadata row, and raises PerdureError if they are unusable."""


def _accept_any(meta: Meta) -> None:
    """Skips the validation of downloaded tables, for callers that supply no check."""


class TableServer:
    """Serves ``CopyTables`` requests by streaming a partition's tables to the requesting node."""

    def __init__(
        self, processors: list[Processor], transport: Transport, reader: TableReader
    ) -> None:
        self._reader = reader
        self._processors = {processor.partition: processor for processor in processors}
        transport.serve_stream(CopyTables, self._copy)

    async def _copy(self, peer: Peer, request: CopyTables) -> AsyncGenerator[TablesChunk, None]:
        processor = self._processors.get(PartitionId(request.partition))
        if processor is None or processor.halted is not None:
            raise PartitionUnavailable(f"partition {request.partition} has no tables to copy here")
        loop, stall_s = asyncio.get_running_loop(), TABLES_STALL_MS / 1000
        snapshot = processor.store.kv_store.snapshot()
        try:
            lower, meta = _FIRST, snapshot.get(META_KEY)
            while rows := await self._reader.run(partial(_read_unchanged, snapshot, meta, lower)):
                # A receiver with a hung disk stays connected. Release the snapshot anyway, because
                # LMDB can't reuse its pages and the file would keep growing.
                timer, began = loop.call_later(stall_s, snapshot.close), loop.time()
                try:
                    yield TablesChunk(tuple(rows))
                finally:
                    timer.cancel()
                if loop.time() - began >= stall_s:
                    raise PartitionUnavailable("the tables were read too slowly: try again")
                lower = rows[-1][0] + b"\0"
        finally:
            snapshot.close()


def _read_unchanged(snapshot: Snapshot, meta: bytes | None, lower: bytes) -> list[Row]:
    """Reads a part, unless growing the map has moved the snapshot to a later commit."""
    part = read_part(snapshot, lower)
    if snapshot.get(META_KEY) != meta:
        raise PartitionUnavailable("the tables changed while being copied: try again")
    return part


class TableDownload:
    """Downloads fresh tables for a replica that has diverged or can't catch up from the log.

    An interrupted download leaves incomplete tables, to which records must never be applied. The
    ``is_required`` property therefore stays true until a download succeeds. An instance lives as
    long as the process.

    Args:
        table_holders: Returns the other nodes that store a partition's tables.
        check: Raises PerdureError if the downloaded tables are unusable.
    """

    def __init__(
        self,
        processor: Processor,
        storage: Executor,
        transport: Transport,
        snapshot_source: "SnapshotSource | None",
        table_holders: Callable[[int], list[NodeId]],
        check: Check = _accept_any,
    ) -> None:
        self._check = check
        self._processor = processor
        self._storage = storage
        self._transport = transport
        self._snapshot_source = snapshot_source
        self._table_holders = table_holders
        self._first_lsn: int | None = None
        self._preferred: tuple[NodeId, ...] = ()
        self._lock = asyncio.Lock()  # a cancelled download may still run for a moment

    def require(self, first_lsn: int) -> None:
        """Marks a download as required if the next record to apply has already been trimmed.

        ``first_lsn`` is the oldest LSN still in the log.
        """
        if self._processor.next_lsn < first_lsn:
            self._first_lsn = max(self._first_lsn or 0, first_lsn)

    def require_copy(self, sources: tuple[NodeId, ...], lsn: int) -> None:
        """Marks a download as required, even if the replica could catch up from the log.

        The new tables must include all records up to ``lsn``. The nodes in ``sources`` are tried
        before any other source.
        """
        self._first_lsn = max(self._first_lsn or 0, lsn + 1)
        self._preferred = sources

    @property
    def is_required(self) -> bool:
        """True if the local tables are unusable, or too old to catch up from the log."""
        return self._first_lsn is not None

    async def run(self) -> None:
        """Downloads fresh tables if the replica needs them.

        Failed downloads are retried until one succeeds.

        Raises:
            DataDirectoryTooNew: This release can't use the tables.
        """
        async with self._quiet():
            is_first = True  # Don't log the first failure: a starting node has no sessions yet.
            while self._first_lsn is not None:
                if await self._try_sources(self._first_lsn, is_logged=not is_first):
                    self._first_lsn = None
                    self._preferred = ()
                else:
                    is_first = False
                    await asyncio.sleep(TABLES_RETRY_MS / 1000)

    async def discard(self) -> None:
        """Deletes the local tables after this node has stopped replicating the partition.

        If the node becomes a replica again, it starts with empty tables.

        Raises:
            PartitionUnavailable: The tables can't be written.
        """
        store = self._processor.store
        self.require_copy((), store.applied_lsn)  # no records may be applied in the meantime
        async with self._quiet():
            store.reset()
            await _commit(store.kv_store, self._storage, [(_FIRST, _BEYOND)], [])
            store.reload()
            self._first_lsn = None  # the log may be enough, and there may be no other source

    async def start_over(self, empty_file: Callable[[], bool]) -> None:
        """Replaces damaged tables with empty ones, so that a halted partition can resume.

        ``empty_file`` must replace the damaged file, or return False if the file is still in use.
        The callback is retried until it succeeds.
        """
        store = self._processor.store
        async with self._quiet():
            while not empty_file():  # noqa: ASYNC110 (readers on other threads give no signal)
                await asyncio.sleep(TABLES_RETRY_MS / 1000)
            store.reset()
            store.reload()
            self._processor.halted = None

    @asynccontextmanager
    async def _quiet(self) -> AsyncGenerator[None]:
        """Waits for pending writes to the tables, and suspends flushes until the block exits."""
        processor = self._processor
        async with self._lock:
            applied, idle = asyncio.Event(), asyncio.Event()
            processor.when_applied(applied.set)  # or records would be applied to the new tables
            await applied.wait()
            processor.hold_flushes(idle.set)
            try:
                await idle.wait()
                yield
            finally:
                processor.release_flushes()

    async def _try_sources(self, first_lsn: int, *, is_logged: bool) -> bool:
        for node in self._preferred:
            if await self._try_node(node, first_lsn, is_logged=is_logged):
                return True
        if await self._try_snapshot(first_lsn, is_logged=is_logged):
            return True
        return await self._try_holders(first_lsn, is_logged=is_logged)

    async def _try_snapshot(self, first_lsn: int, *, is_logged: bool) -> bool:
        """Copies the tables from a snapshot, or from another node while the store is silent.

        The download continues in the meantime, because a slow store may be the only source. It
        can't interfere, as it yields no rows until it is complete.
        """
        if (source := self._snapshot_source) is None:
            return False
        rows = source.rows(self._processor.partition, first_lsn - 1)
        first = asyncio.ensure_future(anext(rows))
        async with aclosing(rows), aclosing(_prepend(first, rows)) as chunks:
            try:
                while not first.done():
                    parts = source.parts_downloaded
                    await asyncio.wait([first], timeout=STORE_SILENCE_MS / 1000)
                    is_silent = not first.done() and source.parts_downloaded == parts
                    # Waiting for room is normal, and in a restore no other node may have tables.
                    is_stalled = not source.is_waiting_for_room(self._processor.partition)
                    if is_silent and await self._try_holders(first_lsn, is_logged=is_stalled):
                        return True
            finally:
                await cancel_and_wait(first)
            store = self._processor.store
            copying = replace_tables(store, self._storage, chunks, first_lsn - 1, self._check)
            return await self._try_copy(copying, "snapshot", is_logged=is_logged)

    async def _try_holders(self, first_lsn: int, *, is_logged: bool) -> bool:
        for node in self._table_holders(self._processor.partition):
            if await self._try_node(node, first_lsn, is_logged=is_logged):
                return True
        return False

    async def _try_node(self, node: NodeId, first_lsn: int, *, is_logged: bool) -> bool:
        source = self._transport, node
        store = self._processor.store
        copying = copy_tables(store, self._storage, source, first_lsn - 1, self._check)
        return await self._try_copy(copying, node, is_logged=is_logged)

    async def _try_copy(
        self, copying: Coroutine[None, None, None], source: NodeId | str, *, is_logged: bool
    ) -> bool:
        """Runs one attempt to copy the tables, and returns whether the attempt succeeded.

        On success, the partition's processor is notified. Failures are logged only if ``is_logged``
        is true.

        Raises:
            DataDirectoryTooNew: This release can't use the tables.
        """
        partition = self._processor.partition
        name = source if isinstance(source, str) else name_of(source)
        try:
            await copying
        except DataDirectoryTooNew:
            raise
        except PerdureError as failure:
            if is_logged:
                log.warning(
                    "partition.tables.wanted",
                    partition=partition,
                    source=source,
                    source_name=name,
                    reason=failure,
                )
            return False
        lsn = self._processor.store.applied_lsn
        log.info(
            "partition.tables.copied", partition=partition, source=source, source_name=name, lsn=lsn
        )
        self._processor.on_tables_written()
        return True


async def copy_tables(
    store: PartitionStore,
    storage: Executor,
    source: tuple[Transport, NodeId],
    lsn_min: int,
    check: Check = _accept_any,
) -> None:
    """Replaces the store's contents with another node's tables.

    The source must have applied all records up to ``lsn_min``. The caller must prevent flushes
    during the copy.

    Raises:
        PerdureError: The source is unreachable or has no suitable tables. If the transfer had
            already started, the store's previous contents are gone.
    """
    transport, node = source
    stream = transport.stream(node, CopyTables(store.opened_meta.partition))
    chunks = (list(chunk.rows) async for chunk in stream)
    try:
        await replace_tables(store, storage, chunks, lsn_min, check)
    finally:
        await stream.aclose()


async def replace_tables(
    store: PartitionStore,
    storage: Executor,
    chunks: AsyncIterator[list[Row]],
    lsn_min: int,
    check: Check = _accept_any,
) -> None:
    """Replaces the store's contents with a stream of parts. See ``copy_tables``.

    The applied LSN is written last. Until then, the store reports no applied records, so a
    cancellation or shutdown leaves nothing to flush.

    A cancelled call may leave a commit running. That commit can't overlap with later ones, because
    all commits run on one thread.
    """
    partition, tables = store.opened_meta.partition, store.kv_store
    first = await anext(chunks, None)
    if first is None:
        raise PartitionUnavailable(f"the source has no tables for partition {partition}")
    meta_row = first.pop(0)  # It arrives first, but is written last.
    meta = _check_meta(store, meta_row, lsn_min, check)
    may_pack = meta.apply_version >= PACKED_ROWS
    store.reset()
    await _commit(tables, storage, [(_FIRST, _BEYOND)], [(PARTIAL_KEY, b"1")], may_pack)
    store.reload()
    after = META_KEY

    async def add(part: list[Row]) -> None:
        nonlocal after
        if has_blocks(meta):
            await _write(tables, storage, partial(_add_part, tables, part, after))
        else:
            await _commit(tables, storage, [], part, may_pack)
        after = part[-1][0]

    if first:
        await add(first)
    async for part in chunks:
        await add(part)
    await _commit(tables, storage, [(PARTIAL_KEY, PARTIAL_KEY + b"\0")], [meta_row], may_pack)
    store.reload()


def _add_part(tables: KeyValueStore, part: list[Row], after: bytes) -> None:
    tables.add_batches([verify_part(part, after)])


async def _prepend(
    first: "asyncio.Future[list[Row]]", rest: AsyncIterator[list[Row]]
) -> AsyncGenerator[list[Row], None]:
    yield await first
    async for rows in rest:
        yield rows


def _check_meta(store: PartitionStore, row: Row, lsn_min: int, check: Check) -> Meta:
    partition = store.opened_meta.partition
    if row[0] != META_KEY:
        raise PartitionUnavailable(f"the source's tables for partition {partition} are incomplete")
    meta = msgspec.msgpack.decode(row[1], type=Meta)
    is_readable = STORE_FORMAT_OLDEST <= meta.format <= STORE_FORMAT_VERSION
    ours = (store.opened_meta.fingerprint, partition)
    if not is_readable or (meta.fingerprint, meta.partition) != ours:
        raise PartitionUnavailable(
            f"the source's tables for partition {partition} have an unsupported format or "
            "belong to another cluster"
        )
    if meta.applied_lsn < lsn_min:
        raise PartitionUnavailable(
            f"the source's tables for partition {partition} end at {meta.applied_lsn}, but the log "
            f"begins after {lsn_min}"
        )
    check(meta)
    return meta


async def _commit(
    env: KeyValueStore,
    storage: Executor,
    cleared: list[tuple[bytes, bytes]],
    written: list[Row],
    may_pack: bool = False,
) -> None:
    await _write(env, storage, partial(env.commit, cleared, [], written, may_pack))


async def _write(env: KeyValueStore, storage: Executor, commit: Callable[[], None]) -> None:
    while True:
        try:
            await run_in_executor(storage, commit)
        except MapFull:
            if not env.grow():
                raise PartitionUnavailable("a snapshot is being copied: try again") from None
        except OSError as error:
            raise PartitionUnavailable(f"the tables can't be written: {error}") from error
        else:
            return
