"""A request with the means to respond to it, and the application that does."""

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from perdure.web.codec_interface import Headers, RequestHead

_JSON = (b"content-type", b"application/json")
_DIGITS_MAX = 18  # more than any limit; Python refuses to parse thousands of digits


def address_of(peername: Any) -> str:
    """Returns the text for a socket's address as a transport reports it."""
    return f"{peername[0]}:{peername[1]}" if peername else ""


class Responder(Protocol):
    """The connection on which a request arrived."""

    @property
    def is_http2(self) -> bool: ...

    def respond(self, stream: int, status: int, headers: Headers, body: bytes) -> None: ...

    def begin(self, stream: int, status: int, headers: Headers) -> None: ...

    def write(self, stream: int, data: bytes) -> None: ...

    def write_at_once(self, stream: int, data: bytes) -> None: ...

    def end(self, stream: int, trailers: Headers | None) -> None: ...

    def consumed(self, size: int) -> None: ...

    def get_extra_info(self, name: str) -> Any: ...

    def detach(self) -> asyncio.Transport | None: ...

    def abort_response(self, stream: int) -> None: ...

    def is_writable(self, stream: int) -> bool: ...


class Exchange:
    """A complete request, and the means to respond to it once.

    A response is sent whole (``respond``) or streamed: ``begin``, ``write`` while ``is_writable``,
    then ``end``. A streamed response that can't be completed is ended by ``abort``. Calls after the
    end have no effect.

    The body is complete, unless the server's ``on_head`` has called ``stream_body``. If it has
    called ``hold``, the application gets the request after ``resume``.

    ``caller`` and ``client_address`` belong to the application: ``on_head`` can keep the identity
    of the client there, and its address if the connection is that of a proxy.

    ``on_disconnect`` is called if the client disconnects before the response is complete.
    ``on_writable`` is called when ``is_writable`` has returned False and may return True again.
    """

    __slots__ = (
        "_connection",
        "_stream",
        "body",
        "caller",
        "client_address",
        "headers",
        "is_finished",
        "is_held",
        "is_started",
        "method",
        "on_body_end",
        "on_data",
        "on_disconnect",
        "on_resume",
        "on_writable",
        "target",
    )

    def __init__(self, connection: Responder, head: RequestHead) -> None:
        self._connection = connection
        self._stream = head.stream
        self.method = head.method.decode("latin-1")
        self.target = head.target.decode("latin-1")
        self.headers = head.headers
        self.body = b""
        self.caller: Any = None
        self.client_address = ""
        self.is_finished = self.is_started = self.is_held = False
        self.on_resume: Callable[[], None] | None = None
        self.on_data: Callable[[bytes], None] | None = None
        self.on_body_end: Callable[[], None] | None = None
        self.on_disconnect: Callable[[], None] | None = None
        self.on_writable: Callable[[], None] | None = None

    @property
    def connection(self) -> Responder:
        """The connection on which the request arrived."""
        return self._connection

    @property
    def remote(self) -> str:
        """Address of the client, for log messages."""
        return address_of(self.get_extra_info("peername"))

    def header(self, name: bytes) -> bytes | None:
        """Returns the first value of a header; ``name`` is in lower case."""
        for known, value in self.headers:
            if known == name:
                return value
        return None

    def content_length(self) -> int:
        """Returns the body's length as the request declares it, or 0."""
        digits = (self.header(b"content-length") or b"").lstrip(b"0")[:_DIGITS_MAX]
        return int(digits) if digits.isdigit() else 0

    @property
    def is_http2(self) -> bool:
        """True if both sides can send at the same time."""
        return self._connection.is_http2

    def stream_body(self, on_data: Callable[[bytes], None], on_end: Callable[[], None]) -> None:
        """Makes the body arrive in pieces. Call this from the server's ``on_head``.

        Each piece must be reported to ``consumed`` once it is processed: the connection isn't read
        while too much is outstanding.
        """
        self.on_data, self.on_body_end = on_data, on_end

    def hold(self) -> None:
        """Keeps the request from the application. Call this from the server's ``on_head``."""
        self.is_held = True

    def resume(self) -> None:
        """Passes a held request on, as soon as its body is complete."""
        self.is_held = False
        if self.on_resume is not None and not self.is_finished:
            self.on_resume()

    def get_extra_info(self, name: str) -> Any:
        """Returns a detail of the connection, as ``asyncio.BaseTransport.get_extra_info``."""
        return self._connection.get_extra_info(name)

    def consumed(self, size: int) -> None:
        """Reports ``size`` bytes of a streamed body as processed."""
        self._connection.consumed(size)

    def respond(self, status: int, headers: Headers, body: bytes = b"") -> None:
        """Sends a complete response; the headers for length and date are added."""
        if not self.is_finished and not self.is_started:
            self.release()
            self._connection.respond(self._stream, status, headers, body)

    def reject(self, status: int, message: str) -> None:
        """Responds with an error to a request that the application never sees."""
        body = f'{{"code":{status},"message":"{message}"}}'.encode()
        self.respond(status, [_JSON], body)

    @property
    def is_writable(self) -> bool:
        """True while the client keeps up with the response.

        More may be written all the same. It is buffered, and counts towards the server's limit.
        """
        return self._connection.is_writable(self._stream)

    def begin(self, status: int, headers: Headers) -> None:
        """Begins a streamed response; the header for the date is added.

        The status must be one that allows a body.
        """
        if not self.is_finished and not self.is_started:
            self.is_started = True
            self._connection.begin(self._stream, status, headers)

    def write(self, data: bytes) -> None:
        """Sends a chunk of a streamed response."""
        if self.is_started and not self.is_finished and data:
            self._connection.write(self._stream, data)

    def write_at_once(self, data: bytes) -> None:
        """Like ``write``, but the system has the data before this returns, if it takes it."""
        if self.is_started and not self.is_finished and data:
            self._connection.write_at_once(self._stream, data)

    def end(self, trailers: Headers | None = None) -> None:
        """Completes a streamed response. Only HTTP/2 sends the trailers."""
        if self.is_started and not self.is_finished:
            self.release()
            self._connection.end(self._stream, trailers)

    def abort(self) -> None:
        """Aborts a streamed response, so that the client can't take it for a complete one."""
        if self.is_started and not self.is_finished:
            self.release()
            self._connection.abort_response(self._stream)

    def upgrade(self, headers: Headers) -> asyncio.Transport | None:
        """Answers with 101, and returns the connection for another protocol.

        The client waits for the first bytes of that. None: it has gone, or speaks HTTP/2.
        """
        if self.is_finished or self.is_started or self.is_http2:
            return None
        self.release()
        transport = self._connection.detach()
        if transport is not None:
            lines = [b"HTTP/1.1 101 Switching Protocols", *(b"%b: %b" % field for field in headers)]
            transport.write(b"\r\n".join([*lines, b"", b""]))
        return transport

    def release(self) -> None:
        """Marks the exchange as finished, and drops its callbacks.

        They usually refer back to it, and the cycle would keep its payloads in memory.
        """
        self.is_finished = True
        self.on_data = self.on_body_end = self.on_disconnect = self.on_writable = None
        self.on_resume = None

    def disconnect(self) -> None:
        """Called when the client has disconnected: notifies the application."""
        if not self.is_finished:
            on_disconnect = self.on_disconnect
            self.release()
            if on_disconnect is not None:
                on_disconnect()


class Application(Protocol):
    """Responds to exchanges, at once or later, on the event loop."""

    @property
    def body_bytes_max(self) -> int:
        """The limit for the body of a request."""
        ...

    def on_exchange(self, exchange: Exchange) -> None:
        """Called with each complete request."""
        ...

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        """Called when a body exceeds ``body_bytes_max``.

        ``is_declared``: by its declared length, before it arrived.
        """
        ...
