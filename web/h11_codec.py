"""An HTTP/1 codec based on ``h11``, which is pure Python and slow, but mature."""

import h11

from perdure.core.limits import HEADER_LIST_BYTES_MAX
from perdure.web.codec_interface import (
    BODILESS,
    Body,
    Broken,
    End,
    Event,
    Headers,
    RequestHead,
    ResponseHead,
    check_fields,
    has_length,
)
from perdure.web.error_responses import HEAD_TOO_LARGE


class Client:
    """An HTTP/1.1 client codec. It handles one request at a time, each with a new stream id."""

    http_version = "HTTP/1.1"

    def __init__(self, is_secure: bool) -> None:
        self.streams_max = 1
        self.held = ()
        self._connection = h11.Connection(
            h11.CLIENT, max_incomplete_event_size=HEADER_LIST_BYTES_MAX
        )
        self._stream = 0
        self._output: list[bytes] = []
        self._is_broken = False

    def start(self) -> None:
        pass

    def can_open(self) -> bool:
        return self._connection.our_state is h11.IDLE and not self._is_broken

    def open(self, method: bytes, target: bytes, authority: bytes, headers: Headers) -> int:
        check_fields(headers)
        fields = [(b"host", authority), *headers]
        if method not in BODILESS and not has_length(headers):
            fields.append((b"transfer-encoding", b"chunked"))
        try:
            request = h11.Request(method=method, target=target, headers=fields)
        except h11.LocalProtocolError as error:
            raise ValueError(str(error)) from error
        self._stream += 1
        self._send(request)
        return self._stream

    def send(self, stream: int, data: bytes) -> None:
        if data and stream == self._stream and self._connection.our_state is h11.SEND_BODY:
            self._send(h11.Data(data=data))

    def end(self, stream: int) -> None:
        if stream == self._stream and self._connection.our_state is h11.SEND_BODY:
            self._send(h11.EndOfMessage())
            self._finish_cycle()

    def reset(self, stream: int) -> None:
        if stream == self._stream and self._connection.our_state is not h11.IDLE:
            self._is_broken = True

    def pending_bytes(self, stream: int) -> int:
        return 0

    def resume(self, stream: int) -> None:
        """Does nothing: HTTP/1.1 has no flow control."""

    def receive(self, data: bytes) -> list[Event]:
        events: list[Event] = []
        if data and self._connection.our_state is h11.IDLE:
            self._is_broken = True
            return [Broken("a response without a request", 400)]
        if not data:
            self._is_broken = True
        try:
            self._connection.receive_data(data)
            while True:
                event = self._connection.next_event()
                match event:
                    case h11.Response():
                        head = ResponseHead(self._stream, event.status_code, list(event.headers))
                        events.append(head)
                    case h11.Data():
                        events.append(Body(self._stream, bytes(event.data)))
                    case h11.EndOfMessage():
                        if self._connection.our_state is not h11.DONE:
                            self._is_broken = True
                        events.append(End(self._stream))
                        self._finish_cycle()
                        return events
                    case h11.InformationalResponse():
                        pass
                    case _:
                        return events
        except (h11.RemoteProtocolError, RuntimeError) as error:
            self._is_broken = True
            events.append(_broken(error))
        return events

    def is_reusable(self) -> bool:
        final = (h11.MUST_CLOSE, h11.CLOSED, h11.ERROR)
        connection = self._connection
        return not (
            self._is_broken or connection.our_state in final or connection.their_state in final
        )

    def ping(self) -> bool:
        return False

    def output(self) -> bytes:
        data = b"".join(self._output)
        self._output.clear()
        return data

    def _send(self, event: h11.Event) -> None:
        data = self._connection.send(event)
        if data:
            self._output.append(data)

    def _finish_cycle(self) -> None:
        if self._connection.our_state is h11.DONE and self._connection.their_state is h11.DONE:
            # Trailing bytes would be mistaken for the response to the next request.
            self._is_broken = self._is_broken or bool(self._connection.trailing_data[0])
            self._connection.start_next_cycle()


class Server:
    """An HTTP/1.x server codec. It handles one request at a time, each with a new stream id."""

    http_version = "HTTP/1.1"
    reset_count = 0

    def __init__(self) -> None:
        self._connection = _connect()
        self._stream = 0
        self._output: list[bytes] = []
        self._is_busy = False
        self._is_closing = False
        self._is_head = False

    def start(self) -> None:
        pass

    def receive(self, data: bytes) -> list[Event]:
        try:
            self._connection.receive_data(data)
        except RuntimeError:
            return []  # Data arrived after EOF.
        if not self._is_busy:
            self._skip_empty_lines()
        return self._events()

    def send_continue(self, stream: int) -> None:
        self._send(h11.InformationalResponse(status_code=100, headers=[]))

    def respond(self, stream: int, status: int, headers: Headers, body: bytes) -> list[Event]:
        if not self._is_busy or stream != self._stream:
            return []
        check_fields(headers)
        if self._connection.their_state is h11.SEND_BODY or self._is_closing:
            headers = [*headers, (b"connection", b"close")]
        self._send(h11.Response(status_code=status, headers=headers))
        if body and not self._is_head:
            self._send(h11.Data(data=body))
        return self._finish()

    def begin(self, stream: int, status: int, headers: Headers) -> None:
        if not self._is_busy or stream != self._stream:
            return
        check_fields(headers)
        if self._connection.their_state is h11.SEND_BODY or self._is_closing:
            headers = [*headers, (b"connection", b"close")]
        self._send(h11.Response(status_code=status, headers=headers))

    def send(self, stream: int, data: bytes) -> None:
        if self._is_busy and stream == self._stream and data and not self._is_head:
            self._send(h11.Data(data=data))

    def end(self, stream: int, trailers: Headers | None = None) -> list[Event]:
        if not self._is_busy or stream != self._stream:
            return []
        return self._finish()

    def abort_response(self, stream: int) -> bool:
        if not self._is_busy or stream != self._stream:
            return False
        self._is_busy, self._is_closing = False, True
        return self._connection.their_http_version == b"1.0"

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
        data = b"".join(self._output)
        self._output.clear()
        return data

    def _finish(self) -> list[Event]:
        self._send(h11.EndOfMessage())
        self._is_busy = False
        if (
            self._connection.our_state is not h11.DONE
            or self._connection.their_state is not h11.DONE
        ):
            self._is_closing = True
            return []
        self._connection.start_next_cycle()
        self._skip_empty_lines()
        return self._events()

    def _skip_empty_lines(self) -> None:
        """Skips blank lines before a request, because some clients send one after a body."""
        data, is_ended = self._connection.trailing_data
        if data.startswith((b"\r", b"\n")):
            self._connection = _connect()
            if rest := data.lstrip(b"\r\n"):
                self._connection.receive_data(rest)
            if is_ended:
                self._connection.receive_data(b"")

    def _send(self, event: h11.Event) -> None:
        data = self._connection.send(event)
        if data:
            self._output.append(data)

    def _events(self) -> list[Event]:
        events: list[Event] = []
        try:
            while True:
                event = self._connection.next_event()
                match event:
                    case h11.Request() if _size(event) > HEADER_LIST_BYTES_MAX:
                        events.append(HEAD_TOO_LARGE)
                        return events
                    case h11.Request() if _has_two_lengths(event):
                        events.append(
                            Broken("the request has both content-length and transfer-encoding", 400)
                        )
                        return events
                    case h11.Request():
                        self._stream += 1
                        self._is_busy = True
                        self._is_head = event.method == b"HEAD"
                        waits = self._connection.they_are_waiting_for_100_continue
                        head = RequestHead(
                            self._stream, event.method, event.target, list(event.headers), waits
                        )
                        events.append(head)
                    case h11.Data():
                        events.append(Body(self._stream, bytes(event.data)))
                    case h11.EndOfMessage():
                        events.append(End(self._stream))
                    case _:
                        return events
        except h11.RemoteProtocolError as error:
            events.append(_broken(error))
            return events


def _connect() -> h11.Connection:
    return h11.Connection(h11.SERVER, max_incomplete_event_size=HEADER_LIST_BYTES_MAX)


def _has_two_lengths(request: h11.Request) -> bool:
    """Returns whether a request has both Content-Length and Transfer-Encoding.

    h11 ignores the length but a proxy may not, which would allow request smuggling.
    """
    return {b"content-length", b"transfer-encoding"} <= {name for name, _ in request.headers}


def _size(request: h11.Request) -> int:
    return len(request.target) + sum(len(name) + len(value) for name, value in request.headers)


def _broken(error: Exception) -> Broken:
    is_too_large = isinstance(error, h11.RemoteProtocolError) and error.error_status_hint == 431
    return HEAD_TOO_LARGE if is_too_large else Broken(str(error), 400)
