"""An asyncio HTTP server that serves HTTP/1.0, HTTP/1.1 and HTTP/2 on one port.

The version is detected from a connection's first bytes, and requests are passed to the application
once their bodies are complete. Shutdown is graceful: the listener closes first, and then each
connection closes as its requests finish. Connections that remain after a timeout are dropped.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime
from math import inf

import msgspec

from perdure.core.clock import Clock
from perdure.core.limits import LAST_REQUEST_MS
from perdure.core.structured_logging import logger
from perdure.core.task_set import TaskSet
from perdure.web.codec_interface import ServerCodec
from perdure.web.exchange import Application, Exchange
from perdure.web.prebound_socket import BACKLOG, HeldPort
from perdure.web.server_connection import ServerConnection
from perdure.web.server_state import ServerLimits
from perdure.web.tls import ServerTls, TlsProtocol

__all__ = ["Application", "Exchange", "HttpServer", "ServerLimits", "ServerStatistics"]

log = logger("http")

# Limits how long a burst of new connections can hold up one iteration of the event loop.
_ACCEPTS_MAX = 64

_DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")

CodecFactory = Callable[[str], ServerCodec]
"""Makes a codec for ``HTTP/1.1`` or ``HTTP/2.0``."""


class ServerStatistics(msgspec.Struct, frozen=True):
    """A server's connection and request statistics."""

    connections: int
    # Requests whose response isn't complete yet.
    exchanges: int
    # The size of all partially received request bodies.
    receiving_bytes: int
    # The size of all buffered responses that clients haven't read.
    unsent_bytes: int
    # The total numbers of connections accepted and closed.
    accepted: int
    lost: int
    # The total number of aborted responses.
    aborted: int
    # Responses that are currently being streamed.
    streaming: int


class HttpServer:
    """Serves an application on one port.

    ``on_head`` is called for each request before its body arrives. It may respond immediately, or
    stream the body with ``Exchange.stream_body``.
    """

    def __init__(
        self,
        application: Application,
        make_codec: CodecFactory,
        clock: Clock,
        limits: ServerLimits | None = None,
        on_head: Callable[[Exchange], None] | None = None,
    ) -> None:
        self.application = application
        self.on_head = on_head
        self._clock = clock
        self.make_codec = make_codec
        self.limits = limits or ServerLimits()
        self.connections: set[ServerConnection] = set()
        self.receiving_bytes = 0
        self.unsent_bytes = 0
        self.aborted_count = 0
        self.is_retiring = False
        self._accepted = self._lost = 0
        self._listener: asyncio.Server | None = None
        self._make_protocol: Callable[[], asyncio.BaseProtocol] = self._accept
        self._adopting = TaskSet()
        self._check_timer: asyncio.TimerHandle | None = None
        self._date = (b"date", b"")
        self._date_at = -1
        self._is_empty = asyncio.Event()
        self.on_lost: Callable[[], None] | None = None  # called when a connection is lost

    async def listen(
        self, host: str, port: int, *, is_shared: bool = False, tls: ServerTls | None = None
    ) -> int:
        """Starts accepting connections, and returns the bound port.

        If ``is_shared`` is true, other processes can listen on the same port, and the kernel
        distributes connections among them.

        Raises:
            OSError: The address is in use, or doesn't belong to this machine.
        """
        loop = asyncio.get_running_loop()
        if tls is not None:
            self._make_protocol = lambda: TlsProtocol(tls, self._accept())
        self._listener = await loop.create_server(
            self._on_connection,
            host,
            port,
            backlog=BACKLOG,
            reuse_port=is_shared or None,
        )
        self._begin_checks()
        return int(self._listener.sockets[0].getsockname()[1])

    async def take(self, held: HeldPort, tls: ServerTls | None) -> int:
        """Starts serving on a port that is already bound, and returns its number."""
        if tls is not None:
            self._make_protocol = lambda: TlsProtocol(tls, self._accept())
        self._listener = await held.serve(self._on_connection)
        self._begin_checks()
        return held.port

    async def listen_unix(self, bound: socket.socket) -> None:
        """Starts accepting connections on a bound Unix socket."""
        loop = asyncio.get_running_loop()
        self._listener = await loop.create_unix_server(
            self._on_connection, sock=bound, backlog=BACKLOG
        )
        self._begin_checks()

    async def adopt(self, connected: socket.socket) -> None:
        """Serves a connection that has already been accepted, for example by another process."""
        self._begin_checks()
        loop = asyncio.get_running_loop()
        try:
            await loop.connect_accepted_socket(self._make_protocol, connected)
        except OSError:  # its client has disconnected in the meantime
            connected.close()
            if self.on_lost is not None:
                self.on_lost()

    def serve(self, transport: asyncio.Transport, data: bytes) -> ServerConnection:
        """Serves HTTP requests on a connection that this process opened, rather than accepted.

        ``data`` contains any bytes that have already been received on it.
        """
        self._begin_checks()
        connection = self._accept()
        transport.set_protocol(connection)
        connection.connection_made(transport)
        if data:
            connection.data_received(data)
        return connection

    def date(self) -> tuple[bytes, bytes]:
        """Returns the Date header, which is formatted at most once per second."""
        now = self._clock.now_ms() // 1000
        if now != self._date_at:
            self._date_at = now
            self._date = (b"date", _format_date(now).encode())
        return self._date

    def statistics(self) -> ServerStatistics:
        exchanges = sum(len(connection.exchanges) for connection in self.connections)
        return ServerStatistics(
            len(self.connections),
            exchanges,
            self.receiving_bytes,
            self.unsent_bytes,
            self._accepted,
            self._lost,
            self.aborted_count,
            sum(len(connection.streaming) for connection in self.connections),
        )

    def remove(self, connection: ServerConnection) -> None:
        """Unregisters a closed connection."""
        self._lost += 1
        self.connections.discard(connection)
        if not self.connections:
            self._is_empty.set()
        if self.on_lost is not None:
            self.on_lost()

    def shed_slow_readers(self, size: int) -> None:
        """Makes room for ``size`` more bytes of output within the server's memory limit.

        If necessary, this disconnects clients, starting with the one that has the most unsent data.
        """
        if self.unsent_bytes + size <= self.limits.buffered_bytes_max:
            return
        behind = sorted(self.connections, key=ServerConnection.measure, reverse=True)
        for connection in behind:
            if self.unsent_bytes + size <= self.limits.buffered_bytes_max:
                return
            log.warning("http.reader.too_slow", unsent_bytes=connection.measure())
            connection.abort()

    def shed_request_bodies(self) -> None:
        """Rejects the largest incoming bodies with 503 until the total is within the memory limit.

        Otherwise, one large, stalled upload could block other clients.
        """
        coming = [one for connection in self.connections for one in connection.incoming.all()]
        for incoming in sorted(coming, key=lambda one: one.size, reverse=True):
            if self.receiving_bytes <= self.limits.buffered_bytes_max:
                return
            incoming.exchange.reject(503, "the server is receiving too much data: try again later")

    def stop_accepting(self) -> None:
        """Starts closing the listening socket, but keeps serving existing connections.

        Connections in the kernel's backlog are accepted and served too. They would otherwise be
        reset, and their clients couldn't tell whether a request had been processed.
        """
        if self._listener is None:
            return
        listener, self._listener = self._listener, None
        _pause(listener)
        self._adopting.start(self._close_listener(listener))

    async def retire(self, idle_seconds: float) -> None:
        """Stops listening and winds down connections, so clients can move to another server.

        Requests in progress are allowed to finish. Recently used HTTP/1.1 connections stay open for
        up to ``idle_seconds``, in case a request is in flight. Clients don't retry the first
        request on a connection, so if any connection is still unused, ``idle_seconds`` is raised to
        at least ``LAST_REQUEST_MS``.
        """
        self.stop_accepting()
        self.is_retiring = True
        await asyncio.gather(*self._adopting)
        if not all(each.request_count for each in self.connections):
            idle_seconds = max(idle_seconds, LAST_REQUEST_MS / 1000)
        used_since = asyncio.get_running_loop().time() - idle_seconds
        self._is_empty.clear()
        # A request whose body is still arriving hasn't reached the application yet.
        used = [each for each in list(self.connections) if each.drain(used_since) or each.incoming]
        if used:
            with suppress(TimeoutError):
                async with asyncio.timeout(idle_seconds):
                    await self._is_empty.wait()
        self.drain()

    def drain(self) -> None:
        """Stops accepting requests. Each connection closes once its open requests finish."""
        self.stop_accepting()
        for connection in list(self.connections):
            connection.drain()

    async def aclose(self, drain_seconds: float) -> None:
        """Closes the server, giving open requests up to ``drain_seconds`` to finish."""
        self.stop_accepting()
        await asyncio.gather(*self._adopting)
        self.drain()
        self._is_empty.clear()
        try:
            async with asyncio.timeout(drain_seconds):
                if self.connections:
                    await self._is_empty.wait()
        except TimeoutError:
            log.info("http.connections.dropped", count=len(self.connections))
        if self._check_timer is not None:
            self._check_timer.cancel()
            self._check_timer = None
        for connection in list(self.connections):
            connection.abort()

    async def _close_listener(self, listener: asyncio.Server) -> None:
        """Closes the listener, and serves the connections in its backlog.

        This must run one loop iteration after ``_pause``, so that asyncio can create transports for
        the connections already accepted. Closing the listener sooner would drop those connections.
        """
        with closing(listener):
            waiting = _accept_waiting(listener)
        await asyncio.gather(*map(self.adopt, waiting))

    def _on_connection(self) -> asyncio.BaseProtocol:
        """Returns the protocol for a new connection, and accepts those that are queued behind it.

        Unlike asyncio, uvloop accepts only one connection per iteration. A busy loop has so few
        iterations that new clients and health checks would wait for seconds.
        """
        listener = self._listener
        if listener is not None and not isinstance(listener.get_loop(), asyncio.BaseEventLoop):
            for connected in _accept_waiting(listener, _ACCEPTS_MAX):
                self._adopting.start(self.adopt(connected))
        return self._make_protocol()

    def _accept(self) -> ServerConnection:
        self._accepted += 1
        return ServerConnection(self)

    def _begin_checks(self) -> None:
        if self._check_timer is None:
            self._check_connections()

    def _check_connections(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        for connection in list(self.connections):
            connection.check(now)
        self._check_timer = loop.call_later(self.limits.check_ms / 1000, self._check_connections)


def _format_date(seconds: int) -> str:
    """Formats a timestamp as an HTTP date, independently of the locale."""
    at = datetime.fromtimestamp(seconds, UTC)
    day, month = _DAYS[at.weekday()], _MONTHS[at.month - 1]
    return f"{day}, {at.day:02} {month} {at.year} {at:%H:%M:%S} GMT"


def _pause(listener: asyncio.Server) -> None:
    """Stops the event loop from accepting connections, without closing the listener.

    This does nothing on uvloop, which accepts a connection and creates its transport in one step,
    and so doesn't need the pause.
    """
    loop = listener.get_loop()
    if isinstance(loop, asyncio.SelectorEventLoop):
        for sock in listener.sockets:
            loop.remove_reader(sock)


def _accept_waiting(listener: asyncio.Server, limit: float = inf) -> list[socket.socket]:
    """Accepts and returns the connections in the listener's backlog, without blocking."""
    accepted = list[socket.socket]()
    for sock in listener.sockets:
        # An OSError means that the backlog is empty, or that too many files are open.
        with suppress(OSError), socket.socket(fileno=os.dup(sock.fileno())) as listening:
            listening.setblocking(False)
            while len(accepted) < limit:
                with suppress(ConnectionAbortedError):  # reset while it was waiting
                    accepted.append(listening.accept()[0])
    return accepted
