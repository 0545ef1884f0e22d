"""An HTTP/2 codec based on ``h2``, which is pure Python and slow, but mature."""

from collections.abc import Collection
from contextlib import suppress

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.exceptions
import h2.settings

from perdure.core.limits import (
    CONNECTION_WINDOW_BYTES,
    HEADER_LIST_BYTES_MAX,
    RESETS_PER_CONNECTION_MAX,
    STREAM_WINDOW_BYTES,
    STREAMS_BEFORE_SETTINGS_MAX,
    STREAMS_PER_CONNECTION_MAX,
)
from perdure.web.codec_interface import (
    Body,
    Broken,
    End,
    Event,
    GoAway,
    Headers,
    Pong,
    RequestHead,
    Reset,
    ResponseHead,
    Writable,
    check_fields,
    check_size,
)
from perdure.web.error_responses import HEAD_TOO_LARGE, JSON_TYPE, rejection_body
from perdure.web.send_buffer import SendBuffer

_STREAM_MAX = 2**31 - 1
_PING_DATA = b"perdure!"
_PROBE_DATA = b"perdure?"  # Distinguishes keep-alive pings from the shutdown ping.
_GOAWAY = b"\x00\x00\x08\x07\x00\x00\x00\x00\x00"
_PREFACE_BYTES = 24
_FRAME_HEADER_BYTES = 9
_SETTINGS = 4
_NO_ERROR = b"\x00\x00\x00\x00"


_RECV_GOAWAY = h2.connection.ConnectionInputs.RECV_GOAWAY


class _StateMachine(h2.connection.H2ConnectionStateMachine):
    """An h2 state machine that stays open after receiving GOAWAY.

    Streams up to the frame's last stream id must be able to finish, which h2 doesn't allow.
    """

    def process_input(self, input_: h2.connection.ConnectionInputs) -> list[h2.events.Event]:
        if input_ is _RECV_GOAWAY:
            return []
        return super().process_input(input_)


class _H2Connection(h2.connection.H2Connection):
    """An h2 connection that preserves its queued output after receiving GOAWAY.

    By default, h2 discards the output, including acknowledgements and window updates.
    """

    def clear_outbound_data_buffer(self) -> None:
        pass


class _Http2:
    """Flow control and body handling shared by the client and the server."""

    http_version = "HTTP/2.0"

    def __init__(self, is_client: bool, streams_max: int = STREAMS_PER_CONNECTION_MAX) -> None:
        self._connection = _H2Connection(
            h2.config.H2Configuration(client_side=is_client, header_encoding=None)
        )
        self._connection.state_machine = _StateMachine()
        self._connection.local_settings = _settings(is_client, streams_max)
        self._send_buffers: dict[int, SendBuffer] = {}
        self._output: list[bytes] = []
        self._is_broken = False
        self._first_bytes = b""
        self._has_settings = False

    def start(self) -> None:
        connection = self._connection
        connection.initiate_connection()
        connection.increment_flow_control_window(CONNECTION_WINDOW_BYTES)
        # h2 closes the connection if its stream limit is exceeded, even by a client that can't have
        # seen the limit yet. A lower limit is therefore only advertised, as it is with zttp.
        is_client = connection.config.client_side
        connection.local_settings = _settings(is_client, STREAMS_PER_CONNECTION_MAX)

    def pending_bytes(self, stream: int) -> int:
        buffer = self._send_buffers.get(stream)
        return buffer.size if buffer is not None else 0

    def output(self) -> bytes:
        self._output.append(self._connection.data_to_send())
        data = b"".join(self._output)
        self._output.clear()
        return data

    def _send_buffered(self, stream: int) -> None:
        buffer = self._send_buffers[stream]
        try:
            while buffer.size:
                size_max = min(
                    self._connection.local_flow_control_window(stream),
                    self._connection.max_outbound_frame_size,
                )
                if size_max <= 0:
                    return
                self._connection.send_data(stream, bytes(buffer.take(size_max)))
            if buffer.is_ended:
                if buffer.trailers:
                    self._connection.send_headers(stream, buffer.trailers, end_stream=True)
                else:
                    self._connection.end_stream(stream)
                del self._send_buffers[stream]
                self._on_sent(stream)
        except h2.exceptions.ProtocolError:
            # The stream is closed, and an event will report that.
            self._send_buffers.pop(stream, None)

    def _on_sent(self, stream: int) -> None:
        """Called once the last byte of a stream has been passed to h2."""

    def _reset(self, stream: int, code: h2.errors.ErrorCodes) -> None:
        # h2 parses a whole read before we see its events, so the stream may be closed already.
        if not self._is_broken:
            with suppress(h2.exceptions.StreamClosedError):
                self._connection.reset_stream(stream, code)

    def _receive(self, data: bytes, events: list[Event]) -> list[h2.events.Event]:
        if not data or self._is_broken:
            return []
        if not self._has_settings and not self._is_http2(data):
            self._is_broken = True
            events.append(Broken("the peer doesn't speak HTTP/2", 400))
            return []
        try:
            return self._connection.receive_data(data)
        except h2.exceptions.DenialOfServiceError:
            events.append(HEAD_TOO_LARGE)
        except (h2.exceptions.ProtocolError, ValueError) as error:
            events.append(Broken(str(error) or type(error).__name__, 400))
        self._is_broken = True
        return []

    def _is_http2(self, data: bytes) -> bool:
        """Collects the peer's first bytes, and returns False if its first frame isn't SETTINGS.

        Without this check, h2 would read arbitrary bytes as a frame length and wait for that much
        data.
        """
        self._first_bytes += data
        start = 0 if self._connection.config.client_side else _PREFACE_BYTES
        if len(self._first_bytes) < start + _FRAME_HEADER_BYTES:
            return True
        self._has_settings = True
        return self._first_bytes[start] == 0 and self._first_bytes[start + 3] == _SETTINGS

    def _body(self, event: h2.events.DataReceived) -> Body:
        self._acknowledge(event)
        return Body(event.stream_id, event.data)

    def _acknowledge(self, event: h2.events.DataReceived) -> None:
        try:
            self._connection.acknowledge_received_data(
                event.flow_controlled_length, event.stream_id
            )
        except h2.exceptions.StreamClosedError:
            pass  # the stream was closed by a frame of the same batch
        except h2.exceptions.ProtocolError:
            self._is_broken = True

    def _remove_stream(self, stream: int) -> None:
        self._send_buffers.pop(stream, None)


class Client(_Http2):
    """An HTTP/2 client codec."""

    def __init__(self, is_secure: bool) -> None:
        super().__init__(is_client=True)
        self._scheme = b"https" if is_secure else b"http"
        self._open: set[int] = set()
        self._half_closed: set[int] = set()
        self._trailers: dict[int, Headers] = {}
        self.streams_max = STREAMS_BEFORE_SETTINGS_MAX
        self._is_going_away = False

    def can_open(self) -> bool:
        is_alive = not self._is_going_away and not self._is_broken
        return is_alive and len(self._open) < self.streams_max

    def open(self, method: bytes, target: bytes, authority: bytes, headers: Headers) -> int:
        check_fields(headers)
        _check_request(target, authority, headers)
        stream = self._connection.get_next_available_stream_id()
        pseudo = [
            (b":method", method),
            (b":scheme", self._scheme),
            (b":authority", authority),
            (b":path", target),
        ]
        fields = [*pseudo, *headers]
        check_size(fields, self._connection.remote_settings.max_header_list_size)
        try:
            self._connection.send_headers(stream, fields)
        except h2.exceptions.TooManyStreamsError as error:
            raise ValueError(str(error)) from error
        self._send_buffers[stream] = SendBuffer()
        self._open.add(stream)
        return stream

    def send(self, stream: int, data: bytes) -> None:
        if (buffer := self._send_buffers.get(stream)) is not None:
            is_held = buffer.size > 0
            buffer.put(data)
            if not is_held:
                self._send_buffered(stream)

    def end(self, stream: int) -> None:
        if (buffer := self._send_buffers.get(stream)) is not None:
            buffer.is_ended = True
            if not buffer.size:
                self._send_buffered(stream)

    def resume(self, stream: int) -> None:
        self._send_buffered(stream)

    @property
    def held(self) -> Collection[int]:
        return [stream for stream, buffer in self._send_buffers.items() if buffer.size]

    def reset(self, stream: int) -> None:
        if stream in self._open:
            self._remove_stream(stream)
            self._reset(stream, h2.errors.ErrorCodes.CANCEL)

    def receive(self, data: bytes) -> list[Event]:
        events: list[Event] = []
        for event in self._receive(data, events):
            match event:
                case h2.events.ResponseReceived():
                    status = int(dict(event.headers)[b":status"])
                    headers = [(n, v) for n, v in event.headers if not n.startswith(b":")]
                    events.append(ResponseHead(event.stream_id, status, headers))
                case h2.events.DataReceived():
                    events.append(self._body(event))
                case h2.events.TrailersReceived():
                    self._trailers[event.stream_id] = list(event.headers)
                case h2.events.StreamEnded():
                    events.append(End(event.stream_id, self._trailers.pop(event.stream_id, ())))
                    self._half_close(event.stream_id)
                case h2.events.StreamReset():
                    self._remove_stream(event.stream_id)
                    events.append(Reset(event.stream_id, int(event.error_code)))
                case h2.events.WindowUpdated() | h2.events.RemoteSettingsChanged():
                    if isinstance(event, h2.events.RemoteSettingsChanged):
                        streams_max = self._connection.remote_settings.max_concurrent_streams
                        self.streams_max = min(STREAMS_PER_CONNECTION_MAX, streams_max)
                    events.append(Writable())
                case h2.events.ConnectionTerminated():
                    self._go_away(event.last_stream_id or 0)
                    events.append(GoAway(event.last_stream_id or 0, int(event.error_code or 0)))
                case h2.events.PingAckReceived():
                    events.append(Pong())
                case _:
                    pass
        return events

    def is_reusable(self) -> bool:
        return not self._is_going_away and not self._is_broken

    def ping(self) -> bool:
        if not self._is_broken:
            self._connection.ping(_PING_DATA)
        return True

    def _go_away(self, last_stream: int) -> None:
        self._is_going_away = True
        for stream in [one for one in self._open if one > last_stream]:
            self._remove_stream(stream)

    def _on_sent(self, stream: int) -> None:
        self._half_close(stream)

    def _half_close(self, stream: int) -> None:
        if stream in self._half_closed:
            self._remove_stream(stream)
        elif stream in self._open:
            self._half_closed.add(stream)

    def _remove_stream(self, stream: int) -> None:
        super()._remove_stream(stream)
        self._open.discard(stream)
        self._half_closed.discard(stream)


class Server(_Http2):
    """An HTTP/2 server codec."""

    def __init__(self, streams_max: int = STREAMS_PER_CONNECTION_MAX) -> None:
        super().__init__(False, streams_max)
        # Decode oversized headers up to this size, so that we can respond with an error.
        self._connection.decoder.max_header_list_size = 4 * HEADER_LIST_BYTES_MAX
        # Streams whose response hasn't been completely sent.
        self._open: set[int] = set()
        self._receiving: set[int] = set()
        self._highest = 0
        self._reset_streams: set[int] = set()
        self._is_shutting_down = False
        self._has_sent_final_goaway = False

    @property
    def reset_count(self) -> int:
        return len(self._reset_streams)

    def receive(self, data: bytes) -> list[Event]:
        events: list[Event] = []
        for event in self._receive(data, events):
            match event:
                case h2.events.RequestReceived():
                    self._begin(event, events)
                case h2.events.DataReceived():
                    if event.stream_id in self._receiving:
                        events.append(self._body(event))
                    else:
                        self._acknowledge(event)
                case h2.events.StreamEnded():
                    if event.stream_id in self._receiving:
                        self._receiving.discard(event.stream_id)
                        events.append(End(event.stream_id))
                case h2.events.StreamReset():
                    if event.stream_id in self._open:
                        self._remove_stream(event.stream_id)
                        events.append(Reset(event.stream_id, int(event.error_code)))
                    self._count_reset(event.stream_id)
                case h2.events.WindowUpdated() | h2.events.RemoteSettingsChanged():
                    self._send_all_buffered()
                case h2.events.PingAckReceived():
                    if event.ping_data == _PING_DATA and self._is_shutting_down:
                        self._send_final_goaway()
                case h2.events.ConnectionTerminated():
                    self._is_shutting_down = True
                    self._send_final_goaway()
                case _:
                    pass
        return events

    def send_continue(self, stream: int) -> None:
        if stream in self._open:
            self._connection.send_headers(stream, [(b":status", b"100")])

    def respond(self, stream: int, status: int, headers: Headers, body: bytes) -> list[Event]:
        if stream not in self._open or stream in self._send_buffers:
            return []
        check_fields(headers)
        fields = [(b":status", str(status).encode()), *headers]
        self._connection.send_headers(stream, fields, end_stream=not body)
        if body:
            buffer = self._send_buffers[stream] = SendBuffer()
            buffer.is_ended = True
            self._queue(stream, body)
        else:
            self._on_sent(stream)
        return []

    def begin(self, stream: int, status: int, headers: Headers) -> None:
        if stream not in self._open or stream in self._send_buffers:
            return
        check_fields(headers)
        self._connection.send_headers(stream, [(b":status", str(status).encode()), *headers])
        self._send_buffers[stream] = SendBuffer()

    def send(self, stream: int, data: bytes) -> None:
        if stream in self._send_buffers:
            self._queue(stream, data)

    def end(self, stream: int, trailers: Headers | None = None) -> list[Event]:
        if stream in self._send_buffers:
            self._send_buffers[stream].is_ended = True
            self._send_buffers[stream].trailers = trailers
            self._send_buffered(stream)
        return []

    def abort_response(self, stream: int) -> bool:
        if stream in self._open:
            self._remove_stream(stream)
            self._reset(stream, h2.errors.ErrorCodes.INTERNAL_ERROR)
            self._count_reset(stream)
        return False

    def unsent_bytes(self) -> int:
        return sum(buffer.size for buffer in self._send_buffers.values())

    def is_closing(self) -> bool:
        return self._has_sent_final_goaway and not self._open

    def ping(self) -> None:
        if not self._is_broken:
            self._connection.ping(_PROBE_DATA)

    def shut_down(self) -> None:
        if not self._is_shutting_down and not self._is_broken:
            self._is_shutting_down = True
            self._go_away(_STREAM_MAX)
            self._connection.ping(_PING_DATA)

    def _begin(self, event: h2.events.RequestReceived, events: list[Event]) -> None:
        if self._has_sent_final_goaway:
            self._reset(event.stream_id, h2.errors.ErrorCodes.REFUSED_STREAM)
            return
        self._highest = event.stream_id
        self._open.add(event.stream_id)
        self._receiving.add(event.stream_id)
        if _size(event) > HEADER_LIST_BYTES_MAX:
            body = rejection_body(HEAD_TOO_LARGE)
            try:
                self.respond(event.stream_id, HEAD_TOO_LARGE.status, [JSON_TYPE], body)
            except h2.exceptions.ProtocolError:  # the client has already reset it
                self._remove_stream(event.stream_id)
        else:
            events.append(_request(event))

    def _count_reset(self, stream: int) -> None:
        """Retires the connection before either side's library can mistake resets for a flood."""
        if len(self._reset_streams) < RESETS_PER_CONNECTION_MAX:
            self._reset_streams.add(stream)
        if len(self._reset_streams) == RESETS_PER_CONNECTION_MAX:
            self.shut_down()

    def _send_final_goaway(self) -> None:
        if not self._has_sent_final_goaway:
            self._has_sent_final_goaway = True
            self._go_away(self._highest)

    def _go_away(self, last_stream: int) -> None:
        # Write the frame by hand, because h2's close_connection prevents further responses.
        self._output.append(self._connection.data_to_send())
        self._output.append(_GOAWAY + last_stream.to_bytes(4) + _NO_ERROR)

    def _queue(self, stream: int, data: bytes) -> None:
        self._send_buffers[stream].put(data)
        self._send_buffered(stream)

    def _send_all_buffered(self) -> None:
        for stream in list(self._send_buffers):
            self._send_buffered(stream)

    def _on_sent(self, stream: int) -> None:
        if stream in self._receiving:
            # We responded before the request was complete, so tell the client to stop sending.
            self._reset(stream, h2.errors.ErrorCodes.NO_ERROR)
            self._count_reset(stream)
        self._remove_stream(stream)

    def _remove_stream(self, stream: int) -> None:
        super()._remove_stream(stream)
        self._open.discard(stream)
        self._receiving.discard(stream)


def _settings(is_client: bool, streams_max: int) -> h2.settings.Settings:
    codes = h2.settings.SettingCodes
    values = {
        codes.ENABLE_PUSH: 0,
        codes.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
        codes.MAX_CONCURRENT_STREAMS: streams_max,
        codes.MAX_HEADER_LIST_SIZE: HEADER_LIST_BYTES_MAX,
    }
    return h2.settings.Settings(client=is_client, initial_values=values)


def _check_request(target: bytes, authority: bytes, headers: Headers) -> None:
    """Raises ``ValueError`` for a request that h2 would reject.

    h2 validates headers while it compresses them, so a rejection would corrupt the connection.
    """
    if not target:
        raise ValueError("the path is empty")
    for name, value in headers:
        name, value = name.strip().lower(), value.strip()
        if name == b"host" and value != authority:
            raise ValueError("the Host header conflicts with the address")
        if name[:1] in (b"", b":") or (name == b"te" and value.lower() != b"trailers"):
            raise ValueError(f"HTTP/2 doesn't allow the header {name.decode('latin-1')!r}")


def _size(event: h2.events.RequestReceived) -> int:
    """Returns the size of a header list as HTTP/2 defines it (RFC 9113, 6.5.2)."""
    return sum(len(name) + len(value) + 32 for name, value in event.headers)


def _request(event: h2.events.RequestReceived) -> RequestHead:
    method = target = b""
    headers: Headers = []
    expects_continue = False
    authority = b""
    for name, value in event.headers:
        match name:
            case b":method":
                method = value
            case b":path":
                target = value
            case b":authority":
                authority = value
            case b":scheme" | b":protocol":
                pass
            case _:
                expects_continue = expects_continue or (name, value.lower()) == (
                    b"expect",
                    b"100-continue",
                )
                headers.append((name, value))
    if authority and not any(name == b"host" for name, _ in headers):
        headers.append((b"host", authority))
    return RequestHead(event.stream_id, method, target, headers, expects_continue)
