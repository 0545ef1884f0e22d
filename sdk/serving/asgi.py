"""Serves an ``App`` through ASGI, for example with uvicorn, FastAPI or Django.

Over HTTP/2, a running invocation can exchange messages with the perdure server. Over HTTP/1.1, the
invocation suspends whenever it needs a reply, and resumes in a new request.
"""

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from perdure.core.limits import RESPONSE_PENDING_BYTES_HIGH, STEP_GRACE_MS
from perdure.sdk.serving.endpoint import Endpoint
from perdure.web.codec_interface import Headers, RequestHead
from perdure.web.exchange import Exchange

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


class AsgiAdapter:
    """Wraps an ``Endpoint`` as an ASGI application."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        match scope["type"]:
            case "http":
                await _Request(self._endpoint, scope).run(receive, send)
            case "lifespan":
                await self._run_lifespan(receive, send)
            case kind:
                raise ValueError(f"perdure serves only HTTP, not ASGI scopes of type {kind}")

    async def _run_lifespan(self, receive: Receive, send: Send) -> None:
        while True:
            message = await receive()
            if message["type"] == "lifespan.startup":
                await send({"type": "lifespan.startup.complete"})
            else:
                await self._endpoint.aclose(STEP_GRACE_MS / 1000)
                await send({"type": "lifespan.shutdown.complete"})
                return


class _Request:
    """Adapts one ASGI request to the ``web.exchange.Responder`` interface."""

    def __init__(self, endpoint: Endpoint, scope: Message) -> None:
        self.is_http2 = scope["http_version"].startswith("2")
        self._endpoint = endpoint
        self._call_soon = asyncio.get_running_loop().call_soon
        target = scope.get("raw_path") or scope["path"].encode()
        head = RequestHead(
            1, scope["method"].encode(), target, list(scope["headers"]), expects_continue=False
        )
        self._exchange = Exchange(self, head)
        self._body = bytearray()
        self._unsent_bytes, self._is_blocked = 0, False
        self._response: asyncio.Queue[Message | None] = asyncio.Queue()  # None aborts it

    async def run(self, receive: Receive, send: Send) -> None:
        self._call_soon(self._endpoint.on_head, self._exchange)
        reading = asyncio.ensure_future(self._read(receive))
        try:
            is_open = True
            while is_open:
                message = await self._response.get()
                if message is None:
                    raise ConnectionError(
                        "the attempt was aborted before its response was complete"
                    )
                await send(message)
                self._on_sent(len(message.get("body", b"")))
                is_open = message["type"] == "http.response.start" or message["more_body"]
        finally:
            reading.cancel()
            self._call_soon(self._release)

    def _release(self) -> None:
        """Disconnects the exchange and frees the request body.

        This object and its exchange form a reference cycle, so the body would otherwise stay in
        memory until the next garbage collection.
        """
        self._exchange.disconnect()
        self._exchange.body = b""
        self._body.clear()

    async def _read(self, receive: Receive) -> None:
        while True:
            message = await receive()
            if message["type"] == "http.disconnect":
                self._call_soon(self._exchange.disconnect)
                return
            if data := message.get("body"):
                self._call_soon(self._on_data, data)
            if not message.get("more_body"):
                self._call_soon(self._on_end)

    def _on_data(self, data: bytes) -> None:
        if self._exchange.is_finished:
            return
        if self._exchange.on_data is not None:
            self._exchange.on_data(data)
            return
        self._body += data
        if len(self._body) > self._endpoint.body_bytes_max:
            self._endpoint.on_oversize(self._exchange, is_declared=False)

    def _on_end(self) -> None:
        if self._exchange.on_body_end is not None:
            self._exchange.on_body_end()
        elif not self._exchange.is_finished:
            self._exchange.body = bytes(self._body)
            self._endpoint.on_exchange(self._exchange)

    # --- web.exchange.Responder -------------------------------------------------------------------

    def respond(self, stream: int, status: int, headers: Headers, body: bytes) -> None:
        size = (b"content-length", b"%d" % len(body))
        self.begin(stream, status, [*headers, size])
        self._put(body, more_body=False)

    def begin(self, stream: int, status: int, headers: Headers) -> None:
        self._response.put_nowait(
            {"type": "http.response.start", "status": status, "headers": headers}
        )

    def write(self, stream: int, data: bytes) -> None:
        self._put(data, more_body=True)

    write_at_once = write

    def end(self, stream: int, trailers: Headers | None) -> None:
        self._put(b"", more_body=False)

    def abort_response(self, stream: int) -> None:
        """Makes the ASGI server close the connection before the end of the response."""
        self._response.put_nowait(None)

    def is_writable(self, stream: int) -> bool:
        self._is_blocked = self._unsent_bytes >= RESPONSE_PENDING_BYTES_HIGH
        return not self._is_blocked

    def consumed(self, size: int) -> None:
        """Does nothing, because the ASGI server handles flow control for the request body."""

    def detach(self) -> None:
        """Does nothing, because the connection can't be taken over from the ASGI server."""

    def get_extra_info(self, name: str) -> None:
        """Returns None: only the ASGI server knows the details of the connection."""

    def _on_sent(self, size: int) -> None:
        self._unsent_bytes -= size
        if self._is_blocked and self._unsent_bytes < RESPONSE_PENDING_BYTES_HIGH:
            self._is_blocked = False
            if self._exchange.on_writable is not None:
                self._call_soon(self._exchange.on_writable)

    def _put(self, data: bytes, *, more_body: bool) -> None:
        self._unsent_bytes += len(data)
        self._response.put_nowait(
            {"type": "http.response.body", "body": data, "more_body": more_body}
        )
