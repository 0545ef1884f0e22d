"""An in-memory transport between an HTTP client and an application in the same process.

As with a real connection, the client gets a ``RequestStream`` and the application gets an
``Exchange``. Events are delivered through the event loop, so neither side is called reentrantly.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from perdure.core.limits import STREAM_PENDING_BYTES_HIGH
from perdure.web.codec_interface import Headers, RequestHead
from perdure.web.exchange import Application, Exchange
from perdure.web.request_stream import RequestStream, StreamFailure, StreamListener

_STREAM = 1  # Each request has its own virtual connection.
_ENDED = StreamFailure("lost", "the application has ended")


class InProcessServer:
    """Serves an application to clients in the same process.

    ``on_head`` is called as soon as a request's headers arrive, and may choose to stream the body.
    Without it, the application sees only complete requests. ``caller`` is the client's identity, if
    known, and becomes ``Exchange.caller`` for every request.
    """

    def __init__(
        self,
        application: Application,
        on_head: Callable[[Exchange], None] | None = None,
        caller: object = None,
    ) -> None:
        self.application = application
        self.caller = caller
        self.on_head = on_head
        self._open: dict[RequestStream, ClientSide] = {}
        self._is_closed = False

    def open(
        self, method: str, target: str, headers: Headers, listener: StreamListener
    ) -> RequestStream:
        """Starts a request, and returns a stream to write its body to."""
        stream = RequestStream((method.encode(), target.encode(), headers), listener)
        if self._is_closed:
            asyncio.get_running_loop().call_soon(stream.fail, _ENDED)
            return stream
        client = self._open[stream] = ClientSide(self, stream)
        stream.attach(client, _STREAM, "HTTP/2.0")
        return stream

    def close(self) -> None:
        """Fails all current and future requests, because the application is shutting down."""
        self._is_closed = True
        for stream in [*self._open]:
            self.forget(stream)
            stream.fail(_ENDED)

    def disconnect(self) -> None:
        """Fails all current requests, but continues to accept new ones."""
        for stream, client in [*self._open.items()]:
            client.disconnect()
            stream.fail(_ENDED)

    def pass_on(self, client: "ClientSide", event: Callable[[], None], data: bytes = b"") -> None:
        """Schedules ``event``, a callback that delivers part of a response to the client.

        ``data`` is the body chunk being delivered, if any, for subclasses to inspect.
        """
        client.call_soon(event)

    def forget(self, stream: RequestStream) -> None:
        """Stops tracking a stream that has ended."""
        self._open.pop(stream, None)


class _Flow:
    """Flow control for one direction, based on the bytes sent but not yet processed."""

    def __init__(self) -> None:
        self.on_writable: Callable[[], None] | None = None
        self.unread = 0
        self._is_blocked = False

    def is_writable(self, _: object = None) -> bool:
        """Returns whether the sender may write more. If not, ``on_writable`` is called later.

        The unused argument lets both sides expose this directly as their ``is_writable`` method.
        """
        self._is_blocked = self.unread >= STREAM_PENDING_BYTES_HIGH
        return not self._is_blocked

    def consumed(self, size: int) -> None:
        self.unread -= size
        if self._is_blocked and self.unread < STREAM_PENDING_BYTES_HIGH:
            self._is_blocked = False
            if self.on_writable is not None:
                asyncio.get_running_loop().call_soon(self.on_writable)


class ClientSide:
    """The ``StreamConnection`` for the client side of an in-process request."""

    def __init__(self, server: InProcessServer, stream: RequestStream) -> None:
        self.requests, self.responses = _Flow(), _Flow()
        self.requests.on_writable = self._notify_writable
        self.consumed = self.responses.consumed
        self.is_writable = self.requests.is_writable
        self.call_soon = asyncio.get_running_loop().call_soon
        self._in_process = server
        self._stream = stream
        self._server = _ServerSide(server, self, stream)
        self.call_soon(self._server.begin_request)

    def send(self, number: int, data: bytes) -> None:
        self.requests.unread += len(data)
        self.call_soon(self._server.receive, data)

    def end(self, number: int) -> None:
        self.call_soon(self._server.end_request)

    def reset(self, stream: RequestStream) -> None:
        stream.finish()
        self.disconnect()

    def disconnect(self) -> None:
        """Notifies the application that the client has disconnected."""
        self._in_process.forget(self._stream)
        self.call_soon(self._server.disconnect)

    def _notify_writable(self) -> None:
        if not self._stream.is_closed:
            self._stream.listener.on_writable()

    # --- Events of the response -------------------------------------------------------------------

    def on_response(self, status: int, headers: Headers) -> None:
        if not self._stream.is_closed:
            self._stream.listener.on_response(status, headers)

    def on_body(self, data: bytes) -> None:
        if not self._stream.is_closed:
            self._stream.received(data)

    def on_end(self, trailers: Headers) -> None:
        self._release()
        if not self._stream.is_closed:
            self._stream.trailers = trailers
            self._stream.finish()
            self._in_process.forget(self._stream)
            self._stream.listener.on_end()

    def on_aborted(self) -> None:
        self._release()
        self._in_process.forget(self._stream)
        self._stream.fail(StreamFailure("lost", "the application aborted its response"))

    def _release(self) -> None:
        """Breaks the reference cycle with the server side."""
        self._server.release()
        del self._server


class _ServerSide:
    """The ``Responder`` for the application side of an in-process request."""

    def __init__(self, server: InProcessServer, client: ClientSide, stream: RequestStream) -> None:
        method, target, headers = stream.head
        self.is_http2 = server.on_head is not None
        self._server = server
        self._client = client
        self.consumed = client.requests.consumed
        self.is_writable = client.responses.is_writable
        head = RequestHead(_STREAM, method, target, headers, expects_continue=False)
        self._exchange: Exchange | None = Exchange(self, head)
        self._exchange.caller = server.caller
        self._body = bytearray()
        self._has_ended = False
        client.responses.on_writable = self._notify_writable

    # --- Events of the request --------------------------------------------------------------------

    def begin_request(self) -> None:
        exchange, application = self._exchange, self._server.application
        if exchange is None:
            return
        if self._server.on_head is not None:
            self._server.on_head(exchange)
        is_whole = exchange.on_data is None and not exchange.is_finished
        if is_whole and exchange.content_length() > application.body_bytes_max:
            application.on_oversize(exchange, is_declared=True)

    def receive(self, data: bytes) -> None:
        exchange = self._exchange
        if self._has_ended or exchange is None or exchange.is_finished:
            return
        if exchange.on_data is not None:
            exchange.on_data(data)
            return
        self._body += data
        self._client.requests.consumed(len(data))
        if len(self._body) > self._server.application.body_bytes_max:
            self._server.application.on_oversize(exchange, is_declared=False)

    def end_request(self) -> None:
        exchange = self._exchange
        if self._has_ended or exchange is None or exchange.is_finished:
            return
        self._has_ended = True
        if exchange.on_body_end is not None:
            exchange.on_body_end()
        else:
            exchange.body = bytes(self._body)
            self._server.application.on_exchange(exchange)

    def disconnect(self) -> None:
        self._has_ended = True
        if self._exchange is not None:
            self._exchange.disconnect()
            self.release()

    def release(self) -> None:
        """Drops the exchange and its callbacks after the response, to break reference cycles."""
        if self._exchange is not None:
            self._exchange.release()
            self._exchange = None
        self._client.requests.on_writable = self._client.responses.on_writable = None

    def _notify_writable(self) -> None:
        exchange = self._exchange
        if exchange is not None and not exchange.is_finished and exchange.on_writable is not None:
            exchange.on_writable()

    # --- The response -----------------------------------------------------------------------------

    def respond(self, stream: int, status: int, headers: Headers, body: bytes) -> None:
        self.begin(stream, status, headers)
        if body:
            self.write(stream, body)
        self.end(stream, None)

    def begin(self, stream: int, status: int, headers: Headers) -> None:
        client = self._client
        self._server.pass_on(client, partial(client.on_response, status, headers))

    def write(self, stream: int, data: bytes) -> None:
        client = self._client
        client.responses.unread += len(data)
        self._server.pass_on(client, partial(client.on_body, data), data)

    write_at_once = write

    def end(self, stream: int, trailers: Headers | None) -> None:
        self._server.pass_on(self._client, partial(self._client.on_end, trailers or []))

    def abort_response(self, stream: int) -> None:
        self._server.pass_on(self._client, self._client.on_aborted)

    def detach(self) -> None:
        """Returns None, because there is no transport."""

    def get_extra_info(self, name: str) -> None:
        """Returns None, because there is no transport."""
