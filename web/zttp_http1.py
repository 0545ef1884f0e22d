"""An HTTP/1 codec based on the native ``zttp`` library.

zttp rejects messages with 100 or more headers, or with a line over 16 KiB. When the server receives
such a request, it hands the connection over to ``h11``.
"""

import zttp

from perdure.web.codec_interface import (
    BODILESS,
    Body,
    Broken,
    End,
    Event,
    HandOver,
    Headers,
    RequestHead,
    ResponseHead,
    has_length,
)
from perdure.web.zttp_events import STATUS_MAX, broken, is_too_large, lowered, request_head

_LINE_END = b"\r\n"
_HEAD_END = 2 * _LINE_END


class Client:
    """An HTTP/1.1 client codec. It handles one request at a time, each with a new stream id."""

    http_version = "HTTP/1.1"

    def __init__(self, is_secure: bool) -> None:
        self.streams_max = 1
        self.held = ()
        self._connection = zttp.Connection(zttp.CLIENT)
        self._stream = 0
        self._is_busy = False
        self._is_request_sent = True
        self._is_received = True
        self._is_broken = False

    def start(self) -> None:
        pass

    def can_open(self) -> bool:
        return not self._is_busy and not self._is_broken

    def open(self, method: bytes, target: bytes, authority: bytes, headers: Headers) -> int:
        fields = [(b"host", authority), *headers]
        if method not in BODILESS and not has_length(headers):
            fields.append((b"transfer-encoding", b"chunked"))
        try:
            self._connection.send_request(method, target, b"1.1", fields)
        except zttp.LocalProtocolError as error:
            raise ValueError(str(error)) from error
        self._stream += 1
        self._is_busy, self._is_request_sent, self._is_received = True, False, False
        return self._stream

    def send(self, stream: int, data: bytes) -> None:
        if data and stream == self._stream and not self._is_request_sent:
            self._connection.send_data(data)

    def end(self, stream: int) -> None:
        if stream == self._stream and not self._is_request_sent:
            self._connection.end_message()
            self._is_request_sent = True
            self._finish_cycle()

    def reset(self, stream: int) -> None:
        if stream == self._stream and self._is_busy:
            self._is_broken = True

    def pending_bytes(self, stream: int) -> int:
        return 0

    def resume(self, stream: int) -> None:
        """Does nothing: HTTP/1.1 has no flow control."""

    def receive(self, data: bytes) -> list[Event]:
        events: list[Event] = []
        if data and not self._is_busy:
            self._is_broken = True
            return [Broken("a response without a request", 400)]
        if not data:
            self._is_broken = True
        try:
            self._connection.receive_data(data)
            while self._is_busy:
                event = self._connection.next_event()
                match event:
                    case zttp.Data():
                        events.append(Body(self._stream, event.data))
                    case zttp.Response():
                        if event.status_code == 101:
                            self._is_broken = True
                            return [
                                *events,
                                Broken("a protocol switch that was not requested", 400),
                            ]
                        if event.status_code >= 200:
                            headers = lowered(event.headers)
                            head = ResponseHead(self._stream, event.status_code, headers)
                            events.append(head)
                    case zttp.EndOfMessage():
                        self._is_received = True
                        if self._connection.should_close() or not self._is_request_sent:
                            self._is_broken = True
                        events.append(End(self._stream))
                        self._finish_cycle()
                        if self._is_broken:
                            return events
                    case _:
                        return events
        except zttp.ProtocolError as error:
            self._is_broken = True
            events.append(broken(error))
        return events

    def is_reusable(self) -> bool:
        return not self._is_broken

    def ping(self) -> bool:
        return False

    def output(self) -> bytes:
        return self._connection.data_to_send()

    def _finish_cycle(self) -> None:
        if self._is_request_sent and self._is_received and not self._is_broken:
            self._is_busy = False
            self._connection.start_next_cycle()
            # Trailing bytes would be mistaken for the response to the next request.
            self._is_broken = not isinstance(self._connection.next_event(), zttp.NeedData)


class Server:
    """An HTTP/1.x server codec. It handles one request at a time, each with a new stream id."""

    http_version = "HTTP/1.1"
    reset_count = 0

    def __init__(self) -> None:
        self._connection = zttp.Connection(zttp.SERVER)
        self._stream = 0
        self._is_received = True
        self._is_closing = False
        self._is_busy = False
        self._is_head = False
        self._is_http10 = False
        self._unframed_body: list[bytes] = []
        self._earlier_output: list[bytes] = []  # Saved by ``_replace_connection``.
        # The next request's bytes so far, for a handover to h11. This is None if we can't tell
        # where the request starts, because the parser doesn't report how much it has consumed.
        self._head: list[bytes] | None = []
        # Whether the input so far ends at a request boundary, ignoring trailing empty lines.
        self._is_at_end = True
        self._has_empty_line = False
        self._last_bytes = b""

    def start(self) -> None:
        pass

    def receive(self, data: bytes) -> list[Event]:
        if self._head is not None:
            if data and not self._head:
                # Some clients send an empty line after a body (RFC 9112, 2.2).
                data = data.lstrip(_LINE_END)
                if not data:
                    return []
                if self._has_empty_line:
                    self._replace_connection()
            self._head.append(data)
        try:
            self._connection.receive_data(data)
        except zttp.ProtocolError as error:
            return [self._reject(error)]
        events = self._events()
        self._find_end(data, events)
        return events

    def send_continue(self, stream: int) -> None:
        self._connection.send_informational(100)

    def respond(self, stream: int, status: int, headers: Headers, body: bytes) -> list[Event]:
        if not self._is_busy or stream != self._stream:
            return []
        # The connection can't be reused if part of the request is unread.
        is_last = self._is_closing or not self._is_received
        fields = headers
        if is_last:
            fields = [*headers, (b"connection", b"close")]
        elif self._is_http10 and not self._connection.should_close():
            # Without this header, an HTTP/1.0 client waits for the connection to close.
            fields = [*headers, (b"connection", b"keep-alive")]
        try:
            self._connection.send_response(min(status, STATUS_MAX), fields)
        except zttp.LocalProtocolError as error:
            raise ValueError(str(error)) from error
        self._is_closing = is_last
        if body and not self._is_head:
            self._connection.send_data(body)
        self._connection.end_message()
        return self._finish()

    def begin(self, stream: int, status: int, headers: Headers) -> None:
        if not self._is_busy or stream != self._stream:
            return
        is_last = self._is_closing or self._is_http10 or not self._is_received
        fields = [*headers, (b"connection", b"close")] if is_last else list(headers)
        if not self._is_http10:
            fields.append((b"transfer-encoding", b"chunked"))
        try:
            self._connection.send_response(min(status, STATUS_MAX), fields)
        except zttp.LocalProtocolError as error:
            raise ValueError(str(error)) from error
        self._is_closing = is_last

    def send(self, stream: int, data: bytes) -> None:
        if not self._is_busy or stream != self._stream or not data or self._is_head:
            return
        if self._is_http10:
            self._unframed_body.append(data)  # zttp doesn't support close-delimited bodies.
        else:
            self._connection.send_data(data)

    def end(self, stream: int, trailers: Headers | None = None) -> list[Event]:
        if not self._is_busy or stream != self._stream:
            return []
        if not self._is_http10:
            self._connection.end_message()
        return self._finish()

    def abort_response(self, stream: int) -> bool:
        if not self._is_busy or stream != self._stream:
            return False
        self._is_busy, self._is_closing = False, True
        return self._is_http10

    def pending_bytes(self, stream: int) -> int:
        return 0

    def unsent_bytes(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self._is_closing and not self._is_busy

    def ping(self) -> None:
        pass

    def shut_down(self) -> None:
        self._is_closing = True

    def output(self) -> bytes:
        data = self._connection.data_to_send()
        if self._earlier_output or self._unframed_body:
            data = b"".join((*self._earlier_output, data, *self._unframed_body))
            self._earlier_output.clear()
            self._unframed_body.clear()
        return data

    def _finish(self) -> list[Event]:
        self._is_busy = False
        if self._is_closing or self._connection.should_close():
            self._is_closing = True
            return []
        self._connection.start_next_cycle()
        events = self._events()
        if not events and self._is_at_end:
            self._head = []  # the parser has no data left
        return events

    def _events(self) -> list[Event]:
        events: list[Event] = []
        try:
            while True:
                event = self._connection.next_event()
                if type(event) is zttp.Request:
                    self._stream += 1
                    self._is_busy = True
                    self._head = None
                    self._is_head = event.method == b"HEAD"
                    self._is_http10 = event.http_version == b"1.0"
                    self._is_received = event.end_stream
                    events.append(request_head(event, self._stream))
                    if event.end_stream:
                        events.append(End(self._stream))
                elif type(event) is zttp.Data:
                    events.append(Body(self._stream, event.data))
                elif type(event) is zttp.EndOfMessage:
                    self._is_received = True
                    events.append(End(self._stream))
                else:
                    return events
        except zttp.ProtocolError as error:
            events.append(self._reject(error))
            return events

    def _find_end(self, data: bytes, events: list[Event]) -> None:
        """Records whether the input so far ends at a request boundary, which zttp doesn't report.

        A request can be handed over to h11 only if we know where it starts. Headers and chunked
        bodies end with an empty line, and other bodies are measured by length.
        """
        self._last_bytes = (self._last_bytes + data[-4:])[-4:]
        size = 0
        if events and type(events[0]) is RequestHead:
            size = data.find(_HEAD_END) + len(_HEAD_END)
        for event in events:
            if type(event) is Body:
                size += len(event.data)
        rest = data[size:]
        was_at_end = bool(events) or self._is_at_end
        self._has_empty_line = was_at_end and rest != b"" and not rest.strip(_LINE_END)
        self._is_at_end = self._last_bytes == _HEAD_END or self._has_empty_line or not rest

    def _replace_connection(self) -> None:
        """Resets the parser to discard an empty line that would corrupt the next request."""
        self._has_empty_line = False
        self._earlier_output.append(self._connection.data_to_send())
        self._connection = zttp.Connection(zttp.SERVER)

    def _reject(self, error: zttp.ProtocolError) -> Event:
        if self._head is None or not is_too_large(error):
            return broken(error)
        from perdure.web import h11_codec  # most connections never need it

        return HandOver(h11_codec.Server(), b"".join(self._head))
