"""An HTTP/2 codec based on the native ``zttp`` library, which is ten times as fast as ``h2``.

The library is young, so its version is pinned and it must pass the same tests as the pure-Python
codecs. Its flood protection drops a connection after a fixed number of streams or resets, so we
retire connections well before that (see DESIGN.md).
"""

import zttp
from zttp import NEED_DATA, Data, EndOfMessage, Request, Response

from perdure.core.limits import (
    CONNECTION_WINDOW_BYTES,
    KIB,
    RESETS_PER_CONNECTION_MAX,
    STREAM_WINDOW_BYTES,
    STREAMS_BEFORE_SETTINGS_MAX,
    STREAMS_PER_CONNECTION_MAX,
)
from perdure.web.codec_interface import (
    Body,
    End,
    Event,
    GoAway,
    Headers,
    Pong,
    Reset,
    ResponseHead,
    Writable,
    check_size,
)
from perdure.web.error_responses import HEAD_TOO_LARGE, http2_rejection
from perdure.web.send_buffer import SendBuffer
from perdure.web.zttp_events import STATUS_MAX, broken, lowered, request_head

# The maximum number of body bytes passed to zttp in one call.
FEED_BYTES_MAX = 64 * KIB


_NO_ERROR = 0
_INTERNAL_ERROR = 2
_REFUSED_STREAM = 7
_CANCEL = 8
_ENHANCE_YOUR_CALM = 11
_STREAM_MAX = 2**31 - 1
_SETTING_ENABLE_PUSH = 2
_SETTING_MAX_CONCURRENT_STREAMS = 3
_SETTING_INITIAL_WINDOW_SIZE = 4
_SETTING_MAX_HEADER_LIST_SIZE = 6
# zttp answers pings, but has no method to send one.
_PING_DATA = b"perdure!"
_PROBE_DATA = b"perdure?"  # Distinguishes keep-alive pings from the shutdown ping.
_PING_HEADER = b"\x00\x00\x08\x06\x00\x00\x00\x00\x00"
# zttp always sends the scheme https. Some servers refuse that on a cleartext connection.
_SCHEME_HTTPS = b"\x06\x05https"
_SCHEME_HTTP = b"\x06\x04http"
_FRAME_HEADER_BYTES = 9
_GOAWAY_BYTES = _FRAME_HEADER_BYTES + 8

_WINDOW_UPDATE = b"\x00\x00\x04\x08" + bytes(5) + CONNECTION_WINDOW_BYTES.to_bytes(4)


class _Http2:
    """Flow control and pings, shared by the client and the server.

    Data that exceeds the flow-control window is buffered here. If zttp buffered it, zttp would send
    it as soon as the window reopened, by which time it might be stale.
    """

    http_version = "HTTP/2.0"

    def __init__(self, role: int, streams_max: int | None = None) -> None:
        self._connection = zttp.Connection(role, zttp.HTTP2)
        self._streams: dict[int, zttp.Stream] = {}
        self._send_buffers: dict[int, SendBuffer] = {}
        self._output: list[bytes] = []
        self._opening_frames = _opening_frames(role, streams_max)

    def start(self) -> None:
        self._connection.initiate_connection()
        self._output.append(self._connection.data_to_send() + self._opening_frames)

    def output(self) -> bytes:
        data = self._connection.data_to_send()
        if self._output:
            self._output.append(data)
            data = b"".join(self._output)
            self._output.clear()
        return data

    def send(self, stream: int, data: bytes) -> None:
        handle = self._streams.get(stream)
        if handle is None or not data:
            return
        size = len(data)
        buffers = self._send_buffers
        if buffers and stream in buffers:
            buffers[stream].put(data)
        elif (
            size <= FEED_BYTES_MAX
            and size <= self._connection.send_window
            and size <= (handle.send_window or 0)
        ):
            handle.send_data(data)
        else:
            buffer = buffers[stream] = SendBuffer()
            buffer.put(data)
            self.resume(stream)

    def resume(self, stream: int) -> None:
        connection = self._connection
        handle = self._streams[stream]
        buffer = self._send_buffers[stream]
        while buffer.size:
            allowed = min(FEED_BYTES_MAX, connection.send_window, handle.send_window or 0)
            if allowed <= 0:
                return
            handle.send_data(buffer.take(allowed))
        del self._send_buffers[stream]
        if buffer.is_ended:
            self._finish(stream, buffer.trailers)

    def _finish(self, stream: int, trailers: Headers | None = None) -> None:
        """Ends a stream's body once any buffered data has been sent."""
        if self._send_buffers and (buffer := self._send_buffers.get(stream)) is not None:
            buffer.is_ended = True
            buffer.trailers = trailers
        elif (handle := self._streams.get(stream)) is not None:
            handle.end_message(trailers)
            self._on_sent(stream)

    def _on_sent(self, stream: int) -> None:
        """Called once a stream's entire body has been passed to zttp."""
        raise NotImplementedError

    def pending_bytes(self, stream: int) -> int:
        buffer = self._send_buffers.get(stream) if self._send_buffers else None
        return buffer.size if buffer is not None else 0

    def _find_dropped_streams(self) -> list[int]:
        """Returns the streams that zttp dropped without an event when its parser failed.

        zttp would reject writes to them, which the events before the failure may still prompt.
        """
        return [stream for stream, handle in self._streams.items() if handle.send_window is None]

    def _send_ping(self, data: bytes = _PING_DATA) -> None:
        self._output.append(self._connection.data_to_send() + _PING_HEADER + data)


class Client(_Http2):
    """An HTTP/2 client codec."""

    def __init__(self, is_secure: bool) -> None:
        super().__init__(zttp.CLIENT)
        self._is_secure = is_secure
        self._half_closed: set[int] = set()
        self.streams_max = STREAMS_BEFORE_SETTINGS_MAX
        self._has_limit = False
        self._header_list_bytes_max: int | None = None
        self._is_going_away = False
        self.held = self._send_buffers.keys()

    def can_open(self) -> bool:
        return not self._is_going_away and len(self._streams) < self.streams_max

    def open(self, method: bytes, target: bytes, authority: bytes, headers: Headers) -> int:
        fields = [(b":authority", authority), *headers]
        if self._header_list_bytes_max is not None:
            scheme = b"https" if self._is_secure else b"http"
            pseudo = [(b":method", method), (b":scheme", scheme), (b":path", target)]
            check_size([*pseudo, *fields], self._header_list_bytes_max)
        if before := self._connection.data_to_send():
            self._output.append(before)
        try:
            stream = self._connection.send_request(method, target, b"2", fields)
        except zttp.LocalProtocolError as error:
            raise ValueError(str(error)) from error
        head = self._connection.data_to_send()
        self._output.append(head if self._is_secure else _with_http_scheme(head))
        self._streams[stream.stream_id] = stream
        return stream.stream_id

    def end(self, stream: int) -> None:
        self._finish(stream)

    def reset(self, stream: int) -> None:
        if (handle := self._streams.get(stream)) is not None:
            handle.reset(_CANCEL)
            self._remove_stream(stream)

    def receive(self, data: bytes) -> list[Event]:
        events: list[Event] = []
        chunks: dict[int, list[bytes]] = {}
        connection = self._connection
        is_writable = False
        try:
            connection.receive_data(data)
            while (event := connection.next_event()) is not NEED_DATA:
                if type(event) is Data:  # Fast path for the three events in every request.
                    if (known := chunks.get(event.stream_id)) is None:
                        chunks[event.stream_id] = [event.data]
                    else:
                        known.append(event.data)
                    continue
                if type(event) is EndOfMessage:
                    if (known := chunks.pop(event.stream_id, None)) is not None:
                        events.append(Body(event.stream_id, b"".join(known)))
                    events.append(End(event.stream_id, event.trailers))
                    self._half_close(event.stream_id)
                    continue
                if type(event) is Response:
                    if event.status_code >= 200:
                        headers = lowered(event.headers)
                        events.append(ResponseHead(event.stream_id, event.status_code, headers))
                    continue
                match event:
                    case zttp.ConnectionClosed():
                        break
                    case zttp.WindowUpdate():
                        is_writable = True
                    case zttp.Settings():
                        is_writable = True
                        self._apply_settings(event)
                    case zttp.RstStream():
                        if (known := chunks.pop(event.stream_id, None)) is not None:
                            events.append(Body(event.stream_id, b"".join(known)))
                        self._translate(event, events)
                    case zttp.GoAway():
                        _merge_chunks(chunks, events)
                        self._translate(event, events)
                    case _:
                        self._translate(event, events)
        except zttp.ProtocolError as error:
            for stream in self._find_dropped_streams():
                self._remove_stream(stream)
            _merge_chunks(chunks, events)
            events.append(broken(error))
            return events
        if chunks:
            _merge_chunks(chunks, events)
        if is_writable:
            events.append(Writable())
        return events

    def is_reusable(self) -> bool:
        return not self._is_going_away

    def ping(self) -> bool:
        self._send_ping()
        return True

    def _translate(self, event: "zttp.Event", events: list[Event]) -> None:
        match event:
            case zttp.RstStream():
                self._remove_stream(event.stream_id)
                events.append(Reset(event.stream_id, event.error_code))
            case zttp.GoAway():
                self._is_going_away = True
                for stream in [one for one in self._streams if one > event.last_stream_id]:
                    self._remove_stream(stream)
                events.append(GoAway(event.last_stream_id, event.error_code))
            case zttp.Ping():
                if event.ack:
                    events.append(Pong())
            case _:
                pass

    def _apply_settings(self, event: zttp.Settings) -> None:
        settings = dict(event.params)
        self._header_list_bytes_max = settings.get(
            _SETTING_MAX_HEADER_LIST_SIZE, self._header_list_bytes_max
        )
        limit = settings.get(_SETTING_MAX_CONCURRENT_STREAMS)
        if limit is not None:
            self._has_limit = True
            self.streams_max = min(STREAMS_PER_CONNECTION_MAX, limit)
        elif not self._has_limit:
            self.streams_max = STREAMS_PER_CONNECTION_MAX  # the peer sets no limit

    def _on_sent(self, stream: int) -> None:
        self._half_close(stream)

    def _half_close(self, stream: int) -> None:
        if stream in self._half_closed:
            self._remove_stream(stream)
        elif stream in self._streams:
            self._half_closed.add(stream)

    def _remove_stream(self, stream: int) -> None:
        self._streams.pop(stream, None)
        if self._send_buffers:
            self._send_buffers.pop(stream, None)
        self._half_closed.discard(stream)


class Server(_Http2):
    """An HTTP/2 server codec. ``streams_max`` overrides zttp's advertised stream limit.

    A stream remains in ``_streams`` until its response has been sent.
    """

    def __init__(self, streams_max: int | None = None) -> None:
        super().__init__(zttp.SERVER, streams_max)
        self._responding: set[int] = set()  # streams whose response has begun
        self._receiving: set[int] = set()
        self._reset_streams: set[int] = set()
        self._last_stream = 0
        self._is_deaf = False  # True once the parser has failed and input must be ignored.
        self._is_shutting_down = False
        self._has_sent_final_goaway = False

    @property
    def reset_count(self) -> int:
        return len(self._reset_streams)

    def receive(self, data: bytes) -> list[Event]:
        if self._is_deaf:
            return []
        events: list[Event] = []
        connection = self._connection
        is_writable = False
        try:
            connection.receive_data(data)
            while (event := connection.next_event()) is not NEED_DATA:
                if type(event) is Data:  # Fast path for the three events in every request.
                    if event.stream_id in self._receiving:
                        events.append(Body(event.stream_id, event.data))
                    continue
                if type(event) is EndOfMessage:
                    self._end(event.stream_id, events)
                    continue
                if type(event) is Request:
                    self._begin(event, events)
                    continue
                match event:
                    case zttp.ConnectionClosed():
                        break
                    case zttp.WindowUpdate() | zttp.Settings():
                        is_writable = True
                    case _:
                        self._translate(event, events)
        except zttp.ProtocolError as error:
            for stream in self._find_dropped_streams():
                self._remove_stream(stream)
                events.append(Reset(stream, _CANCEL))
            if not self._reject_head(events):
                events.append(broken(error))
            return events
        if is_writable and self._send_buffers:
            for stream in list(self._send_buffers):
                self.resume(stream)
        return events

    def send_continue(self, stream: int) -> None:
        if (handle := self._streams.get(stream)) is not None:
            handle.send_informational(100)

    def respond(self, stream: int, status: int, headers: Headers, body: bytes) -> list[Event]:
        handle = self._streams.get(stream)
        if handle is None or stream in self._responding:
            return []
        try:
            handle.send_response(min(status, STATUS_MAX), headers, not body)
        except zttp.LocalProtocolError as error:
            raise ValueError(str(error)) from error
        self._responding.add(stream)
        if body:
            self.send(stream, body)
            self._finish(stream)
        else:
            self._on_sent(stream)
        return []

    def begin(self, stream: int, status: int, headers: Headers) -> None:
        handle = self._streams.get(stream)
        if handle is None or stream in self._responding:
            return
        try:
            handle.send_response(min(status, STATUS_MAX), headers, False)
        except zttp.LocalProtocolError as error:
            raise ValueError(str(error)) from error
        self._responding.add(stream)

    def end(self, stream: int, trailers: Headers | None = None) -> list[Event]:
        self._finish(stream, trailers)
        return []

    def abort_response(self, stream: int) -> bool:
        if (handle := self._streams.get(stream)) is not None:
            handle.reset(_INTERNAL_ERROR)
            self._count_reset(stream)
            self._remove_stream(stream)
        return False

    def unsent_bytes(self) -> int:
        buffers = self._send_buffers
        return sum(buffer.size for buffer in buffers.values()) if buffers else 0

    def is_closing(self) -> bool:
        return self._has_sent_final_goaway and not self._streams

    def ping(self) -> None:
        self._send_ping(_PROBE_DATA)

    def shut_down(self) -> None:
        if not self._is_shutting_down:
            self._is_shutting_down = True
            self._connection.close(_NO_ERROR, _STREAM_MAX)
            self._send_ping()

    def _translate(self, event: "zttp.Event", events: list[Event]) -> None:
        match event:
            case zttp.RstStream():
                if event.stream_id in self._streams:
                    self._remove_stream(event.stream_id)
                    events.append(Reset(event.stream_id, event.error_code))
                self._count_reset(event.stream_id)
            case zttp.Ping():
                if event.ack and event.data == _PING_DATA and self._is_shutting_down:
                    self._send_final_goaway()
            case zttp.GoAway():
                self._is_shutting_down = True
                self._send_final_goaway()
            case _:
                pass

    def _begin(self, request: zttp.Request, events: list[Event]) -> None:
        stream = self._last_stream = request.stream_id
        if self._has_sent_final_goaway:
            self._connection.stream(stream).reset(_REFUSED_STREAM)
            return
        self._streams[stream] = self._connection.stream(stream)
        self._receiving.add(stream)
        events.append(request_head(request, stream))
        if request.end_stream:
            self._end(stream, events)

    def _end(self, stream: int, events: list[Event]) -> None:
        if stream in self._receiving:
            self._receiving.discard(stream)
            events.append(End(stream))

    def _reject_head(self, events: list[Event]) -> bool:
        """Responds with 431 and returns True if a parse error was caused by oversized headers.

        zttp can still send after such an error, but can no longer receive. Complete requests
        therefore still get their responses, and incomplete ones are refused.
        """
        output = self._connection.data_to_send()
        before = output[:-_GOAWAY_BYTES]
        goaway = output[-_GOAWAY_BYTES:]
        stream = int.from_bytes(goaway[-8:-4])
        code = int.from_bytes(goaway[-4:])
        if code != _ENHANCE_YOUR_CALM or stream <= self._last_stream:
            self._output.append(output)
            return False
        # zttp's GOAWAY is our only source for the stream id. Clear its error code, so that the
        # client doesn't fail its other open requests.
        goaway = goaway[:-4] + _NO_ERROR.to_bytes(4)
        self._output += [before, http2_rejection(HEAD_TOO_LARGE, stream), goaway]
        self._is_deaf = self._is_shutting_down = self._has_sent_final_goaway = True
        for incomplete in list(self._receiving):
            self._streams[incomplete].reset(_REFUSED_STREAM)
            self._remove_stream(incomplete)
            events.append(Reset(incomplete, _REFUSED_STREAM))
        return True

    def _count_reset(self, stream: int) -> None:
        """Retires the connection before either side's library can mistake resets for a flood."""
        if len(self._reset_streams) < RESETS_PER_CONNECTION_MAX:
            self._reset_streams.add(stream)
        if len(self._reset_streams) == RESETS_PER_CONNECTION_MAX:
            self.shut_down()

    def _send_final_goaway(self) -> None:
        if not self._has_sent_final_goaway:
            self._has_sent_final_goaway = True
            self._connection.close(_NO_ERROR)

    def _on_sent(self, stream: int) -> None:
        if stream in self._receiving:
            # We responded before the request was complete, so tell the client to stop sending.
            self._streams[stream].reset(_NO_ERROR)
            self._count_reset(stream)
        self._remove_stream(stream)

    def _remove_stream(self, stream: int) -> None:
        self._streams.pop(stream, None)
        if self._send_buffers:
            self._send_buffers.pop(stream, None)
        self._responding.discard(stream)
        self._receiving.discard(stream)


def _opening_frames(role: int, streams_max: int | None) -> bytes:
    """Returns the SETTINGS and WINDOW_UPDATE frames to send after zttp's own preface.

    zttp advertises 64 KiB windows, which limits a distant peer to 64 KiB per round trip. It does
    accept more data if we advertise larger windows ourselves. ``streams_max`` limits the peer's
    concurrent streams.
    """
    settings = _SETTING_INITIAL_WINDOW_SIZE.to_bytes(2) + STREAM_WINDOW_BYTES.to_bytes(4)
    if role == zttp.CLIENT:  # zttp treats a pushed response as an error, but doesn't forbid it.
        settings += _SETTING_ENABLE_PUSH.to_bytes(2) + bytes(4)
    if streams_max is not None:
        settings += _SETTING_MAX_CONCURRENT_STREAMS.to_bytes(2) + streams_max.to_bytes(4)
    return len(settings).to_bytes(3) + b"\x04" + bytes(5) + settings + _WINDOW_UPDATE


def _merge_chunks(chunks: dict[int, list[bytes]], events: list[Event]) -> None:
    """Merges each stream's buffered DATA frames into one ``Body`` event.

    Dispatching the event accounts for most of the cost of a frame.
    """
    for stream, data in chunks.items():
        events.append(Body(stream, b"".join(data)))  # a single chunk isn't copied
    chunks.clear()


def _with_http_scheme(head: bytes) -> bytes:
    position = head.find(_SCHEME_HTTPS, _FRAME_HEADER_BYTES)
    if position < 0:
        raise AssertionError("the pinned zttp writes :scheme as a literal")
    size = int.from_bytes(head[:3]) - 1
    return b"".join(
        (
            size.to_bytes(3),
            head[3:position],
            _SCHEME_HTTP,
            head[position + len(_SCHEME_HTTPS) :],
        )
    )
