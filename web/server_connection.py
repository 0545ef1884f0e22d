"""The server side of an HTTP connection.

A connection detects the HTTP version, collects request bodies, writes responses and enforces
timeouts. Its memory use is bounded: incoming bodies and unread responses count towards server-wide
limits, reading pauses if too many requests are pipelined, and stalled clients are disconnected.
"""

import asyncio
from math import inf
from typing import Any, Protocol, cast

from perdure.core import limits
from perdure.core.limits import KIB
from perdure.core.structured_logging import logger
from perdure.web.codec_interface import (
    Body,
    Broken,
    End,
    Event,
    HandOver,
    Headers,
    RequestHead,
    Reset,
    ServerCodec,
)
from perdure.web.codec_selection import detect_version
from perdure.web.error_responses import http1_rejection
from perdure.web.exchange import Exchange
from perdure.web.notifications import notify_all
from perdure.web.request_bodies import IncomingBodies
from perdure.web.server_state import ServerState
from perdure.web.socket_options import acknowledge, configure, dont_delay, reset_on_close

log = logger("http")

# A connection is closed after this many 401 responses.
REJECTED_PER_CONNECTION_MAX = 10
# Reading pauses once an HTTP/1.1 client has pipelined more than this many bytes.
PIPELINED_BYTES_MAX = 64 * KIB


_UNAUTHORIZED = 401
_BODILESS = frozenset((204, 304))
# The range of valid final status codes.
_STATUS_MIN, _STATUS_MAX = 200, 999


class Server(ServerState, Protocol):
    """The part of ``HttpServer`` that its connections use."""

    connections: set["ServerConnection"]

    def remove(self, connection: "ServerConnection") -> None: ...


class ServerConnection(asyncio.Protocol):
    def __init__(self, server: Server) -> None:
        self._server = server
        self._limits = server.limits
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._codec: ServerCodec | None = None
        self.is_http2 = True
        self._first_bytes = b""
        self.incoming = IncomingBodies(server)
        self.exchanges: dict[int, Exchange] = {}
        self.streaming: dict[int, Exchange] = {}
        self.request_count = self.read_count = 0
        self._blocked: set[int] = set()
        self._deferred_events: list[Event] = []
        self._is_handling = False
        self._is_flush_scheduled = False
        self._is_undelayed = False
        self._is_write_paused = False
        self._is_read_paused = False
        self._is_lingering = False
        self._pipelined_bytes = 0  # HTTP/1 data received ahead of the current response.
        self._unconsumed_bytes = 0  # Streamed body data that the application hasn't processed.
        self._unsent = _UnsentBytes(server)
        self._unflushed_bytes = 0  # given to the codec, but not yet to the transport
        self._rejected_count = 0  # responses with status 401
        self._idle_since = self._loop.time()
        self._head_since: float | None = None

    @property
    def is_connected(self) -> bool:
        return self._transport is not None

    @property
    def may_get_streams(self) -> bool:
        """True if HTTP/2 requests may still arrive, as they can for a while after ``drain``."""
        return self.is_http2 and self._transport is not None and not self._is_lingering

    @property
    def reset_count(self) -> int:
        """The number of streams that either side has reset."""
        return self._codec.reset_count if self._codec is not None else 0

    @property
    def is_reading(self) -> bool:
        return not self._is_read_paused

    # --- Called by the transport ----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop doesn't subclass Transport
        if self._transport is not None:  # ``TlsProtocol`` has detected a plaintext client.
            self._transport = transport
            return
        if len(self._server.connections) >= self._limits.connections_max:
            log.warning("http.connection.refused", connections=len(self._server.connections))
            transport.abort()
            return
        self._transport = transport
        configure(transport)
        self._server.connections.add(self)

    def data_received(self, data: bytes) -> None:
        if self._is_lingering:
            return
        self.read_count += 1
        codec = self._codec
        if codec is None:
            self._head_since = self._head_since or self._loop.time()
            data = self._first_bytes + data
            version = detect_version(data)
            if version is None:
                self._first_bytes = data
                return
            self.is_http2 = version != "HTTP/1.1"
            if self.is_http2:
                self._head_since = None
            codec = self._codec = self._server.make_codec(version)
            self._first_bytes = b""
            codec.start()
        if not self.is_http2:
            self._on_http1_bytes(len(data))
        try:
            self._handle(codec.receive(data))
        except BaseException:
            self.abort()  # The remaining events are lost.
            raise
        if (self.incoming or self._head_since is not None) and self._transport is not None:
            acknowledge(self._transport)  # Nagle's algorithm may be delaying the remainder.
        if self._is_write_paused:
            self._server.shed_slow_readers(0)  # responses to pings take memory too
        if self._blocked:
            self._notify_writable()

    def eof_received(self) -> bool:
        # A half-close is indistinguishable from a disconnect, and few clients use it. Treat both as
        # a disconnect, so that dead connections don't accumulate.
        if self._codec is not None and not self._is_lingering:
            self._handle(self._codec.receive(b""))
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        try:
            self._release()
        finally:
            self._server.remove(self)

    def pause_writing(self) -> None:
        self._is_write_paused = True
        self._update_reading()

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._update_reading()
        self.measure()
        if self._deferred_events:
            events, self._deferred_events = self._deferred_events, []
            self._handle(events)
        self._notify_writable()

    # --- Called by exchanges and the server -----------------------------------------------------

    def respond(self, stream: int, status: int, headers: Headers, body: bytes) -> None:
        """Sends a complete response, then handles the next pipelined request."""
        codec = self._codec
        server = self._server
        exchange = self.exchanges.pop(stream, None)
        if codec is None or self._transport is None or exchange is None:
            return
        self.incoming.remove(stream)
        size = len(body)
        server.shed_slow_readers(size)
        if not self.is_connected:
            return
        self._idle_since = self._loop.time()
        self._unflushed_bytes += size
        if status == _UNAUTHORIZED:
            self._rejected_count += 1
            if self._rejected_count == REJECTED_PER_CONNECTION_MAX:
                codec.shut_down()
        added = [server.date()]
        if status in _BODILESS:
            body = b""
        else:
            added.append((b"content-length", b"%d" % size))
        if exchange.method == "HEAD":
            body = b""
        if not _STATUS_MIN <= status <= _STATUS_MAX:
            status = 500
        try:
            events = codec.respond(stream, status, [*headers, *added], body)
        except ValueError as error:
            log.error("http.response.unsendable", cause=error)
            events = codec.respond(stream, 500, [(b"content-length", b"0"), server.date()], b"")
        self._unsent.add(len(body))
        self._continue(events)

    def begin(self, stream: int, status: int, headers: Headers) -> None:
        """Starts a streamed response."""
        codec = self._codec
        exchange = self.exchanges.get(stream)
        assert status not in _BODILESS, "a streamed response has a body"
        if codec is None or self._transport is None or exchange is None:
            return
        self.incoming.remove(stream)
        try:
            codec.begin(stream, status, [*headers, self._server.date()])
        except ValueError as error:
            log.error("http.response.unsendable", cause=error)
            self.respond(stream, 500, [], b"")
            exchange.disconnect()
            return
        self.streaming[stream] = exchange
        self._schedule_flush()

    def write(self, stream: int, data: bytes) -> None:
        """Sends a chunk of a streamed response."""
        size = len(data)
        self._server.shed_slow_readers(size)
        if stream in self.streaming and self._codec is not None:
            self._codec.send(stream, data)
            self._unflushed_bytes += size
            if self._unflushed_bytes > PIPELINED_BYTES_MAX:
                self._flush()
            else:
                self._schedule_flush()

    def write_at_once(self, stream: int, data: bytes) -> None:
        """Like ``write``, but flushes before returning."""
        self._server.shed_slow_readers(len(data))
        if stream in self.streaming and self._codec is not None and self._transport is not None:
            self._codec.send(stream, data)
            self._unflushed_bytes += len(data)
            if not self._is_undelayed:
                self._is_undelayed = True
                dont_delay(self._transport)
            self._flush()

    def end(self, stream: int, trailers: Headers | None) -> None:
        """Completes a streamed response, then handles the next pipelined request."""
        if self._remove_streamed(stream) and self._codec is not None:
            self._continue(self._codec.end(stream, trailers))

    def get_extra_info(self, name: str) -> Any:
        return self._transport.get_extra_info(name) if self._transport is not None else None

    def detach(self) -> asyncio.Transport | None:
        """Hands over the transport for a protocol upgrade. Returns None if it is already closed."""
        self._flush()
        transport, self._transport = self._transport, None
        if transport is None or transport.is_closing():
            return None
        self._release()
        self._server.remove(self)
        if self._is_read_paused:
            transport.resume_reading()
        return transport

    def consumed(self, size: int) -> None:
        """Marks ``size`` bytes of a streamed request body as processed, so more can be read."""
        self._unconsumed_bytes -= size
        if self._is_read_paused:
            self._update_reading()

    def abort_response(self, stream: int) -> None:
        """Aborts a streamed response, so that the client can't mistake it for a complete one."""
        if not self._remove_streamed(stream) or self._codec is None or self._transport is None:
            return
        self._server.aborted_count += 1
        if self._codec.abort_response(stream):
            reset_on_close(self._transport)
            self.abort()
        else:
            self._schedule_flush()

    def is_writable(self, stream: int) -> bool:
        """Returns whether the client is keeping up with a streamed response.

        If it isn't, this arranges for the exchange's ``on_writable`` to be called once it catches
        up.
        """
        if stream not in self.streaming or self._codec is None:
            return False
        size = self._unsent.size + self._unflushed_bytes
        high = limits.RESPONSE_PENDING_BYTES_HIGH
        # Skip the per-stream check if the whole connection is below the high-water mark.
        if not self._is_write_paused and (size < high or self._codec.pending_bytes(stream) < high):
            return True
        self._blocked.add(stream)
        return False

    def drain(self, idle_since: float = inf) -> bool:
        """Stops accepting requests, and closes the connection once the open ones finish.

        An idle HTTP/1 connection that was active after ``idle_since`` is left open instead, because
        a request may be in flight. Returns True in that case.
        """
        has_http2 = self._codec is not None and self.is_http2
        if self._idle_since > idle_since and not (has_http2 or self.exchanges):
            return self._transport is not None and not self._is_lingering
        if self._codec is not None:
            self._codec.shut_down()
            self._schedule_flush()  # closes the connection if nothing is open
        elif self._transport is not None:
            self._transport.close()
        return False

    def ping(self) -> None:
        """Sends a ping if the connection uses HTTP/2."""
        if self._codec is not None and not self._is_lingering:
            self._codec.ping()
            self._schedule_flush()

    def abort(self) -> None:
        """Drops the connection, and frees its buffers immediately."""
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()
            self._release()

    def measure(self) -> int:
        """Flushes the output, and returns the number of bytes that are still buffered."""
        self._flush()
        return self._unsent.size

    def check(self, now: float) -> None:
        """Enforces the timeouts for stalled requests, stalled readers and idle connections.

        The server calls this periodically, passing the event loop's current time.
        """
        if self._head_since is not None and now - self._head_since > self._limits.head_ms / 1000:
            self.abort()
            return
        self.measure()
        stall_s = self._limits.response_stall_ms / 1000
        if self._transport is not None and self._unsent.stalled_for(self._transport, now) > stall_s:
            log.info("http.reader.stalled", unsent_bytes=self._unsent.size)
            self.abort()
            return
        oldest = now - self._limits.request_stall_ms / 1000
        self.incoming.reject_stalled(oldest)
        idle = now - self._idle_since
        if not self.exchanges and not self._unsent.size and idle > self._limits.idle_ms / 1000:
            if idle > 2 * self._limits.idle_ms / 1000:
                self.abort()
            else:
                self.drain()

    # --- Private --------------------------------------------------------------------------------

    def _continue(self, events: list[Event]) -> None:
        """Handles the next pipelined request after a response has been sent."""
        self._pipelined_bytes = 0
        if self._is_read_paused:
            self._update_reading()
        if events and not self._is_write_paused:
            self._handle(events)
        else:
            self._deferred_events += events
            self._schedule_flush()

    def _remove_streamed(self, stream: int) -> bool:
        self._blocked.discard(stream)
        if self.streaming.pop(stream, None) is None:
            return False
        self.exchanges.pop(stream, None)
        self._idle_since = self._loop.time()
        return True

    def _notify_writable(self) -> None:
        for stream in list(self._blocked):
            exchange = self.streaming.get(stream)
            if exchange is not None and self.is_writable(stream):
                self._blocked.discard(stream)
                if exchange.on_writable is not None:
                    exchange.on_writable()

    def _on_http1_bytes(self, size: int) -> None:
        if not self.exchanges:
            if self._head_since is None:
                self._head_since = self._loop.time()
        elif not self.incoming:
            self._pipelined_bytes += size
            self._update_reading()

    def _handle(self, events: list[Event]) -> None:
        """Dispatches events, and then flushes all output in one write.

        Applications often respond synchronously, which reenters this method. Such nested events are
        deferred until the current batch is done.
        """
        if self._is_handling:
            self._deferred_events += events
            return
        self._is_handling = True
        while True:
            for event in events:
                # These three occur in every request, so avoid the slower ``match`` statement.
                if type(event) is Body:
                    self._collect(event)
                elif type(event) is RequestHead:
                    self._begin(event)
                elif type(event) is End:
                    self._complete(event.stream)
                else:
                    self._on_rare_event(event)
            if self._unflushed_bytes > PIPELINED_BYTES_MAX:
                self._flush()
            if not self._deferred_events or self._is_write_paused:
                break
            events, self._deferred_events = self._deferred_events, []
        self._is_handling = False
        self._flush()

    def _on_rare_event(self, event: Event) -> None:
        match event:
            case Reset():
                self.incoming.remove(event.stream)
                exchange = self.exchanges.pop(event.stream, None)
                self._remove_streamed(event.stream)
                if exchange is not None:
                    self._idle_since = self._loop.time()
                    exchange.disconnect()
            case Broken():
                self._on_broken(event)
            case HandOver():
                self._flush()
                self._codec = event.codec
                self._handle(event.codec.receive(event.data))
            case _:
                pass

    def _begin(self, head: RequestHead) -> None:
        exchange = Exchange(self, head)
        codec = self._codec
        assert codec is not None
        self._head_since = None
        self.exchanges[head.stream] = exchange
        self.request_count += 1
        is_last = self.request_count >= self._limits.requests_per_connection_max
        if is_last or self._server.is_retiring:
            codec.shut_down()
        if self._server.on_head is not None:
            self._server.on_head(exchange)
        if exchange.is_finished or exchange.on_data is not None:
            return
        if exchange.content_length() > self._server.application.body_bytes_max:
            self._server.application.on_oversize(exchange, is_declared=True)
            return
        self.incoming.begin(head.stream, exchange, self._loop.time())
        if head.expects_continue:
            codec.send_continue(head.stream)

    def _collect(self, event: Body) -> None:
        exchange = self.exchanges.get(event.stream)
        if exchange is None or exchange.on_data is None:
            self.incoming.add(event.stream, event.data, self._loop.time())
            return
        self._unconsumed_bytes += len(event.data)
        exchange.on_data(event.data)
        if self._unconsumed_bytes > limits.RECEIVE_PENDING_BYTES_HIGH:
            self._update_reading()

    def _complete(self, stream: int) -> None:
        if self.incoming.finish(stream):
            return
        exchange = self.exchanges.get(stream)
        if exchange is not None and exchange.on_body_end is not None:
            exchange.on_body_end()

    def _on_broken(self, event: Broken) -> None:
        log.debug("http.request.malformed", reason=event.reason)
        self.incoming.clear()
        self._disconnect_all()
        self._flush()
        if not self.is_http2 and not self._is_lingering and self._transport is not None:
            self._transport.write(http1_rejection(event))
        self._linger()

    def _release(self) -> None:
        """Frees all buffers, and notifies the application that the client is gone."""
        self.incoming.clear()
        self._deferred_events.clear()
        self._unsent.add(-self._unsent.size)
        self._disconnect_all()

    def _disconnect_all(self) -> None:
        exchanges, self.exchanges = self.exchanges, {}
        self.streaming.clear()
        self._blocked.clear()
        notify_all(exchanges.values(), Exchange.disconnect)

    def _update_reading(self) -> None:
        """Pauses or resumes reading to apply backpressure.

        Reading pauses while the application is behind on streamed request bodies. For HTTP/1, it
        also pauses while the client pipelines too much or doesn't read its responses. HTTP/2 must
        keep reading in order to receive window updates, and already limits concurrent requests.
        """
        if self._transport is None or self._transport.is_closing():
            return
        is_paused = self._unconsumed_bytes > limits.RECEIVE_PENDING_BYTES_HIGH or (
            not self.is_http2
            and (self._is_write_paused or self._pipelined_bytes > PIPELINED_BYTES_MAX)
        )
        if is_paused != self._is_read_paused:
            self._is_read_paused = is_paused
            if is_paused:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _schedule_flush(self) -> None:
        if not self._is_flush_scheduled and not self._is_handling:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        unflushed, self._unflushed_bytes = self._unflushed_bytes, 0
        codec = self._codec
        transport = self._transport
        if codec is None or transport is None or self._is_lingering:
            return
        data = codec.output()
        if data and not transport.is_closing():
            self._unsent.written += len(data)
            transport.write(data)
        if unflushed or self._unsent.size or data:
            self._unsent.measure(codec, transport)
        if codec.is_closing():
            self._linger()

    def _linger(self) -> None:
        """Half-closes the connection, and closes it fully once the client has had time to read.

        If the client is still sending, an immediate close causes a TCP reset, which could destroy
        the response in the client's receive buffer. Further input is discarded.
        """
        transport = self._transport
        if transport is None or self._is_lingering or transport.is_closing():
            return
        self._is_lingering = True
        if self._is_read_paused:
            self._is_read_paused = False
            transport.resume_reading()
        if not transport.can_write_eof():
            transport.close()
            return
        transport.write_eof()
        linger_s = self._limits.linger_ms / 1000
        self._loop.call_later(linger_s, _abort_when_sent, transport, linger_s)


class _UnsentBytes:
    """Tracks a connection's buffered output, and includes it in the server-wide total."""

    __slots__ = ("_is_waiting_since", "_sent", "_server", "size", "written")

    def __init__(self, server: Server) -> None:
        self._server = server
        self.size = 0
        self.written = 0  # total bytes written to the transport
        self._sent = (0, 0)
        self._is_waiting_since = 0.0

    def add(self, size: int) -> None:
        """Adds ``size`` to this connection's count and to the server-wide total."""
        self._server.unsent_bytes += size
        self.size += size

    def measure(self, codec: ServerCodec, transport: asyncio.WriteTransport) -> None:
        """Updates ``size`` and the server-wide total from the codec's and transport's buffers."""
        size = transport.get_write_buffer_size() + codec.unsent_bytes()
        if size != self.size:
            self.add(size - self.size)

    def stalled_for(self, transport: asyncio.WriteTransport, now: float) -> float:
        """Returns the number of seconds since the buffered output last made progress.

        Progress is detected by comparing with the previous call, so call this periodically.
        """
        buffered = transport.get_write_buffer_size()
        sent = (self.written - buffered, self.size - buffered)
        if not self.size or sent != self._sent:
            self._sent = sent
            self._is_waiting_since = now
        return now - self._is_waiting_since


def _abort_when_sent(transport: asyncio.Transport, linger_s: float) -> None:
    if transport.is_closing():
        return
    if transport.get_write_buffer_size():
        asyncio.get_running_loop().call_later(linger_s, _abort_when_sent, transport, linger_s)
    else:
        transport.abort()
