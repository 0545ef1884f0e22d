"""An HTTP server and client over loopback, with an application and listeners that record events."""

import asyncio
import select
import socket
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any

import pytest
import uvloop
from tests.support.polling import until
from tests.support.steady_loop import run_steadily

from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_client_codec, make_server_codec
from perdure.web.connection_pool import ClientLimits, HttpClient
from perdure.web.in_process import InProcessServer
from perdure.web.name_resolution import Resolve, resolve_host
from perdure.web.request_stream import Origin, RequestStream, StreamFailure
from perdure.web.server import Exchange, HttpServer, ServerLimits

MIB = 1024 * 1024
DEADLINE_SECONDS = 60.0  # only what is broken takes so long, also on a busy machine
_writers: list[asyncio.StreamWriter] = []


def run(work: Callable[[], Coroutine[Any, Any, None]], *, steady: bool = False) -> None:
    """Runs a test with a time limit, by default on uvloop, as in production.

    Pass ``steady`` if the test would fail when a short timeout fires early. It then runs on a
    ``SteadyLoop``.
    """

    async def bounded() -> None:
        try:
            async with asyncio.timeout(DEADLINE_SECONDS):
                await work()
        finally:
            while _writers:
                writer = _writers.pop()
                writer.transport.abort()
                with suppress(OSError):
                    await writer.wait_closed()

    (run_steadily if steady else uvloop.run)(bounded())


async def connect(port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Opens a raw connection; ``run`` closes it if the test does not."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    _writers.append(writer)
    return reader, writer


class Echo:
    """Responds with the body it got: at once, or (``is_deferred``) when ``respond`` is called."""

    def __init__(self, body_bytes_max: int = 32 * MIB, is_deferred: bool = False) -> None:
        self.body_bytes_max = body_bytes_max
        self.is_deferred = is_deferred
        self.exchanges: list[Exchange] = []
        self.disconnected: list[Exchange] = []
        self.response_body: bytes | None = None

    def on_exchange(self, exchange: Exchange) -> None:
        self.exchanges.append(exchange)
        exchange.on_disconnect = lambda: self.disconnected.append(exchange)
        if not self.is_deferred:
            self.respond(exchange)

    def respond(self, exchange: Exchange) -> None:
        body = self.response_body if self.response_body is not None else exchange.body
        exchange.respond(200, [(b"content-type", b"text/plain")], body)

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        exchange.respond(413, [], b"declared" if is_declared else b"grown")


class Listener:
    """Records a stream's events; ``done`` is set at its end."""

    def __init__(self, is_consuming: bool = True) -> None:
        self.is_consuming = is_consuming
        self.status = 0
        self.headers: Headers = []
        self.body = bytearray()
        self.failure: StreamFailure | None = None
        self.is_ended = False
        self.writable_count = 0
        self.done = asyncio.Event()
        self.stream: RequestStream

    def on_response(self, status: int, headers: Headers) -> None:
        self.status, self.headers = status, headers

    def on_body(self, data: bytes) -> None:
        self.body += data
        if self.is_consuming:
            self.stream.consumed(len(data))

    def on_end(self) -> None:
        assert not self.done.is_set(), "nothing follows the end"
        self.is_ended = True
        self.done.set()

    def on_failed(self, failure: StreamFailure) -> None:
        assert not self.done.is_set(), "nothing follows the end"
        self.failure = failure
        self.done.set()

    def on_writable(self) -> None:
        self.writable_count += 1


def send_request(
    client: HttpClient,
    origin: Origin,
    body: bytes = b"",
    method: str = "POST",
    listener: Listener | None = None,
) -> Listener:
    """Sends a complete send_request; returns its listener."""
    listener = listener or Listener()
    headers = [(b"content-type", b"text/plain")]
    listener.stream = client.open(origin, method, "/echo", headers, listener)
    if body:
        listener.stream.write(body)
    listener.stream.end()
    return listener


@asynccontextmanager
async def serving(
    application: Echo,
    codec: str = "zttp",
    limits: ServerLimits | None = None,
    streams_max: int | None = None,
) -> AsyncGenerator[tuple[HttpServer, int]]:
    make_codec = partial(make_server_codec, codec, streams_max=streams_max)
    server = HttpServer(application, make_codec, SystemClock(), limits)
    port = await server.listen("127.0.0.1", 0)
    try:
        yield server, port
    finally:
        await server.aclose(0.0)
        await until(lambda: not server.connections)


@asynccontextmanager
async def http_client(
    codec: str = "zttp",
    limits: ClientLimits | None = None,
    resolve: Resolve = resolve_host,
    in_process: Mapping[str, InProcessServer] | None = None,
) -> AsyncGenerator[HttpClient]:
    client = HttpClient(
        partial(make_client_codec, codec),
        SystemEntropy(),
        limits=limits,
        resolve=resolve,
        in_process=in_process,
    )
    try:
        yield client
    finally:
        client.close()
        await until(lambda: client.statistics().connections == 0)


def origin_at(port: int, version: str | None = "HTTP/2.0", scheme: str = "http") -> Origin:
    return Origin(scheme, "127.0.0.1", port, version)


@contextmanager
def silent_endpoint(host: str = "127.0.0.1", port: int = 0) -> Iterator[tuple[str, int]]:
    """Yields an address that answers nothing: its queue of new connections is full."""
    if sys.platform != "linux":
        pytest.skip("relies on how Linux handles a full listen backlog")
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind((host, port))
        listener.listen(0)
        is_full = False
        while not is_full:
            sock = stack.enter_context(socket.socket())
            sock.setblocking(False)
            sock.connect_ex(listener.getsockname())
            is_full = not select.select([], [sock], [], 0)[1]
        yield listener.getsockname()
