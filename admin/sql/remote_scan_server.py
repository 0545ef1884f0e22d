"""The server side of remote scans, which reads local partitions for other nodes' statements.

All scans share a small thread pool. Each request produces one chunk in bounded time, so a slow
reader keeps snapshots open but doesn't tie up a thread. A view is always closed at the statement's
deadline, even if the requesting node never closes it.
"""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

from perdure.admin.sql.local_tables import LocalTables
from perdure.admin.sql.read_view import ReadView
from perdure.admin.sql.scan_messages import (
    CloseReadView,
    CloseScan,
    NextChunk,
    OpenReadView,
    OpenScan,
    ReadViewOpened,
    ScanChunk,
    unpack_need,
)
from perdure.admin.sql.schema import TABLES
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.transport.deferred_responses import respond_with
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.clock import Clock
from perdure.core.errors import (
    PartitionUnavailable,
    PerdureError,
    QueryRefused,
    QueryUnavailable,
    TooManyRequests,
)
from perdure.core.executor import Executor, SingleThreadExecutor
from perdure.core.limits import (
    QUERIES_MAX,
    QUERY_CHUNK_BYTES,
    QUERY_CHUNK_MS,
    QUERY_REMOTE_CHUNK_BYTES_MAX,
    QUERY_TIMEOUT_MS_MAX,
)
from perdure.node.registry.model import Registry

# The maximum number of open statements per peer, and the size of the shared thread pool.
QUERY_REMOTE_SCANS_PER_PEER_MAX = 2 * QUERIES_MAX
QUERY_REMOTE_SCAN_THREADS = 2


_Key = tuple[int, int]
_NextChunk = Callable[[], ScanChunk]


class _RemoteStatement:
    """The read view and scans that this node keeps open for another node's SQL statement."""

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        # The task that is opening ``view``.
        self.opening: asyncio.Task[None] | None = None
        self.view: ReadView | None = None
        self.expiry: asyncio.TimerHandle | None = None
        self.scans: dict[int, tuple[Executor, _NextChunk]] = {}
        self.running_jobs = 0
        self.has_ended = False

    def end(self) -> None:
        """Cancels all scans. The view is closed once no thread is using it."""
        self.has_ended = True
        if self.expiry is not None:
            self.expiry.cancel()
        if self.opening is not None:
            self.opening.cancel()
        if self.view is not None:
            self.view.cancel()
            self.close_if_idle()

    def close_if_idle(self) -> None:
        """Closes the view if the statement has ended and no scan uses it."""
        if self.has_ended and self.running_jobs == 0 and self.view is not None:
            self.view.close()
            self.view = None


class RemoteScanServer:
    """Serves other nodes' requests to open read views and scan this node's partitions.

    The messages are defined in ``admin/sql/scan_messages.py``.
    """

    def __init__(
        self,
        tables: LocalTables,
        registry: Callable[[], Registry],
        transport: Transport,
        clock: Clock,
    ) -> None:
        self._tables = tables
        self._registry = registry
        self._clock = clock
        self._statements: dict[_Key, _RemoteStatement] = {}
        self._threads: list[Executor] = []
        self._thread_index = 0
        self._is_closed = False
        self.rows_read = 0
        transport.serve(OpenReadView, self._open)
        transport.serve(OpenScan, self._scan)
        transport.serve(NextChunk, self._next)
        transport.serve(CloseScan, self._close_scan)
        transport.serve(CloseReadView, self._close_view)
        transport.on_session(self._on_session)

    def close(self) -> None:
        """Cancels all statements and stops the threads."""
        self._is_closed = True
        for key in tuple(self._statements):
            self._end(key)
        for thread in self._threads:
            thread.close()

    # --- Statements -----------------------------------------------------------------------------

    def _open(self, peer: Peer, request: OpenReadView, respond: Respond) -> None:
        if self._is_closed:
            raise PartitionUnavailable("the node is stopping")
        count = sum(statement.peer.node == peer.node for statement in self._statements.values())
        if count >= QUERY_REMOTE_SCANS_PER_PEER_MAX:
            raise TooManyRequests(
                f"{count} statements from node {name_of(peer.node)} are already reading from this "
                "node"
            )
        known = range(self._tables.partition_count)
        if not all(each in known for each in (*request.partitions, *request.live)):
            raise PartitionUnavailable("the request refers to a partition that doesn't exist")
        key = (peer.incarnation, request.ticket)
        statement = self._statements[key] = _RemoteStatement(peer)
        timeout_ms = min(request.timeout_ms, QUERY_TIMEOUT_MS_MAX)
        loop = asyncio.get_running_loop()
        statement.expiry = loop.call_later(timeout_ms / 1000, self._end, key)
        opening = respond_with(self._open_view(key, statement, request), respond)
        statement.opening = loop.create_task(opening)

    async def _open_view(
        self, key: _Key, statement: _RemoteStatement, request: OpenReadView
    ) -> ReadViewOpened:
        try:
            opened = await self._tables.open(request.partitions, request.live)
        except BaseException:  # bulkhead: re-raised after cleanup
            # Clear the task first, so that _end() doesn't cancel it.
            statement.opening = None
            self._end(key)
            raise
        statement.opening = None
        statement.view = ReadView(
            opened.snapshots, opened.sessions, self._registry(), self._clock, rules=opened.rules
        )
        return ReadViewOpened()

    def _close_view(self, peer: Peer, message: CloseReadView, _: Respond) -> None:
        self._end((peer.incarnation, message.ticket))

    def _on_session(self, peer: Peer, is_up: bool) -> None:
        """Cancels a peer's statements when the session with that peer is lost."""
        if not is_up:
            for key, statement in tuple(self._statements.items()):
                if statement.peer == peer:
                    self._end(key)

    def _end(self, key: _Key) -> None:
        statement = self._statements.pop(key, None)
        if statement is not None:
            if statement.view is not None:
                self.rows_read += statement.view.rows_read
            statement.end()

    # --- Scans ----------------------------------------------------------------------------------

    def _scan(self, peer: Peer, request: OpenScan, respond: Respond) -> None:
        statement = self._statement(peer, request.ticket)
        assert statement.view is not None
        scan = _Scan(statement.view, request, self._tables.partition_count, self._clock)
        statement.scans[request.scan] = (self._next_thread(), scan.next_chunk)
        self._submit(statement, request.scan, respond)

    def _next(self, peer: Peer, request: NextChunk, respond: Respond) -> None:
        statement = self._statement(peer, request.ticket)
        if request.scan not in statement.scans:
            raise PartitionUnavailable("the scan has ended")
        self._submit(statement, request.scan, respond)

    def _close_scan(self, peer: Peer, message: CloseScan, _: Respond) -> None:
        statement = self._statements.get((peer.incarnation, message.ticket))
        if statement is not None:
            statement.scans.pop(message.scan, None)

    def _submit(self, statement: _RemoteStatement, scan: int, respond: Respond) -> None:
        thread, next_chunk = statement.scans[scan]

        def done(chunk: ScanChunk) -> None:
            if chunk.is_last:
                statement.scans.pop(scan, None)
            release()
            respond(chunk)

        def failed(failure: BaseException) -> None:
            statement.scans.pop(scan, None)
            release()
            if isinstance(failure, PerdureError):
                respond(failure)
            elif isinstance(failure, ImportError):
                respond(
                    QueryUnavailable(
                        f"the query engine isn't installed on another node ({failure})"
                    )
                )
            else:
                # Arrow raises many different exception types when it can't evaluate a filter.
                respond(QueryRefused(str(failure) or type(failure).__name__))

        def release() -> None:
            statement.running_jobs -= 1
            statement.close_if_idle()

        statement.running_jobs += 1
        thread.submit(next_chunk, done, failed)

    def _statement(self, peer: Peer, ticket: int) -> _RemoteStatement:
        statement = self._statements.get((peer.incarnation, ticket))
        if statement is None or statement.view is None:
            raise PartitionUnavailable("the statement's view was closed: run the statement again")
        return statement

    def _next_thread(self) -> Executor:
        """Picks a thread for a new scan, round-robin. The scan stays on that thread throughout."""
        if len(self._threads) < QUERY_REMOTE_SCAN_THREADS:
            self._threads.append(SingleThreadExecutor(f"query-remote-{len(self._threads)}"))
            return self._threads[-1]
        self._thread_index = (self._thread_index + 1) % QUERY_REMOTE_SCAN_THREADS
        return self._threads[self._thread_index]


class _Scan:
    """Scans a local table for another node, and serializes the rows one chunk at a time.

    The scan runs in a pool thread. Arrow isn't imported until the first chunk is read.
    """

    def __init__(
        self, view: ReadView, request: OpenScan, partition_count: int, clock: Clock
    ) -> None:
        self._view = view
        self._request = request
        self._partition_count = partition_count
        self._clock = clock
        self._batches: Iterator[Any] | None = None
        self._schema: Any = None
        # The rest of an Arrow stream that is too large for one message.
        self._unsent = memoryview(b"")
        self._is_last = False

    def next_chunk(self) -> ScanChunk:
        if not self._unsent:
            packed, self._is_last = self._read_rows()
            self._unsent = memoryview(packed)
        part, self._unsent = (
            self._unsent[:QUERY_REMOTE_CHUNK_BYTES_MAX],
            self._unsent[QUERY_REMOTE_CHUNK_BYTES_MAX:],
        )
        is_cut = bool(self._unsent)
        return ScanChunk(bytes(part), self._is_last and not is_cut, is_cut)

    def _read_rows(self) -> tuple[bytes, bool]:
        """Returns the next serialized batches, and whether the scan is complete."""
        incoming = self._batches if self._batches is not None else self._start()
        from perdure.admin.sql.arrow_ipc import pack_batches

        ends_at = self._clock.monotonic() + QUERY_CHUNK_MS / 1000
        batches: list[Any] = []
        size = 0
        for batch in incoming:
            if batch is not None:
                batches.append(batch)
                size += batch.nbytes
            if size >= QUERY_CHUNK_BYTES or self._clock.monotonic() > ends_at:
                return pack_batches(self._schema, batches), False
        return pack_batches(self._schema, batches), True

    def _start(self) -> Iterator[Any]:
        from perdure.admin.sql.arrow_datasets import Table
        from perdure.admin.sql.arrow_ipc import unpack_condition

        request = self._request
        known = TABLES.get(request.table, {}).keys()
        if not known >= {*request.columns, *request.filtered}:
            raise QueryRefused(f"another node's release lacks some columns of {request.table}")
        has_payloads = not request.hides_payloads
        table = Table(request.table, self._partition_count, has_payloads=has_payloads)
        table.need = unpack_need(request)
        table.filter_columns = frozenset(request.filtered)
        table.view = self._view
        self._schema = table.schema_of(request.columns)
        self._batches = table.local_batches(request.columns, unpack_condition(request.condition))
        return self._batches
