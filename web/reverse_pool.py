"""A pool of reverse connections, which workers open to this node.

The node acts as the HTTP client on these connections, so higher layers can treat workers like any
other service.
"""

import asyncio
from collections import deque
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from perdure.core.limits import RELAY_ARRIVAL_MS_MAX, STREAMS_PER_CONNECTION_MAX
from perdure.web.client_connection import ClientConnection
from perdure.web.origin_pool import NegotiatingProtocol, Pool, PoolContext
from perdure.web.request_stream import Origin, RequestStream, StreamFailure

# The ping interval for reverse connections. Proxies often close idle connections after a minute.
CONNECTED_PING_MS = 20_000
# Once a worker has opened a new connection, its older ones have this long to answer overdue pings.
OVERDUE_PING_MS = 5_000
# A call goes to the least busy of this many workers, so its cost doesn't grow with their number.
WORKERS_COMPARED_MAX = 16


class Arrival(msgspec.Struct, frozen=True):
    """Describes the worker that has opened a connection."""

    process: str
    # Another node relays the connection, and uses up part of the delivery deadline.
    is_relayed: bool = False
    # The worker is a fallback, and receives requests only if no other worker has capacity.
    is_reserve: bool = False
    # The worker receives only requests that are addressed to it specifically.
    is_draining: bool = False
    # The worker is in another zone, so local workers are preferred.
    is_distant: bool = False


class WorkerPresence(msgspec.Struct, frozen=True):
    """Summarizes the workers that are available for an origin."""

    # The number of regular workers or, if there are none, of fallback workers.
    count: int
    # True if only fallback workers are connected.
    is_reserve: bool = False
    # True if the last worker has just disconnected without a graceful shutdown.
    is_lost: bool = False


class ArrivingPool(Pool):
    """Balances requests across the connections that an origin's workers have opened.

    ``on_workers_changed`` is called whenever the origin's ``WorkerPresence`` changes.
    """

    def __init__(
        self,
        origin: Origin,
        context: PoolContext,
        on_workers_changed: Callable[[Origin, WorkerPresence], None],
    ) -> None:
        limits = replace(context.limits, is_kept=True, keep_alive_interval_ms=CONNECTED_PING_MS)
        super().__init__(origin, replace(context, limits=limits))
        hurried = replace(limits, delivery_ms_max=RELAY_ARRIVAL_MS_MAX)
        self._relayed_context = replace(context, limits=hurried)
        self._on_workers_changed = on_workers_changed
        self._now = WorkerPresence(0)
        self._arrived: list[ClientConnection] = []  # oldest first
        self._rotation = deque[list[ClientConnection]]()  # the connections of each process
        self._preferred = (False, False)  # the lowest (is_reserve, is_distant) among them

    def take(self, arrival: Arrival, transport: asyncio.Transport) -> ClientConnection:
        """Adds a connection that a worker has opened."""
        for task in self._connecting:
            task.cancel()
        self._connecting.clear()
        self._drop_silent(arrival.process)
        context = self._relayed_context if arrival.is_relayed else self._context
        protocol = NegotiatingProtocol(self, context, self.origin.http_version, is_secure=False)
        protocol.connection_made(transport)
        connection = protocol.connection
        connection.process, connection.is_reserve = arrival.process, arrival.is_reserve
        connection.is_draining, connection.is_distant = arrival.is_draining, arrival.is_distant
        self._arrived.append(connection)
        self._group_by_worker()
        # Announcing the worker starts attempts, so let the caller register it first.
        asyncio.get_running_loop().call_soon(self._count_workers)
        self.on_capacity(connection)
        return connection

    def submit_to(self, worker_id: str, stream: RequestStream) -> None:
        """Opens a stream to the given worker. The stream fails if that worker has no capacity."""
        for connection in self._ready:
            if connection.process == worker_id and connection.has_capacity():
                connection.open(stream, self._authority)
                return
        failure = StreamFailure("refused", "no connection to the worker is available")
        asyncio.get_running_loop().call_soon(stream.fail, failure)

    def on_capacity(self, connection: ClientConnection) -> None:
        super().on_capacity(connection)
        if not connection.codec.is_reusable():  # The worker has sent GOAWAY.
            self._count_workers()

    def on_closed(self, connection: ClientConnection) -> None:
        is_lost = connection.codec.is_reusable()
        super().on_closed(connection)
        self._group_by_worker()
        self._count_workers(is_lost=is_lost)

    def _drop_silent(self, worker_id: str) -> None:
        """Gives a worker's unresponsive connections ``OVERDUE_PING_MS`` to respond or be dropped.

        This is called when the worker opens a new connection, which proves that its event loop is
        running. Connections that still don't answer pings must be broken, even if a proxy is
        keeping them open.
        """
        delay, loop = OVERDUE_PING_MS / 1000, asyncio.get_running_loop()
        for connection in self._connections:
            if connection.process == worker_id and not connection.is_responsive:
                loop.call_later(delay, connection.drop_if_silent, connection.received_bytes)

    def _count_workers(self, *, is_lost: bool = False) -> None:
        reusable = (each for each in self._connections if each.codec.is_reusable())
        usable = [each for each in reusable if not each.is_draining]
        own = {each.process for each in usable if not each.is_reserve}
        present = own or {each.process for each in usable}
        connected = WorkerPresence(len(present), bool(present) and not own)
        if connected != self._now:
            self._now = connected
            self._on_workers_changed(
                self.origin, replace(connected, is_lost=is_lost and not present)
            )

    def _group_by_worker(self) -> None:
        self._arrived = [each for each in self._arrived if each in self._connections]
        groups: dict[str, list[ClientConnection]] = {}
        for connection in self._arrived:
            groups.setdefault(connection.process, []).append(connection)
        self._rotation = deque(groups.values())
        ranks = (
            (each.is_reserve, each.is_distant) for each in self._arrived if not each.is_draining
        )
        self._preferred = min(ranks, default=(False, False))

    def _choose_connection(self) -> ClientConnection | None:
        """Picks a worker, and returns its oldest connection with spare capacity, or None.

        Regular workers are preferred to fallback workers, then those in this zone, and then the
        least busy. If there are many workers, each call compares only the next few in the rotation.

        Filling one connection at a time is cheaper: spreading a worker's streams over all of its
        connections would use about 12% more CPU time.
        """
        best, lowest = None, ((True, True), 0)
        compared = passed = 0
        for connections in self._rotation:
            free, streams = None, 0
            for connection in connections:
                if connection in self._ready:
                    streams += (count := connection.stream_count)
                    # Thousands of long steps fill dozens of connections, so skip those cheaply.
                    if free is not None or count >= STREAMS_PER_CONNECTION_MAX:
                        continue
                    if not connection.is_draining and connection.can_open():
                        free = connection
            if free is not None:
                rank = free.is_reserve, free.is_distant
                if best is None or (rank, streams) < lowest:
                    best, lowest = free, (rank, streams)
                if rank == self._preferred:
                    compared += 1
                    if not streams or compared == WORKERS_COMPARED_MAX:
                        break
            passed += 1
        if passed and len(self._rotation) > WORKERS_COMPARED_MAX:
            self._rotation.rotate(-passed)
        return best

    async def _open_connection(self) -> ClientConnection:
        """Waits instead of connecting, because only workers can open this pool's connections.

        This never returns. It is cancelled when a worker connects or the connect timeout expires.
        """
        arrived: asyncio.Future[ClientConnection] = asyncio.get_running_loop().create_future()
        return await arrived

    def _on_connect_failed(self, reason: str) -> None:
        """Fails queued requests as refused, so that they are retried once a worker connects."""
        self._fail_waiting(StreamFailure("refused", "no worker for the service is connected"))
