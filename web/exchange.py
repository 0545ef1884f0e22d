"""The interface between the HTTP server and its applications."""

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from perdure.web.codec_interface import Headers, RequestHead

_JSON = (b"content-type", b"application/json")
_DIGITS_MAX = 18  # more than any limit; Python refuses to parse thousands of digits


def address_of(peername: Any) -> str:
    """Formats a transport's peer name as ``host:port``."""
    return f"{peername[0]}:{peername[1]}" if peername else ""


class Responder(Protocol):
    """The connection interface that an ``Exchange`` uses to send its response."""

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
    """An HTTP request, with methods for sending a single response.

    Send a complete response with ``respond``. To stream one instead, call ``begin``, ``write``
    while ``is_writable`` is true, and finish with ``end`` or ``abort``. Further calls after the
    response has finished are ignored.

    By default, the application receives the request once its body is complete. The server's
    ``on_head`` callback can call ``stream_body`` to receive the body incrementally, or ``hold`` to
    delay the request until ``resume`` is called.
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
        # For the application's use: the client's identity, and its address if it is behind a proxy.
        self.caller: Any = None
        self.client_address = ""
        self.is_finished = self.is_started = self.is_held = False
        self.on_resume: Callable[[], None] | None = None
        self.on_data: Callable[[bytes], None] | None = None
        self.on_body_end: Callable[[], None] | None = None
        # Called if the client disconnects before the response is complete.
        self.on_disconnect: Callable[[], None] | None = None
        # Called when writing can resume after ``is_writable`` was false.
        self.on_writable: Callable[[], None] | None = None

    @property
    def connection(self) -> Responder:
        """The connection on which the request arrived."""
        return self._connection

    @property
    def remote(self) -> str:
        """The peer's address as ``host:port``, for log messages. It is empty if unknown."""
        return address_of(self.get_extra_info("peername"))

    def header(self, name: bytes) -> bytes | None:
        """Returns the first value of a header. ``name`` must be lowercase."""
        for known, value in self.headers:
            if known == name:
                return value
        return None

    def content_length(self) -> int:
        """Returns the declared Content-Length, or 0 if it is missing or invalid."""
        digits = (self.header(b"content-length") or b"").lstrip(b"0")[:_DIGITS_MAX]
        return int(digits) if digits.isdigit() else 0

    @property
    def is_http2(self) -> bool:
        """True for HTTP/2, which supports full-duplex streaming."""
        return self._connection.is_http2

    def stream_body(self, on_data: Callable[[bytes], None], on_end: Callable[[], None]) -> None:
        """Streams the request body to callbacks. Call this from the server's ``on_head``.

        Call ``consumed`` after processing each chunk. The server stops reading while too much data
        is unprocessed.
        """
        self.on_data, self.on_body_end = on_data, on_end

    def hold(self) -> None:
        """Delays dispatching the request until ``resume`` is called. Call this from ``on_head``."""
        self.is_held = True

    def resume(self) -> None:
        """Undoes ``hold``, so that the application gets the request once its body is complete."""
        self.is_held = False
        if self.on_resume is not None and not self.is_finished:
            self.on_resume()

    def get_extra_info(self, name: str) -> Any:
        """Returns connection details, like ``asyncio.BaseTransport.get_extra_info``."""
        return self._connection.get_extra_info(name)

    def consumed(self, size: int) -> None:
        """Marks ``size`` bytes of a streamed request body as processed, so more can be read."""
        self._connection.consumed(size)

    def respond(self, status: int, headers: Headers, body: bytes = b"") -> None:
        """Sends a complete response, adding the Content-Length and Date headers."""
        if not self.is_finished and not self.is_started:
            self.release()
            self._connection.respond(self._stream, status, headers, body)

    def reject(self, status: int, message: str) -> None:
        """Responds with a JSON error of the form ``{"code": status, "message": message}``.

        ``message`` is inserted without escaping, so it must be safe inside a JSON string.
        """
        body = f'{{"code":{status},"message":"{message}"}}'.encode()
        self.respond(status, [_JSON], body)

    @property
    def is_writable(self) -> bool:
        """True while the client is keeping up with the response.

        If you read this while it is false, ``on_writable`` is called once the client catches up.
        You can still write in the meantime, but the data is buffered and counts towards the
        server's memory limit.
        """
        return self._connection.is_writable(self._stream)

    def begin(self, status: int, headers: Headers) -> None:
        """Starts a streamed response, adding the Date header.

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
        """Like ``write``, but tries to pass the data to the kernel before returning."""
        if self.is_started and not self.is_finished and data:
            self._connection.write_at_once(self._stream, data)

    def end(self, trailers: Headers | None = None) -> None:
        """Completes a streamed response. Only HTTP/2 sends the trailers."""
        if self.is_started and not self.is_finished:
            self.release()
            self._connection.end(self._stream, trailers)

    def abort(self) -> None:
        """Aborts a streamed response, so that the client can't mistake it for a complete one."""
        if self.is_started and not self.is_finished:
            self.release()
            self._connection.abort_response(self._stream)

    def upgrade(self, headers: Headers) -> asyncio.Transport | None:
        """Responds with 101 Switching Protocols, and returns the detached transport.

        The client is expected to wait for the server to speak first in the new protocol. Returns
        None if the client has disconnected or is using HTTP/2.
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

        The callbacks usually reference the exchange, and the cycle would keep its payloads in
        memory.
        """
        self.is_finished = True
        self.on_data = self.on_body_end = self.on_disconnect = self.on_writable = None
        self.on_resume = None

    def disconnect(self) -> None:
        """Notifies the application that the client has disconnected."""
        if not self.is_finished:
            on_disconnect = self.on_disconnect
            self.release()
            if on_disconnect is not None:
                on_disconnect()


class Application(Protocol):
    """A request handler that runs on the event loop. It may respond immediately or later."""

    @property
    def body_bytes_max(self) -> int:
        """The maximum size of a request body."""
        ...

    def on_exchange(self, exchange: Exchange) -> None:
        """Called with each complete request."""
        ...

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        """Called when a request body exceeds ``body_bytes_max``.

        ``is_declared`` is true if Content-Length revealed this before the body arrived.
        """
        ...
