"""The client side of an HTTP connection.

Output is batched and written once per event loop iteration. Backpressure works in both directions:
reading pauses while listeners have too much unprocessed data, and writers check ``is_writable``.
Pings detect unresponsive peers, and idle connections are closed.

Every stream gets its last event, whatever fails. An exception in the codec or in a listener aborts
the connection, which fails the remaining streams. The codec's exceptions never reach a listener.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, cast

from perdure.core import limits
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.web.ack_timeout import UNACKNOWLEDGED, AckTimeout
from perdure.web.client_limits import ClientLimits
from perdure.web.codec_interface import (
    Body,
    Broken,
    ClientCodec,
    End,
    Event,
    GoAway,
    Pong,
    Reset,
    ResponseHead,
    Writable,
    describe_code,
)
from perdure.web.notifications import notify_all
from perdure.web.read_coalescing import ReadRests
from perdure.web.request_stream import RequestStream, StreamFailure
from perdure.web.socket_options import (
    acknowledgement_of,
    configure,
    do_nothing,
    is_ack_overdue,
    is_host_alive,
    reset_on_close,
)

if TYPE_CHECKING:  # Imported lazily, because only clusters need it.
    from perdure.web.delivery_deadline import DeliveryDeadline

_KEEP_ALIVE_JITTER = 0.2
_REFUSED_STREAM = 7
_INTERNAL_ERROR = "the connection was dropped after an internal error: see the log"
# While reads fill its buffer of 256 kB, uvloop makes up to 32 in a row. With TLS, we get less.
_FULL_READ_BYTES = 200_000


class ClientConnection(asyncio.Protocol):
    def __init__(
        self,
        codec: ClientCodec,
        entropy: Entropy,
        bounds: ClientLimits,
        clock: Clock,
        on_capacity: Callable[["ClientConnection"], None],
        on_closed: Callable[["ClientConnection"], None],
    ) -> None:
        self.codec = codec
        self._entropy = entropy
        self._limits = bounds
        self._clock = clock
        self._on_capacity = on_capacity
        self._on_closed = on_closed
        # Called when the connection is aborted while an ACK is overdue, given an ACK timeout.
        self.on_unacknowledged: Callable[[], None] = do_nothing
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._acknowledge: Callable[[], None] = do_nothing
        self._delivery_deadline: DeliveryDeadline | None = None
        self._ack_timeout: AckTimeout | None = None
        self._streams: dict[int, RequestStream] = {}
        self._blocked: dict[int, RequestStream] = {}
        # True if a flush is scheduled or will follow the current events.
        self._is_flush_due = False
        self._queued_since: float | None = None  # when the oldest queued output was queued
        self._is_write_paused = False
        self._is_read_paused = False
        self._rests = ReadRests() if bounds.read_rest_ms else None
        self._unconsumed = 0
        self.opened_count = 0
        self.sent_bytes = 0
        self.received_bytes = 0
        self._reset_streams: set[int] = set()  # by either side, even after a complete response
        self._idle_since = self._loop.time()
        self._read_count = 0  # the loop's clock is too coarse to order reads and pings
        self._timer: asyncio.TimerHandle | None = None
        self._ping_timer: asyncio.TimerHandle | None = None
        self._resume_timer: asyncio.TimerHandle | None = None
        self._ack_timer: asyncio.TimerHandle | None = None
        self.is_dismissed = False  # True if its pool has retired it.
        self.is_responsive = True  # False while a ping is overdue.
        self.is_closed = False
        # These describe the worker if it opened the connection to us. See ``Arrival``.
        self.process = ""
        self.is_reserve = self.is_draining = self.is_distant = False
        self.close_reason = "the peer closed the connection"

    @property
    def is_unused(self) -> bool:
        """True if no stream was ever opened on this connection."""
        return self.opened_count == 0

    @property
    def stream_count(self) -> int:
        return len(self._streams)

    def unsent_bytes(self) -> int:
        """Returns the number of outgoing bytes held back by flow control or by the transport."""
        buffered = self._transport.get_write_buffer_size() if self._transport is not None else 0
        return buffered + sum(map(self.codec.pending_bytes, self._streams))

    def can_open(self) -> bool:
        return self.is_responsive and not self.is_retired() and self.codec.can_open()

    def has_capacity(self) -> bool:
        """Returns whether there is room for another stream.

        Unlike ``can_open``, this ignores whether the peer is responding to pings.
        """
        return not self.is_retired() and self.codec.can_open()

    def is_retired(self) -> bool:
        """Returns whether the connection has permanently stopped accepting new streams."""
        return (
            self.is_closed
            or self.is_dismissed
            or self.opened_count >= self._limits.requests_per_connection_max
            or len(self._reset_streams) >= limits.RESETS_PER_CONNECTION_MAX
            or not self.codec.is_reusable()
        )

    def open(self, stream: RequestStream, authority: bytes) -> None:
        method, target, headers = stream.head
        if self.is_closed:
            self._loop.call_soon(stream.fail, StreamFailure("refused", self.close_reason))
            return
        try:
            number = self.codec.open(method, target, authority, headers)
        except ValueError as error:
            failure = StreamFailure("broken", f"the request can't be sent: {error}")
            self._loop.call_soon(stream.fail, failure)  # the caller doesn't have the stream yet
            return
        except Exception as error:  # bulkhead: only this connection is affected
            self._on_codec_failed(error)
            self._loop.call_soon(stream.fail, StreamFailure("refused", self.close_reason))
            return
        self._streams[number] = stream
        self.opened_count += 1
        if self._rests is not None:
            self._rests.active.add(number)
        if self._ack_timer is None and self._ack_timeout is not None:
            self._arm_ack_timer(self._ack_timeout)
        stream.process = self.process
        stream.attach(self, number, self.codec.http_version)
        self._schedule_flush()

    # --- Called by streams ----------------------------------------------------------------------

    def send(self, number: int, data: bytes) -> None:
        try:  # This is too frequent to go through ``_call_codec``.
            self.codec.send(number, data)
        except Exception as error:  # bulkhead: only this connection is affected
            self._on_codec_failed(error)
        if not self._is_flush_due:
            self._schedule_flush()

    def send_at_once(self, number: int, data: bytes) -> None:
        """Like ``send``, but the data is handed to the transport before this returns."""
        try:
            self.codec.send(number, data)
        except Exception as error:  # bulkhead: only this connection is affected
            self._on_codec_failed(error)
        self._flush()

    def end(self, number: int) -> None:
        self._call_codec(self.codec.end, number)
        if not self._is_flush_due:
            self._schedule_flush()

    def reset(self, stream: RequestStream) -> None:
        if self._streams.pop(stream.number, None) is None:
            return
        self._blocked.pop(stream.number, None)
        self._idle_since = self._loop.time()
        self._send_reset(stream.number)
        self._release(stream)
        if self.codec.http_version == "HTTP/1.1":
            self._abort()
        elif not self.is_closed:
            self._schedule_flush()
            self._on_capacity(self)

    def is_writable(self, stream: RequestStream) -> bool:
        if (
            not self._is_write_paused
            and self.codec.pending_bytes(stream.number) < limits.STREAM_PENDING_BYTES_HIGH
        ):
            return True
        self._blocked[stream.number] = stream
        return False

    def consumed(self, size: int) -> None:
        self._unconsumed -= size
        if self._is_read_paused and self._unconsumed < limits.RECEIVE_PENDING_BYTES_HIGH // 2:
            self._is_read_paused = False
            self._resume_reading()

    # --- Called by the transport ----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop doesn't subclass Transport
        self._transport = transport
        configure(transport)
        self._acknowledge = acknowledgement_of(transport)
        if self._limits.delivery_ms_max is not None:
            from perdure.web.delivery_deadline import DeliveryDeadline

            self._delivery_deadline = DeliveryDeadline(
                transport, self._limits.delivery_ms_max, self._on_delivery_timeout, self._clock
            )
        if self._limits.ack_timeout_ms is not None:
            self._ack_timeout = AckTimeout(transport, self._limits.ack_timeout_ms)
        self.codec.start()
        self._schedule_flush()
        self._arm_timer()

    def data_received(self, data: bytes) -> None:
        self._read_count += 1
        self.is_responsive = True
        self.received_bytes += len(data)
        sent_before = self.sent_bytes
        try:
            self._handle(self.codec.receive(data))
        except BaseException:
            self.drop(_INTERNAL_ERROR)  # The remaining events are lost.
            raise
        if self._rests is not None and self._rests.is_due(self._streams):
            self._rest(self._limits.read_rest_ms)
        elif len(data) >= _FULL_READ_BYTES:
            self._rest(0)  # Yield to other connections: one read can hold thousands of calls.
        # A peer that uses Nagle's algorithm waits for a TCP ACK before sending more. If we wrote
        # anything above, it carried the ACK. Otherwise, bypass the kernel's delayed ACK.
        if not self._limits.is_peer_delaying or self.sent_bytes != sent_before:
            return
        if self._streams and self._transport is not None and not self._transport.is_closing():
            self._acknowledge()

    def eof_received(self) -> bool:
        # A truncated message is a connection failure rather than a protocol error, so leave it to
        # ``connection_lost`` to report.
        events = self.codec.receive(b"")
        self._handle([event for event in events if not isinstance(event, Broken)])
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True
        for timer in (self._timer, self._ping_timer, self._resume_timer, self._ack_timer):
            if timer is not None:
                timer.cancel()
        if self._delivery_deadline is not None:
            self._delivery_deadline.stop()
        if exc is not None:
            self.close_reason = str(exc)
        try:
            self._fail_streams(StreamFailure("lost", self.close_reason))
        finally:
            self._transport = None
            self._on_closed(self)

    def pause_writing(self) -> None:
        self._is_write_paused = True

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._unblock()

    def close(self) -> None:
        """Closes the connection, and fails its open streams."""
        self._close_with(StreamFailure("lost", "the connection was closed"))

    @property
    def is_reading(self) -> bool:
        """True unless reading is paused for backpressure, when even ping responses go unread."""
        return not self._is_read_paused

    def ping(self) -> None:
        if self.codec.ping():
            self._schedule_flush()

    def drop(self, reason: str) -> None:
        """Aborts the connection. Open streams fail with this reason."""
        self.close_reason = reason
        self._abort()

    def drop_if_silent(self, received_bytes: int) -> None:
        """Aborts the connection if nothing has arrived since ``received_bytes`` was sampled.

        Pass an earlier value of ``self.received_bytes``. This cleans up a dead connection after its
        worker has reconnected. Does nothing while reading is paused.
        """
        if self.received_bytes == received_bytes and self.is_reading and not self.is_closed:
            self.drop("the worker has replaced this connection, which had gone silent")

    # --- Private --------------------------------------------------------------------------------

    def _handle(self, events: list[Event]) -> None:
        """Dispatches events to the listeners, and then flushes all output in one write."""
        self._is_flush_due = True
        if self._limits.pause_ms_max is not None:
            self._mark_queued()
        may_have_capacity = False
        for event in events:
            if type(event) is Body:
                self._on_body(event)
                continue
            if type(event) is ResponseHead:
                if (stream := self._streams.get(event.stream)) is not None:
                    stream.listener.on_response(event.status, event.headers)
                continue
            may_have_capacity = True
            match event:
                case End():
                    self._on_end(event)
                case Writable():
                    if self.codec.held:
                        self._resume()
                    self._unblock()
                case Reset():
                    self._on_reset(event)
                case GoAway():
                    self._on_goaway(event)
                case Broken():
                    self._on_broken(event)
                case Pong():
                    pass  # any byte from the peer shows that it is alive
                case _:
                    pass
        self._flush()
        if may_have_capacity and not self.is_closed:
            self._on_capacity(self)

    def _on_body(self, event: Body) -> None:
        stream = self._streams.get(event.stream)
        if stream is None:
            return
        size = len(event.data)
        self._unconsumed += size
        stream.unconsumed += size
        if self._rests is not None:
            self._rests.active.add(event.stream)
        stream.listener.on_body(event.data)
        if (
            self._unconsumed > limits.RECEIVE_PENDING_BYTES_HIGH
            and not self._is_read_paused
            and self._transport is not None
            and not self._transport.is_closing()
        ):
            self._is_read_paused = True
            self._transport.pause_reading()

    def _rest(self, duration_ms: float) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()
            self._loop.call_later(duration_ms / 1000, self._resume_reading)

    def _resume_reading(self) -> None:
        transport = self._transport
        if transport is not None and not (self._is_read_paused or transport.is_closing()):
            transport.resume_reading()

    def _on_end(self, event: End) -> None:
        number = event.stream
        stream = self._streams.get(number)
        if stream is None:
            return
        stream.trailers = event.trailers
        if self.codec.pending_bytes(number):
            self._send_reset(number)  # the peer doesn't need the rest of the request
        elif not stream.is_ended:
            self._call_codec(self.codec.end, number)
        self._idle_since = self._loop.time()
        self._blocked.pop(number, None)
        del self._streams[number]  # Until here, a failure leaves it to ``connection_lost``.
        try:
            self._release(stream)
        finally:
            stream.listener.on_end()

    def _on_reset(self, event: Reset) -> None:
        self._reset_streams.add(event.stream)
        if event.stream not in self._streams:
            return
        self._idle_since = self._loop.time()
        kind = "refused" if event.code == _REFUSED_STREAM else "lost"
        message = f"the peer reset the stream ({describe_code(event.code)})"
        self._fail_stream(StreamFailure(kind, message), event.stream)

    def _on_goaway(self, event: GoAway) -> None:
        reason = "the peer is closing the connection"
        if event.code:
            reason += f" because of an error ({describe_code(event.code)})"
        for number in [number for number in self._streams if number > event.last_stream]:
            self._fail_stream(StreamFailure("refused", reason), number)
        if event.code:  # no response follows, and the peer may take long to close
            self.close_reason = reason
            self._close_with(StreamFailure("lost", reason))
            return
        # Some peers drop even the streams that their GOAWAY accepts, as Hypercorn does at its
        # request limit. A ping detects this: such a peer closes the connection instead of
        # responding.
        if self._streams and self.codec.ping():
            self._expect_response()

    def _on_broken(self, event: Broken) -> None:
        self.close_reason = f"the peer sent invalid HTTP: {event.reason}"
        self._close_with(StreamFailure("broken", self.close_reason))

    def _close_with(self, failure: StreamFailure) -> None:
        self.is_closed = True
        try:
            self._fail_streams(failure)
        finally:
            self._close_transport()

    def _send_reset(self, number: int) -> None:
        self._reset_streams.add(number)
        self._call_codec(self.codec.reset, number)

    def _call_codec(self, method: Callable[[int], None], number: int) -> None:
        try:
            method(number)
        except Exception as error:  # bulkhead: only this connection is affected
            self._on_codec_failed(error)

    def _on_codec_failed(self, error: Exception) -> None:
        """Reports a bug in the codec or in our use of it, and aborts the connection."""
        if not self.is_closed:
            context = {"message": "the HTTP codec failed", "transport": self._transport}
            self._loop.call_exception_handler({**context, "exception": error})
            self.drop(_INTERNAL_ERROR)

    def _release(self, stream: RequestStream) -> None:
        if left := stream.finish():
            self.consumed(left)

    def _resume(self) -> None:
        """Sends request data that was waiting for the flow control window.

        A stream whose ``may_resume`` callback returns False is skipped, and is checked again after
        ``RESUME_RETRY_MS``.
        """
        is_denied = False
        for number in list(self.codec.held):
            stream = self._streams.get(number)
            if stream is None or stream.may_resume is None or stream.may_resume():
                self._call_codec(self.codec.resume, number)
            else:
                is_denied = True
        if is_denied and self._resume_timer is None:
            pause = limits.RESUME_RETRY_MS / 1000
            self._resume_timer = self._loop.call_later(pause, self._on_resume_timer)

    def _on_resume_timer(self) -> None:
        self._resume_timer = None
        self._resume()
        self._schedule_flush()
        self._unblock()

    def _unblock(self) -> None:
        if self._blocked and not self._is_write_paused:
            blocked, self._blocked = self._blocked, {}
            for stream in blocked.values():
                if not stream.is_closed and self.is_writable(stream):
                    stream.listener.on_writable()

    def _fail_streams(self, failure: StreamFailure) -> None:
        notify_all(list(self._streams), partial(self._fail_stream, failure))

    def _fail_stream(self, failure: StreamFailure, number: int) -> None:
        stream = self._streams.pop(number, None)
        if stream is None:
            return  # Another stream's listener has reset it.
        self._blocked.pop(number, None)
        try:
            self._release(stream)
        finally:
            stream.listener.on_failed(failure)

    def _schedule_flush(self) -> None:
        if not self._is_flush_due:
            self._is_flush_due = True
            self._mark_queued()
            self._loop.call_soon(self._flush)

    def _mark_queued(self) -> None:
        if self._limits.pause_ms_max is not None and self._queued_since is None:
            self._queued_since = self._clock.monotonic()

    def _flush(self) -> None:
        self._is_flush_due = False
        data = self.codec.output()
        since, self._queued_since = self._queued_since, None
        if data and since is not None and self._was_paused(since):
            self.close_reason = "this process was paused before it could send the request"
            self._abort()
        elif data and self._transport is not None and not self._transport.is_closing():
            self.sent_bytes += len(data)
            try:
                self._transport.write(data)
            except RuntimeError as error:
                # uvloop silently closes the socket if the connection attempt is cancelled.
                self.close_reason = str(error)
                self._abort()
                return
            if self._delivery_deadline is not None:
                self._delivery_deadline.on_sent()

    def _was_paused(self, since: float) -> bool:
        limit_ms = self._limits.pause_ms_max
        return limit_ms is not None and (self._clock.monotonic() - since) * 1000 > limit_ms

    def _close_transport(self) -> None:
        if self._transport is not None:
            if self._delivery_deadline is not None:
                self._delivery_deadline.on_close()
            self._flush()
            is_tls = self._transport.get_extra_info("sslcontext") is not None
            # After a second close, asyncio's TLS transport raises in `abort` on Python 3.11.2.
            if not (is_tls and self._transport.is_closing()):
                self._transport.close()
            if is_tls:
                # asyncio would keep the socket until the peer confirms the TLS shutdown, which
                # leaks it if the event loop ends first.
                self._transport.abort()

    def _on_delivery_timeout(self) -> None:
        self.drop(UNACKNOWLEDGED)

    def _arm_ack_timer(self, timeout: AckTimeout) -> None:
        self._ack_timer = self._loop.call_later(timeout.interval_s, self._on_ack_timer, timeout)

    def _on_ack_timer(self, timeout: AckTimeout) -> None:
        self._ack_timer = None
        if self._transport is not None and timeout.check():
            reset_on_close(self._transport)  # Otherwise, the kernel would keep retransmitting.
            self.drop(UNACKNOWLEDGED)
        elif self._streams or timeout.overdue_count:
            self._arm_ack_timer(timeout)

    def _abort(self) -> None:
        was_closed, self.is_closed = self.is_closed, True
        if (transport := self._transport) is None:
            return
        is_overdue = not was_closed and self._ack_timeout is not None and is_ack_overdue(transport)
        transport.abort()
        if is_overdue:
            self.on_unacknowledged()

    def _arm_timer(self) -> None:
        interval = self._limits.keep_alive_interval_ms / 1000
        interval += self._entropy.jitter(interval * _KEEP_ALIVE_JITTER)
        self._timer = self._loop.call_later(interval, self._on_timer)

    def _on_timer(self) -> None:
        is_used = bool(self._streams) or self._limits.is_kept
        if not is_used and self._loop.time() - self._idle_since > self._limits.idle_ms / 1000:
            self.close()
            return
        # Workers rely on regular pings, even if the timeout is longer than the interval.
        is_due = self._ping_timer is None or self._limits.is_kept
        if is_used and is_due and self.codec.ping():
            self._schedule_flush()
            if self._ping_timer is None:
                self._expect_response()
        self._arm_timer()

    def _expect_response(self) -> None:
        if self._ping_timer is not None:
            self._ping_timer.cancel()
        timeout = self._limits.keep_alive_timeout_ms / 1000
        self._ping_timer = self._loop.call_later(
            timeout, self._check_response, self._read_count, self._loop.time()
        )

    def _check_response(self, read_count_before: int, pinged_at: float) -> None:
        """Handles a ping timeout, and fails the streams if the peer is gone.

        If the peer's kernel is still acknowledging data, its process is merely busy, typically
        because synchronous code is blocking its event loop. Existing streams then continue, and new
        streams use other connections.
        """
        self._ping_timer = None
        if self._read_count > read_count_before:
            return
        if self._is_read_paused:
            self._expect_response()  # the response to the ping may be unread
            return
        if (
            self._streams
            and self._transport is not None
            and is_host_alive(self._transport, self._loop.time() - pinged_at)
        ):
            self.is_responsive = False
            self.codec.ping()
            self._schedule_flush()
            self._expect_response()
            return
        reason = (
            f"no response to a ping within {self._limits.keep_alive_timeout_ms} ms: the service's "
            "event loop is blocked by synchronous code, or its machine can't be reached"
        )
        try:
            self._fail_streams(StreamFailure("lost", reason))
        finally:
            self._abort()
