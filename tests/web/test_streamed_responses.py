"""Streamed responses, with all pairs of codecs: complete, slow, and aborted by either side."""

import asyncio

import pytest
from tests.support.polling import until
from tests.web.codec_pair import CODECS, VERSIONS
from tests.web.loopback import (
    MIB,
    Echo,
    Listener,
    connect,
    http_client,
    origin_at,
    run,
    send_request,
    serving,
)

from perdure.core.limits import RESPONSE_PENDING_BYTES_HIGH
from perdure.web.exchange import Exchange
from perdure.web.server import HttpServer, ServerLimits

over_server_codecs = pytest.mark.parametrize("codec", CODECS)
over_client_codecs = pytest.mark.parametrize("client_codec", CODECS)
over_versions = pytest.mark.parametrize("version", VERSIONS)

_CHUNK = bytes(range(256)) * 64
_REQUEST = b"%s / HTTP/%s\r\nhost: a\r\n\r\n"


class Producer(Echo):
    """Streams a response in chunks while the client reads them."""

    def __init__(self, chunk_count: int = 0, is_deferred: bool = False) -> None:
        super().__init__(is_deferred=is_deferred)
        self.chunk_count = chunk_count
        self.written = 0
        self.blocked_count = 0

    def respond(self, exchange: Exchange) -> None:
        exchange.begin(200, [(b"content-type", b"text/plain")])
        exchange.on_writable = lambda: self.produce(exchange)
        self.produce(exchange)

    def produce(self, exchange: Exchange) -> None:
        while self.written < self.chunk_count:
            if not exchange.is_writable:
                self.blocked_count += 1
                return
            exchange.write(_CHUNK)
            self.written += 1
        exchange.end()


def _begin(app: Echo, index: int = 0) -> Exchange:
    """Begins the response to a deferred request, and writes one chunk."""
    exchange = app.exchanges[index]
    exchange.begin(200, [])
    exchange.write(b"first")
    return exchange


def _unsent(server: HttpServer) -> int:
    """Returns the bytes that clients have not read yet."""
    return sum(connection.measure() for connection in server.connections)


@over_server_codecs
@over_client_codecs
@over_versions
def test_chunks_arrive_as_they_are_written(codec: str, client_codec: str, version: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app, codec) as (server, port), http_client(client_codec) as client:
            listener = send_request(client, origin_at(port, version), b"hello")
            await until(lambda: bool(app.exchanges))
            exchange = _begin(app)
            await until(lambda: bytes(listener.body) == b"first")
            assert (listener.status, listener.is_ended) == (200, False)
            names = [name for name, _ in listener.headers]
            assert names.count(b"date") == 1 and b"content-length" not in names
            assert server.statistics().streaming == 1
            exchange.write(b"")
            exchange.write(b" second")
            exchange.end()
            await listener.done.wait()
            assert listener.is_ended and bytes(listener.body) == b"first second"
            exchange.write(b"too late")
            exchange.abort()
            again = send_request(client, origin_at(port, version), b"again")
            await until(lambda: len(app.exchanges) == 2)
            app.respond(app.exchanges[1])
            await again.done.wait()
            assert bytes(again.body) == b"again"
            found = server.statistics()
            assert (found.streaming, found.aborted, found.exchanges, found.accepted) == (0, 0, 0, 1)
            assert app.disconnected == []

    run(work)


@pytest.mark.slow
@over_server_codecs
@over_client_codecs
@over_versions
def test_slow_reader_blocks_its_producer(codec: str, client_codec: str, version: str) -> None:
    async def work() -> None:
        app = Producer(chunk_count=16 * MIB // len(_CHUNK))
        async with serving(app, codec) as (server, port), http_client(client_codec) as client:
            listener = Listener(is_consuming=False)
            send_request(client, origin_at(port, version), listener=listener)
            await until(lambda: app.blocked_count > 0)
            peak, seen = 0, -1
            while seen < app.written:  # until the kernel's buffers are full, too
                seen = app.written
                await asyncio.sleep(0.02)
                peak = max(peak, server.statistics().unsent_bytes)
            assert app.written < app.chunk_count
            assert 0 < peak <= RESPONSE_PENDING_BYTES_HIGH + MIB
            listener.is_consuming = True
            listener.stream.consumed(len(listener.body))
            await listener.done.wait()
            assert bytes(listener.body) == _CHUNK * app.chunk_count
            await until(lambda: _unsent(server) == 0)

    run(work)


@over_server_codecs
@over_client_codecs
@over_versions
def test_client_sees_that_a_response_was_aborted(
    codec: str, client_codec: str, version: str
) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app, codec) as (server, port), http_client(client_codec) as client:
            listener = send_request(client, origin_at(port, version))
            await until(lambda: bool(app.exchanges))
            exchange = _begin(app)
            await until(lambda: bytes(listener.body) == b"first")
            exchange.abort()
            await listener.done.wait()
            assert listener.failure is not None and not listener.is_ended
            found = server.statistics()
            assert (found.aborted, found.streaming, found.exchanges) == (1, 0, 0)
            again = send_request(client, origin_at(port, version), b"again")
            await until(lambda: len(app.exchanges) == 2)
            app.respond(app.exchanges[1])
            await again.done.wait()
            assert bytes(again.body) == b"again"

    run(work)


@over_server_codecs
@over_versions
def test_application_is_notified_of_a_disconnect(codec: str, version: str) -> None:
    async def work() -> None:
        app = Producer(chunk_count=64 * MIB // len(_CHUNK))
        async with serving(app, codec) as (server, port), http_client() as client:
            listener = Listener(is_consuming=False)
            send_request(client, origin_at(port, version), listener=listener)
            await until(lambda: app.blocked_count > 0)
            listener.stream.reset()
            await until(lambda: app.disconnected == app.exchanges)
            written = app.written
            app.exchanges[0].write(_CHUNK)
            assert app.exchanges[0].is_finished and not app.exchanges[0].is_writable
            await until(lambda: _unsent(server) == 0)
            assert (server.statistics().streaming, app.written) == (0, written)

    run(work)


@pytest.mark.slow
@over_server_codecs
@over_versions
def test_client_that_does_not_read_is_disconnected(codec: str, version: str) -> None:
    async def work() -> None:
        app = Producer(chunk_count=64 * MIB // len(_CHUNK))
        limits = ServerLimits(response_stall_ms=200)
        async with serving(app, codec, limits) as (server, port), http_client() as client:
            send_request(client, origin_at(port, version), listener=Listener(is_consuming=False))
            await until(lambda: app.blocked_count > 0)
            await until(lambda: app.disconnected == app.exchanges)
            assert _unsent(server) == 0

    run(work, steady=True)


@over_server_codecs
def test_streams_share_a_connection(codec: str) -> None:
    """An unread stream doesn't block another one."""

    async def work() -> None:
        app = Producer(chunk_count=MIB // len(_CHUNK))
        app.is_deferred = True
        async with serving(app, codec) as (server, port), http_client() as client:
            slow = Listener(is_consuming=False)
            send_request(client, origin_at(port), listener=slow)
            quick = send_request(client, origin_at(port))
            await until(lambda: len(app.exchanges) == 2)
            started = _begin(app, 0)
            app.respond(app.exchanges[1])
            await quick.done.wait()
            assert bytes(quick.body) == _CHUNK * app.chunk_count
            started.end()
            await slow.done.wait()
            assert (bytes(slow.body), server.statistics().accepted) == (b"first", 1)

    run(work)


async def _connect_and_send(
    port: int, data: bytes
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await connect(port)
    writer.write(data)
    return reader, writer


@over_server_codecs
def test_http10_response_is_not_chunked(codec: str) -> None:
    async def work() -> None:
        app = Producer(chunk_count=3)
        async with serving(app, codec) as (_, port):
            reader, _ = await _connect_and_send(port, _REQUEST % (b"GET", b"1.0"))
            head, _, body = (await reader.read()).partition(b"\r\n\r\n")
            assert b"chunked" not in head and b"connection: close" in head.lower()
            assert body == _CHUNK * 3

    run(work)


@over_server_codecs
def test_http10_client_sees_an_abort_as_a_reset(codec: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app, codec) as (_, port):
            reader, _ = await _connect_and_send(port, _REQUEST % (b"GET", b"1.0"))
            await until(lambda: bool(app.exchanges))
            exchange = _begin(app)
            await reader.readuntil(b"first")
            exchange.abort()
            with pytest.raises(ConnectionResetError):
                await reader.read()

    run(work)


@over_server_codecs
def test_head_gets_no_body(codec: str) -> None:
    async def work() -> None:
        app = Producer(chunk_count=3)
        async with serving(app, codec) as (_, port):
            reader, writer = await _connect_and_send(port, _REQUEST % (b"HEAD", b"1.1"))
            await reader.readuntil(b"\r\n\r\n")
            app.written = app.chunk_count
            writer.write(_REQUEST % (b"GET", b"1.1"))
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 200")
            assert await reader.readexactly(5) == b"0\r\n\r\n"

    run(work)


@over_server_codecs
def test_pipelined_requests_get_their_responses(codec: str) -> None:
    async def work() -> None:
        app = Producer(chunk_count=2)
        async with serving(app, codec) as (_, port):
            reader, _ = await _connect_and_send(port, _REQUEST % (b"GET", b"1.1") * 3)
            for _ in range(3):
                app.written = 0
                await reader.readuntil(b"\r\n0\r\n\r\n")
            assert len(app.exchanges) == 3

    run(work)


@over_server_codecs
@over_versions
def test_invalid_response_header_gives_status_500(codec: str, version: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app, codec) as (server, port), http_client() as client:
            listener = send_request(client, origin_at(port, version))
            await until(lambda: bool(app.exchanges))
            app.exchanges[0].begin(200, [(b"x-bad", b"a\r\nb: c")])
            app.exchanges[0].write(b"nowhere to go")
            await listener.done.wait()
            assert (listener.status, bytes(listener.body)) == (500, b"")
            assert app.disconnected == app.exchanges
            assert server.statistics().exchanges == 0

    run(work)


@over_server_codecs
@over_versions
def test_close_waits_for_a_streamed_response(codec: str, version: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app, codec) as (server, port), http_client() as client:
            listener = send_request(client, origin_at(port, version))
            await until(lambda: bool(app.exchanges))
            exchange = _begin(app)
            closing = asyncio.ensure_future(server.aclose(5.0))
            await until(lambda: bytes(listener.body) == b"first")
            exchange.write(b" last")
            exchange.end()
            await closing
            await listener.done.wait()
            assert listener.is_ended and bytes(listener.body) == b"first last"

    run(work)
