"""The client side of remote scans, which reads partitions that other nodes lead.

Each remote node opens a view of its partitions, identified by a ticket, and returns scan results in
chunks. The client prefetches the next chunk while the previous one is processed. A view is closed
when the statement finishes, is cancelled or times out, or when the nodes lose their connection.
"""

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Iterator
from typing import Any

from perdure.admin.sql.read_view import ScanRequest
from perdure.admin.sql.scan_messages import (
    CloseReadView,
    CloseScan,
    NextChunk,
    OpenReadView,
    OpenScan,
    ScanChunk,
    pack_scans,
)
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Request
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.transport.interface import Transport
from perdure.core.errors import OutcomeUnknown, PartitionUnavailable, QueryTooLarge, Unreachable
from perdure.core.limits import QUERY_OPEN_MS
from perdure.core.task_set import cancel_and_wait
from perdure.node.partition.leader_directory import LeaderDirectory

# How often a scan checks for cancellation while it is waiting for another node.
QUERY_CANCEL_CHECK_MS = 250


class RemoteReadView:
    """A statement's view of one remote node's partitions. It must be created on the event loop."""

    def __init__(
        self, transport: Transport, node: NodeId, ticket: int, partitions: frozenset[int]
    ) -> None:
        self.partitions = partitions
        self._transport = transport
        self._node = node
        self._ticket = ticket
        self._scan_count = 0
        self._loop = asyncio.get_running_loop()
        self._ends_at = 0.0
        self._requests: set[asyncio.Task[Any]] = set()
        self._cancelled = threading.Event()

    async def open(self, tables: list[int], sessions: list[int], timeout_s: float) -> None:
        """Asks the remote node to capture the data that the statement will read.

        ``tables`` lists the partitions whose tables are needed, and ``sessions`` those whose
        invoker sessions are needed. The view expires after ``timeout_s``.

        Raises:
            PartitionUnavailable: The node can't be reached, or doesn't lead all of the partitions.
        """
        self._ends_at = self._loop.time() + timeout_s
        request = OpenReadView(
            self._ticket, tuple(tables), tuple(sessions), max(round(timeout_s * 1000), 1)
        )
        await self._send(request, min(timeout_s, QUERY_OPEN_MS / 1000))

    def scan(self, request: ScanRequest) -> "RunningRemoteScan":
        self._scan_count += 1
        order = request.need.order
        message = OpenScan(
            self._ticket,
            self._scan_count,
            request.table,
            request.columns,
            tuple(sorted(request.filter_columns)),
            pack_scans(request.need),
            (order.limit, order.is_descending) if order is not None else None,
            request.condition,
            hides_payloads=not request.has_payloads,
        )
        return RunningRemoteScan(self, message)

    def request_chunk(self, request: Request[ScanChunk]) -> "concurrent.futures.Future[ScanChunk]":
        """Asks the remote node for a chunk of a scan's result, and returns a future for it.

        This method is thread-safe.
        """
        return asyncio.run_coroutine_threadsafe(self._send_in_time(request), self._loop)

    def close_scan(self, request: OpenScan) -> None:
        """Stops a scan on the remote node. This method is thread-safe."""
        message = CloseScan(self._ticket, request.scan)
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._transport.send, self._node, message)

    def wait_for(self, pending: "concurrent.futures.Future[ScanChunk]") -> ScanChunk:
        """Blocks the calling thread until a chunk arrives.

        Raises:
            QueryTooLarge: The statement was cancelled.
            PerdureError: The scan failed.
        """
        while True:
            try:
                return pending.result(QUERY_CANCEL_CHECK_MS / 1000)
            except concurrent.futures.CancelledError as error:
                raise QueryTooLarge("the statement was cancelled") from error
            except TimeoutError:
                if pending.done():
                    raise
                if self._cancelled.is_set():
                    raise QueryTooLarge("the statement was cancelled") from None

    def cancel(self) -> None:
        self._cancelled.set()
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._cancel_requests)

    def close(self) -> None:
        self._cancelled.set()
        self._cancel_requests()
        self._transport.send(self._node, CloseReadView(self._ticket))

    def _cancel_requests(self) -> None:
        for task in tuple(self._requests):
            task.cancel()

    async def _send_in_time(self, request: Request[ScanChunk]) -> ScanChunk:
        if self._cancelled.is_set():
            raise QueryTooLarge("the statement was cancelled")
        task = asyncio.current_task()
        assert task is not None
        self._requests.add(task)
        try:
            remaining = max(self._ends_at - self._loop.time(), 0.001)
            chunk: ScanChunk = await self._send(request, remaining)
            return chunk
        finally:
            self._requests.discard(task)

    async def _send(self, request: Request[Any], timeout_s: float) -> Any:
        try:
            return await self._transport.request(self._node, request, timeout_s)
        except (Unreachable, OutcomeUnknown) as error:
            listed = ", ".join(map(str, sorted(self.partitions)))
            raise PartitionUnavailable(
                f"node {name_of(self._node)}, the leader of partitions {listed}, can't be reached "
                f"({error}): try again shortly"
            ) from error


class RunningRemoteScan:
    """Fetches the results of a scan from another node. Creating an instance starts the scan."""

    def __init__(self, view: RemoteReadView, request: OpenScan) -> None:
        self._view = view
        self._request = request
        self._pending = view.request_chunk(request)
        self._is_over = False

    def chunks(self) -> Iterator[bytes]:
        next_chunk = NextChunk(self._request.ticket, self._request.scan)
        parts: list[bytes] = []
        while not self._is_over:
            chunk = self._view.wait_for(self._pending)
            self._is_over = chunk.is_last
            if not chunk.is_last:
                self._pending = self._view.request_chunk(next_chunk)
            parts.append(chunk.batches)
            if not chunk.is_cut:
                yield b"".join(parts)
                parts.clear()

    def close(self) -> None:
        if not self._is_over:
            self._is_over = True
            self._pending.cancel()
            self._view.close_scan(self._request)


async def open_all(
    leaders: LeaderDirectory,
    tickets: Iterator[int],
    needed: tuple[list[int], list[int]],
    timeout_s: float,
) -> list[RemoteReadView]:
    """Opens a read view on every node that leads one of the required partitions.

    ``needed`` is a pair of lists: the partitions to read tables from, and the partitions to read
    sessions from. If any view fails to open, all the views are closed.

    Raises:
        PartitionUnavailable: A partition has no leader, or a leader is unreachable.
    """
    tables, sessions = needed
    nodes: dict[NodeId, set[int]] = {}
    for partition in {*tables, *sessions}:
        nodes.setdefault(leaders.leader_of(partition), set()).add(partition)
    views: list[RemoteReadView] = []
    opening: list[asyncio.Task[None]] = []
    for node, partitions in nodes.items():
        view = RemoteReadView(leaders.transport, node, next(tickets), frozenset(partitions))
        node_tables = [each for each in tables if each in partitions]
        node_sessions = [each for each in sessions if each in partitions]
        views.append(view)
        opening.append(asyncio.create_task(view.open(node_tables, node_sessions, timeout_s)))
    try:
        await asyncio.gather(*opening)
    except BaseException:  # bulkhead: after any error, all views must be closed
        await cancel_and_wait(*opening)
        for view in views:
            view.close()  # Messages are ordered, so this can't overtake the open request.
        raise
    return views
