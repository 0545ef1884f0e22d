"""The HTTP server over loopback: malformed and hostile requests must not affect other clients."""

import socket
import sys
import tracemalloc
from contextlib import closing, suppress
from unittest.mock import Mock

import hpack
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

from perdure.web.codec_interface import RequestHead
from perdure.web.exchange import Exchange
from perdure.web.request_bodies import IncomingExchange
from perdure.web.server import ServerLimits
from perdure.web.socket_options import configure

over_server_codecs = pytest.mark.parametrize("codec", CODECS)
over_versions = pytest.mark.parametrize("version", VERSIONS)

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\x00\x00\x00\x04" + bytes(5)
_FIELDS = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/")]
_END_STREAM, _END_HEADERS = 1, 4
_PING = b"\x00\x00\x08\x06" + bytes(13)
_WIDE = 2**30  # a window larger than any response


def _head(stream: int, flags: int, *more: tuple[bytes, bytes]) -> bytes:
    block = hpack.Encoder().encode([*_FIELDS, *more])
    return _frame(1, flags | _END_HEADERS, stream, block)


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


def test_content_length_with_thousands_of_digits() -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app) as (server, port):
            _, writer = await connect(port)
            writer.write(_PREFACE + _head(1, _END_STREAM))
            length = (b"content-length", b"0" * 5_000 + b"2")
            writer.write(_head(3, 0, length) + _frame(0, _END_STREAM, 3, b"hi"))
            writer.write(_head(5, _END_STREAM))
            await until(lambda: len(app.exchanges) == 3)
            assert [exchange.body for exchange in app.exchanges] == [b"", b"hi", b""]
            assert not app.disconnected
            assert len(server.connections) == 1

    run(work)


@over_server_codecs
def test_http10_gets_no_interim_response(codec: str) -> None:
    async def work() -> None:
        async with serving(Echo(), codec) as (_, port):
            reader, writer = await connect(port)
            writer.write(b"POST / HTTP/1.0\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\nhi")
            assert (await reader.read()).startswith(b"HTTP/1.1 200")

    run(work)


@over_server_codecs
def test_server_closes_cleanly_after_a_violation_of_http2(codec: str) -> None:
    async def work() -> None:
        async with serving(Echo(), codec) as (server, port):
            reader, writer = await connect(port)
            writer.write(_PREFACE + _frame(3, 0, 1, bytes(4)))  # a reset of an unknown stream
            await reader.read()
            await server.aclose(0.0)
            assert not [one for one in server.connections if one.is_connected]

    run(work)


@pytest.mark.slow
def test_unread_ping_responses_are_bounded() -> None:
    async def work() -> None:
        limits = ServerLimits(buffered_bytes_max=MIB)
        async with serving(Echo(), limits=limits) as (server, port):
            _, writer = await connect(port)
            writer.write(_PREFACE)
            with suppress(ConnectionError):
                for _ in range(400):
                    writer.write(_PING * 4_000)
                    await writer.drain()
                    assert server.unsent_bytes < 2 * MIB
            await until(lambda: not server.connections)

    run(work)


@pytest.mark.slow
def test_pings_do_not_extend_the_timeout_of_unread_responses() -> None:
    async def work() -> None:
        app = Echo()
        app.response_body = b"x" * (16 * MIB)
        limits = ServerLimits(response_stall_ms=150)
        async with serving(app, limits=limits) as (server, port):
            _, writer = await connect(port)
            window = _frame(4, 0, 0, b"\x00\x04" + _WIDE.to_bytes(4))
            writer.write(_PREFACE + window + _frame(8, 0, 0, _WIDE.to_bytes(4)))
            writer.write(_head(1, _END_STREAM))
            await until(lambda: server.unsent_bytes > 0)

            def is_disconnected() -> bool:
                writer.write(_PING)
                return not server.connections

            await until(is_disconnected)

    run(work, steady=True)


@pytest.mark.slow
def test_small_chunks_of_a_body_take_little_memory() -> None:
    head = RequestHead(1, b"POST", b"/", [], False)
    incoming = IncomingExchange(Exchange(Mock(), head), 0.0)
    chunks = [b"%05d" % number for number in range(50_000)]
    chunks[20_000] = b"large" * 1_000
    tracemalloc.start()
    for chunk in chunks:
        incoming.add(bytes(bytearray(chunk)), 1.0)  # a new object, as parsers make them
    taken, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert incoming.body() == b"".join(chunks)
    assert taken < 2 * incoming.size


@pytest.mark.skipif(sys.platform != "linux", reason="the options have other names elsewhere")
def test_tcp_keep_alive_detects_a_vanished_client_within_a_minute() -> None:
    async def work() -> None:
        with closing(socket.create_server(("127.0.0.1", 0))) as listener:
            _, writer = await connect(listener.getsockname()[1])
            configure(writer.transport)
            sock = writer.get_extra_info("socket")

            def option_value(option: int) -> int:
                return int(sock.getsockopt(socket.IPPROTO_TCP, option))

            http_client = option_value(socket.TCP_KEEPINTVL) * option_value(socket.TCP_KEEPCNT)
            assert option_value(socket.TCP_KEEPIDLE) + http_client <= 60

    run(work)


@over_versions
def test_stalled_large_body_does_not_block_other_requests(version: str) -> None:
    async def work() -> None:
        limits = ServerLimits(buffered_bytes_max=MIB)
        async with serving(Echo(), limits=limits) as (server, port), http_client() as client:
            stalled = Listener()
            origin = origin_at(port, version)
            stalled.stream = client.open(origin, "POST", "/", [], stalled)
            stalled.stream.write(b"x" * (MIB - 10))
            await until(lambda: server.receiving_bytes == MIB - 10)
            for _ in range(3):
                small = send_request(client, origin, b"small but more than ten")
                await small.done.wait()
                assert small.status == 200
            await stalled.done.wait()
            assert stalled.status == 503
            assert server.receiving_bytes == 0

    run(work)
