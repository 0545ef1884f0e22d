"""The connection pool for a single origin."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Self, cast

import msgspec
from msgspec.structs import astuple

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import InvalidConfiguration
from perdure.core.limits import STREAMS_BEFORE_SETTINGS_MAX
from perdure.web.client_connection import ClientConnection
from perdure.web.client_limits import ClientLimits, draw_lifetime_s
from perdure.web.client_tls import ClientTls
from perdure.web.codec_interface import ClientCodec
from perdure.web.name_resolution import Resolve
from perdure.web.notifications import notify_all
from perdure.web.request_stream import Origin, RequestStream, StreamFailure

CodecFactory = Callable[[str, bool], ClientCodec]
"""Creates a codec, given the HTTP version and whether the connection uses TLS."""

_PAUSE_CHECKS = 4  # The number of checks per ``pause_ms_max``.
# Busy HTTP/2 connections don't expire while this many retired ones are still open. Otherwise, one
# long request per connection would eventually use up the pool.
RETIRED_CONNECTIONS_MAX = 16


class ClientStatistics(msgspec.Struct, frozen=True):
    """A client's connection and traffic statistics."""

    # The current numbers of connections, open streams, and streams waiting for a connection.
    connections: int = 0
    streams: int = 0
    waiting: int = 0
    # The total numbers of connections established, connections lost, and failed attempts.
    connected: int = 0
    lost: int = 0
    failed: int = 0
    # The total number of streams opened.
    opened: int = 0
    # Total traffic, including HTTP framing.
    sent_bytes: int = 0
    received_bytes: int = 0

    def __add__(self, other: "ClientStatistics") -> "ClientStatistics":
        ours, theirs = astuple(self), astuple(other)
        return ClientStatistics(*(mine + its for mine, its in zip(ours, theirs, strict=True)))


class PoolContext(msgspec.Struct, frozen=True):
    """The settings and dependencies shared by all of a client's pools."""

    make_codec: CodecFactory
    entropy: Entropy
    connect_timeout_ms: int
    limits: ClientLimits
    tls: ClientTls
    clock: Clock
    resolve: Resolve


class Pool:
    """Manages the connections to one origin, and queues streams until a connection has room."""

    def __init__(self, origin: Origin, context: PoolContext) -> None:
        self.origin = origin
        self.is_closed = False
        self._context = context
        self._authority = origin.authority
        self._version = origin.http_version
        self._connections: set[ClientConnection] = set()
        # An ordered set of connections that may have capacity. Each is rechecked before use.
        self._ready: dict[ClientConnection, None] = {}
        self._waiting: deque[tuple[RequestStream, float]] = deque()  # (stream, time queued)
        self._connecting: set[asyncio.Task[ClientConnection | str]] = set()
        self._connected = self._failed = 0
        self._closed_statistics = ClientStatistics()  # Totals for closed connections.
        self._streams_max = STREAMS_BEFORE_SETTINGS_MAX  # The server's last advertised limit.
        self._running_at = 0.0  # when this process was last seen running
        self._pause_timer: asyncio.TimerHandle | None = None
        self._retry_timer: asyncio.TimerHandle | None = None
        self._expiry_timers: dict[ClientConnection, asyncio.TimerHandle] = {}

    def submit(self, stream: RequestStream) -> None:
        """Opens the stream on an available connection, or queues it until one has capacity."""
        connection = self._choose_connection() if not self._waiting else None
        if connection is not None:
            connection.open(stream, self._authority)
        else:
            self._waiting.append((stream, self._context.clock.monotonic()))
            self._watch_for_pause()
            self._add_connections()

    def on_capacity(self, connection: ClientConnection) -> None:
        """Opens queued streams. This is called whenever a connection may have room for more.

        A connection that no longer accepts new streams is closed once it has no open streams left.
        """
        if connection.is_closed:
            return
        self._streams_max = connection.codec.streams_max
        if connection.is_retired():
            self._ready.pop(connection, None)
            if connection.stream_count == 0:
                connection.close()
        else:
            self._ready[connection] = None
        if self._waiting:
            self._open_waiting()

    def on_closed(self, connection: ClientConnection) -> None:
        """Removes a closed connection, and finds or opens another for any queued streams.

        If the connection was never used, this is handled as a failure to connect instead.
        """
        if connection in self._connections:
            self._connections.discard(connection)
            self._closed_statistics += _statistics_of(connection, lost=1)
        self._ready.pop(connection, None)
        if (timer := self._expiry_timers.pop(connection, None)) is not None:
            timer.cancel()
        if connection.is_unused and not connection.is_dismissed:
            # Reconnecting immediately would overload a peer that closes every new connection.
            self._on_connect_failed(connection.close_reason)
        else:
            self._open_waiting()

    def statistics(self) -> ClientStatistics:
        now = ClientStatistics(
            connections=len(self._connections),
            streams=sum(connection.stream_count for connection in self._connections),
            waiting=sum(not stream.is_closed for stream, _ in self._waiting),
            connected=self._connected,
            failed=self._failed,
        )
        return (
            sum((_statistics_of(connection) for connection in self._connections), now)
            + self._closed_statistics
        )

    def unsent_bytes(self) -> int:
        waiting = sum(stream.buffered_bytes for stream, _ in self._waiting)
        return waiting + sum(connection.unsent_bytes() for connection in self._connections)

    def close(self) -> None:
        self.is_closed = True
        for timer in (self._pause_timer, self._retry_timer):
            if timer is not None:
                timer.cancel()
        for task in self._connecting:
            task.cancel()
        self._fail_waiting(StreamFailure("connect", "the client is closed"))
        for connection in list(self._connections):
            connection.close()

    def add(self, connection: ClientConnection) -> None:
        """Adds a new connection to the pool.

        Until the server's SETTINGS frame arrives, the connection uses the stream limit that the
        server set on earlier connections.
        """
        connection.codec.streams_max = min(connection.codec.streams_max, self._streams_max)
        connection.on_unacknowledged = self._retire_connections
        self._connections.add(connection)
        self._connected += 1
        self._version = connection.codec.http_version
        self._schedule_expiry(connection)

    def _schedule_expiry(self, connection: ClientConnection) -> None:
        if (lifetime_ms := self._context.limits.lifetime_ms) is not None:
            self._expiry_timers[connection] = asyncio.get_running_loop().call_later(
                draw_lifetime_s(lifetime_ms, self._context.entropy), self._expire, connection
            )

    def _expire(self, connection: ClientConnection) -> None:
        if (
            connection.stream_count
            and connection.codec.http_version != "HTTP/1.1"
            and sum(each.is_retired() for each in self._connections) >= RETIRED_CONNECTIONS_MAX
        ):
            self._schedule_expiry(connection)
        else:
            _dismiss(connection)

    def _retire_connections(self) -> None:
        """Sends further requests over new connections, and lets those in progress finish.

        If one connection leads to a machine that has vanished, the others may too, and a request
        would use up its attempts on them.
        """
        for connection in list(self._connections):
            _dismiss(connection)

    def _watch_for_pause(self) -> None:
        """Starts a timer that detects process stalls and suspensions while streams are queued."""
        limit_ms = self._context.limits.pause_ms_max
        if limit_ms is not None and self._pause_timer is None:
            self._running_at = self._context.clock.monotonic()
            loop = asyncio.get_running_loop()
            self._pause_timer = loop.call_later(
                limit_ms / 1000 / _PAUSE_CHECKS, self._on_pause_timer
            )

    def _on_pause_timer(self) -> None:
        self._fail_if_paused()
        self._pause_timer = None
        if self._waiting:
            self._watch_for_pause()

    def _fail_if_paused(self) -> None:
        """Fails the queued streams if this process was paused for too long.

        Another node may have taken over in the meantime, so their requests must not be sent.
        """
        limit_ms = self._context.limits.pause_ms_max
        if limit_ms is None or self._pause_timer is None:
            return
        now = self._context.clock.monotonic()
        paused_ms = (now - self._running_at) * 1000
        if paused_ms > limit_ms:
            self._running_at = now
            reason = "this process was paused while the request waited for a connection"
            self._fail_waiting(StreamFailure("refused", reason))

    def _open_waiting(self) -> None:
        self._fail_if_paused()
        while self._waiting:
            stream, queued_at = self._waiting[0]
            if stream.is_closed:
                self._waiting.popleft()
                continue
            connection = self._choose_connection()
            if connection is None:
                self._add_connections()
                return
            self._waiting.popleft()
            if self._is_late(queued_at):
                reason = "the request expired while waiting for a connection"
                stream.fail(StreamFailure("refused", reason))
            else:
                connection.open(stream, self._authority)

    def _is_late(self, queued_at: float) -> bool:
        limit_ms = self._context.limits.delivery_ms_max
        return (
            limit_ms is not None and (self._context.clock.monotonic() - queued_at) * 1000 > limit_ms
        )

    def _choose_connection(self) -> ClientConnection | None:
        while self._ready:
            connection = next(iter(self._ready))
            if connection.can_open():
                return connection
            del self._ready[connection]
        return None

    def _add_connections(self) -> None:
        # HTTP/1.1 needs a connection per request. HTTP/2 multiplexes, so open one at a time.
        needed = len(self._waiting) if self._version == "HTTP/1.1" else 1
        open_count = len(self._connections) + len(self._connecting)
        capacity = self._context.limits.connections_per_origin_max - open_count
        for _ in range(min(needed - len(self._connecting), capacity)):
            task = asyncio.create_task(self._connect())
            self._connecting.add(task)
            task.add_done_callback(self._on_connect_done)

    def _on_connect_done(self, task: "asyncio.Task[ClientConnection | str]") -> None:
        self._connecting.discard(task)
        if task.cancelled():
            return
        connection = task.result()
        if isinstance(connection, str):
            # The task must be discarded first, so that new streams trigger another attempt.
            self._on_connect_failed(connection)
        elif connection.is_closed:
            self._open_waiting()  # Streams may have been queued since the peer closed it.
        else:
            self.on_capacity(connection)  # This opens another connection if the new one fills up.

    async def _connect(self) -> ClientConnection | str:
        """Opens a connection. On failure or timeout, returns an error message instead."""
        timeout_ms = self._context.connect_timeout_ms
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await self._open_connection()
        except TimeoutError:
            return f"connecting took longer than {timeout_ms} ms"
        except (OSError, ValueError, OverflowError) as error:  # an invalid name or port
            return str(error) or type(error).__name__
        except InvalidConfiguration as error:  # unusable TLS files
            return error.message

    async def _open_connection(self) -> ClientConnection:
        origin, context = self.origin, self._context
        is_secure = origin.scheme == "https"
        tls = context.tls.get(origin.http_version) if is_secure else None
        addresses = await context.resolve(origin.host, origin.port)
        from perdure.web.happy_eyeballs import connect  # deferred to speed up startup

        sock = await connect([(address, origin.port) for address in addresses])
        protocol = NegotiatingProtocol(self, context, origin.http_version, is_secure)
        # Shield this call: if it were cancelled, uvloop would neither report the lost connection
        # nor close the socket.
        opening = asyncio.get_running_loop().create_connection(
            protocol.adopt,
            sock=sock,
            ssl=tls,
            server_hostname=origin.host if is_secure else None,
            ssl_handshake_timeout=context.connect_timeout_ms / 1000 if is_secure else None,
        )
        task = asyncio.ensure_future(opening)
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            protocol.is_abandoned = True
            # A loop that shuts down cancels shielded tasks too, possibly before they have started.
            task.add_done_callback(lambda _: None if protocol.is_adopted else sock.close())
            raise
        return protocol.connection

    def _on_connect_failed(self, reason: str) -> None:
        self._failed += 1
        if any(not connection.is_retired() for connection in self._connections):
            # The existing connections may stay full for hours, so keep trying to open another.
            if self._retry_timer is None:
                pause = self._context.limits.connect_retry_ms / 1000
                self._retry_timer = asyncio.get_running_loop().call_later(pause, self._retry)
            return
        origin = f"{self.origin.scheme}://{self._authority.decode()}"
        self._fail_waiting(StreamFailure("connect", f"can't connect to {origin}: {reason}"))

    def _retry(self) -> None:
        self._retry_timer = None
        self._open_waiting()

    def _fail_waiting(self, failure: StreamFailure) -> None:
        failed, self._waiting = self._waiting, deque()
        notify_all(failed, lambda waiting: waiting[0].fail(failure))


def _dismiss(connection: ClientConnection) -> None:
    """Retires a connection. If it is in use, ``on_capacity`` closes it after its last stream."""
    connection.is_dismissed = True
    if not connection.is_closed and connection.stream_count == 0:
        connection.close()


def _statistics_of(connection: ClientConnection, lost: int = 0) -> ClientStatistics:
    return ClientStatistics(
        lost=lost,
        opened=connection.opened_count,
        sent_bytes=connection.sent_bytes,
        received_bytes=connection.received_bytes,
    )


class NegotiatingProtocol(asyncio.Protocol):
    """Determines the HTTP version through ALPN, and hands over to a ``ClientConnection``."""

    def __init__(
        self, pool: Pool, context: PoolContext, version: str | None, is_secure: bool
    ) -> None:
        self._pool = pool
        self._context = context
        self._version = version
        self._is_secure = is_secure
        self.is_abandoned = False
        self.is_adopted = False
        self.connection: ClientConnection

    def adopt(self) -> Self:
        """The protocol factory. Once the loop has called it, the loop closes the socket."""
        self.is_adopted = True
        return self

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop doesn't subclass Transport
        if self.is_abandoned or self._pool.is_closed:
            transport.abort()
            return
        version = self._version
        if version is None:
            tls = transport.get_extra_info("ssl_object")
            negotiated = tls.selected_alpn_protocol() if tls is not None else None
            version = "HTTP/2.0" if negotiated == "h2" else "HTTP/1.1"
        pool, context = self._pool, self._context
        codec = context.make_codec(version, self._is_secure)
        self.connection = ClientConnection(
            codec, context.entropy, context.limits, context.clock, pool.on_capacity, pool.on_closed
        )
        pool.add(self.connection)
        transport.set_protocol(self.connection)
        self.connection.connection_made(transport)
