"""The HTTP server over loopback: versions, limits, timeouts and closing."""

import asyncio
import re
from contextlib import suppress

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

from perdure.web.server import ServerLimits

over_server_codecs = pytest.mark.parametrize("codec", CODECS)
over_versions = pytest.mark.parametrize("version", VERSIONS)


async def _exchange(port: int, data: bytes) -> bytes:
    """Sends data; returns what the server sends until it closes the connection."""
    reader, writer = await connect(port)
    writer.write(data)
    response = await reader.read()
    writer.close()
    return response


async def _read_response(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"content-length: (\d+)", head)
    assert length is not None
    return int(head.split(b" ")[1]), await reader.readexactly(int(length[1]))


@over_server_codecs
def test_one_port_serves_every_version(codec: str) -> None:
    async def work() -> None:
        async with serving(Echo(), codec) as (_, port), http_client() as client:
            for version in VERSIONS:
                listener = send_request(client, origin_at(port, version), b"hello")
                await listener.done.wait()
                assert (listener.status, bytes(listener.body)) == (200, b"hello")
                names = [name for name, _ in listener.headers]
                assert names.count(b"content-length") == names.count(b"date") == 1
            response = await _exchange(port, b"POST / HTTP/1.0\r\ncontent-length: 2\r\n\r\nhi")
            assert response.startswith(b"HTTP/1.1 200")
            assert response.endswith(b"\r\n\r\nhi")

    run(work)


@over_server_codecs
def test_pipelined_requests_are_answered_in_order(codec: str) -> None:
    async def work() -> None:
        async with serving(Echo(), codec) as (_, port):
            reader, writer = await connect(port)
            request = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\n%04d"
            writer.write(b"".join(request % number for number in range(500)))
            for number in range(500):
                assert await _read_response(reader) == (200, b"%04d" % number)
            writer.close()

    run(work)


@pytest.mark.slow
@over_server_codecs
def test_pipelining_client_that_does_not_read_is_not_read(codec: str) -> None:
    async def work() -> None:
        app = Echo()
        app.response_body = b"x" * MIB
        async with serving(app, codec) as (server, port):
            reader, writer = await connect(port)
            writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n" * 200)
            await until(lambda: server.unsent_bytes > 0)
            seen = -1
            while seen < len(app.exchanges):
                seen = len(app.exchanges)
                await asyncio.sleep(0.05)  # let the socket's buffers fill
            assert seen < 40
            assert server.unsent_bytes <= 2 * MIB
            for _ in range(200):
                assert await _read_response(reader) == (200, app.response_body)
            writer.close()

    run(work)


@over_server_codecs
def test_declared_oversize_body_is_refused_before_it_is_sent(codec: str) -> None:
    async def work() -> None:
        async with serving(Echo(body_bytes_max=10), codec) as (_, port):
            reader, writer = await connect(port)
            writer.write(
                b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 11\r\nexpect: 100-continue\r\n\r\n"
            )
            assert await _read_response(reader) == (413, b"declared")
            assert await reader.read() == b""
            writer.close()

    run(work)


@over_server_codecs
def test_client_that_keeps_sending_gets_the_refusal(codec: str) -> None:
    async def work() -> None:
        async with serving(Echo(body_bytes_max=1000), codec) as (_, port):
            reader, writer = await connect(port)
            writer.write(b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n")
            for _ in range(200):
                writer.write(b"%x\r\n%s\r\n" % (8192, b"x" * 8192))
                await asyncio.sleep(0)
            assert await _read_response(reader) == (413, b"grown")
            writer.close()

    run(work)


@over_server_codecs
@over_versions
def test_oversize_chunked_body_is_refused(codec: str, version: str) -> None:
    async def work() -> None:
        async with (
            serving(Echo(body_bytes_max=MIB), codec) as (server, port),
            http_client() as client,
        ):
            listener = send_request(client, origin_at(port, version), b"x" * (MIB + 1))
            await listener.done.wait()
            assert (listener.status, bytes(listener.body)) == (413, b"grown")
            fits = send_request(client, origin_at(port, version), b"x" * MIB)
            await fits.done.wait()
            assert fits.status == 200
            assert server.receiving_bytes == 0

    run(work)


@over_versions
def test_request_bodies_share_a_memory_limit(version: str) -> None:
    async def work() -> None:
        limits = ServerLimits(buffered_bytes_max=MIB)
        async with serving(Echo(), limits=limits) as (server, port), http_client() as client:
            listeners = [
                send_request(client, origin_at(port, version), b"x" * 700_000) for _ in range(4)
            ]
            for listener in listeners:
                await listener.done.wait()
            statuses = sorted(listener.status for listener in listeners)
            assert statuses[0] == 200
            assert set(statuses) <= {200, 503}
            assert server.receiving_bytes == 0
            alone = send_request(client, origin_at(port, version), b"x" * 700_000)
            await alone.done.wait()
            assert alone.status == 200

    run(work)


@pytest.mark.slow
def test_unread_responses_share_a_memory_limit() -> None:
    async def work() -> None:
        app = Echo()
        app.response_body = b"x" * (8 * MIB)
        limits = ServerLimits(buffered_bytes_max=20 * MIB)
        async with serving(app, limits=limits) as (server, port):
            writers: list[asyncio.StreamWriter] = []
            for _ in range(12):  # each leaves some megabytes in the buffers of its socket
                _, writer = await connect(port)
                writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n" * 3)
                writers.append(writer)
            await until(lambda: len(app.exchanges) >= 12)
            assert server.unsent_bytes <= 28 * MIB
            for writer in writers:
                writer.transport.abort()
            await until(lambda: server.unsent_bytes == 0)

    run(work)


def test_unread_http2_streams_share_a_memory_limit() -> None:
    async def work() -> None:
        app = Echo()
        app.response_body = b"x" * (4 * MIB)
        limits = ServerLimits(buffered_bytes_max=10 * MIB)
        async with serving(app, limits=limits) as (server, port), http_client() as client:
            slow = [
                send_request(client, origin_at(port), listener=Listener(is_consuming=False))
                for _ in range(30)
            ]
            await until(lambda: bool(app.exchanges) and not server.connections)
            assert server.unsent_bytes == 0
            for listener in slow:
                listener.is_consuming = True
                listener.stream.consumed(len(listener.body))
            for listener in slow:
                await listener.done.wait()
                assert listener.failure is not None
            listener = send_request(client, origin_at(port))
            await listener.done.wait()
            assert len(listener.body) == 4 * MIB

    run(work)


@pytest.mark.slow
@over_server_codecs
@over_versions
def test_slow_reader_gets_a_large_response_completely(codec: str, version: str) -> None:
    async def work() -> None:
        app = Echo()
        app.response_body = bytes(range(256)) * (32 * MIB // 256)
        async with serving(app, codec) as (server, port), http_client(codec) as client:
            listener = Listener(is_consuming=False)
            send_request(client, origin_at(port, version), listener=listener)
            await until(lambda: len(listener.body) >= 4 * MIB)
            assert len(listener.body) <= 6 * MIB
            assert server.unsent_bytes > 0
            listener.is_consuming = True
            listener.stream.consumed(len(listener.body))
            await listener.done.wait()
            assert bytes(listener.body) == app.response_body
            await until(lambda: server.unsent_bytes == 0)

    run(work)


@over_server_codecs
@over_versions
def test_application_is_notified_of_a_cancelled_request(codec: str, version: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app, codec) as (_, port), http_client() as client:
            listener = send_request(client, origin_at(port, version), b"wait for it")
            await until(lambda: bool(app.exchanges))
            assert not app.disconnected
            listener.stream.reset()
            await until(lambda: app.disconnected == app.exchanges)
            app.respond(app.exchanges[0])  # too late: has no effect
            again = send_request(client, origin_at(port, version), b"again")
            await until(lambda: len(app.exchanges) == 2)
            app.respond(app.exchanges[1])
            await again.done.wait()
            assert bytes(again.body) == b"again"
            assert len(app.disconnected) == 1

    run(work)


@over_server_codecs
def test_application_is_notified_of_a_lost_connection(codec: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app, codec) as (server, port):
            _, writer = await connect(port)
            writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            await until(lambda: bool(app.exchanges))
            writer.transport.abort()
            await until(lambda: app.disconnected == app.exchanges)
            _, writer = await connect(port)
            writer.write(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nhalf")
            await until(lambda: server.receiving_bytes == 4)
            writer.transport.abort()
            await until(lambda: server.receiving_bytes == 0)
            assert len(app.exchanges) == 1

    run(work)


@over_server_codecs
@over_versions
def test_close_waits_for_open_exchanges(codec: str, version: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app, codec) as (server, port), http_client() as client:
            listener = send_request(client, origin_at(port, version), b"slow")
            await until(lambda: bool(app.exchanges))
            closing = asyncio.create_task(server.aclose(10.0))
            await asyncio.sleep(0)
            assert not closing.done()
            app.respond(app.exchanges[0])
            await closing
            await listener.done.wait()
            assert bytes(listener.body) == b"slow"
            refused = send_request(client, origin_at(port, version))
            await refused.done.wait()
            assert refused.failure is not None
            assert refused.failure.kind == "connect"

    run(work)


@over_versions
def test_close_drops_exchanges_after_the_limit(version: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app) as (server, port), http_client() as client:
            listener = send_request(client, origin_at(port, version), b"never")
            await until(lambda: bool(app.exchanges))
            await server.aclose(0.05)
            await listener.done.wait()
            assert listener.failure is not None
            assert listener.failure.kind == "lost"
            assert app.disconnected == app.exchanges

    run(work)


@over_server_codecs
@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"complete nonsense\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nhost: a\r\nx: " + b"y" * 70_000 + b"\r\n\r\n", b"431"),
        (b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n", b"400"),
    ],
    ids=["nonsense", "large head", "bad chunk"],
)
def test_malformed_request_is_refused(codec: str, data: bytes, status: bytes) -> None:
    async def work() -> None:
        async with serving(Echo(), codec) as (server, port):
            response = await _exchange(port, data)
            assert response.startswith(b"HTTP/1.1 " + status), response
            await until(lambda: not server.connections)

    run(work)


@over_server_codecs
def test_garbage_after_the_http2_preface_closes_the_connection(codec: str) -> None:
    async def work() -> None:
        async with serving(Echo(), codec) as (server, port):
            await _exchange(port, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(9))
            await until(lambda: not server.connections)

    run(work)


@over_server_codecs
@pytest.mark.parametrize(
    "data",
    [b"PRI * HT", b"GET / HTTP/1.1\r\nhos", b"\r\n"],
    ids=["half a preface", "half a head", "empty line"],
)
def test_timeout_of_request_heads(codec: str, data: bytes) -> None:
    async def work() -> None:
        limits = ServerLimits(head_ms=80)
        async with serving(Echo(), codec, limits) as (server, port):
            reader, writer = await connect(port)
            writer.write(data)
            with suppress(ConnectionResetError):
                assert b"200" not in await reader.read()
            writer.close()
            await until(lambda: not server.connections)

    run(work)


@over_server_codecs
def test_timeout_of_stalled_request_bodies(codec: str) -> None:
    async def work() -> None:
        limits = ServerLimits(request_stall_ms=80)
        async with serving(Echo(), codec, limits) as (server, port):
            reader, writer = await connect(port)
            writer.write(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nhalf")
            status, _ = await _read_response(reader)
            assert status == 408
            assert await reader.read() == b""
            writer.close()
            assert server.receiving_bytes == 0

    run(work, steady=True)


@pytest.mark.slow
@over_versions
def test_timeout_of_unread_responses(version: str) -> None:
    async def work() -> None:
        app = Echo()
        app.response_body = b"x" * (16 * MIB)
        limits = ServerLimits(response_stall_ms=150)
        async with serving(app, limits=limits) as (server, port), http_client() as client:
            listener = Listener(is_consuming=False)
            send_request(client, origin_at(port, version), listener=listener)
            await until(lambda: server.unsent_bytes > 0)
            await until(lambda: not server.connections)
            assert server.unsent_bytes == 0
            listener.is_consuming = True
            listener.stream.consumed(len(listener.body))
            await listener.done.wait()
            assert listener.failure is not None
            assert listener.failure.kind == "lost"

    run(work, steady=True)


@over_server_codecs
@over_versions
def test_idle_connection_is_closed(codec: str, version: str) -> None:
    async def work() -> None:
        async with serving(Echo(), codec) as (server, port), http_client() as client:
            listener = send_request(client, origin_at(port, version))
            await listener.done.wait()
            (connection,) = server.connections
            connection.check(asyncio.get_running_loop().time() + 700)
            await until(lambda: not client.statistics().connections)
            again = send_request(client, origin_at(port, version))
            await again.done.wait()
            assert (again.status, server.statistics().accepted) == (200, 2)

    run(work)


def test_idle_connections_are_looked_for() -> None:
    async def work() -> None:
        async with serving(Echo(), limits=ServerLimits(idle_ms=1)) as (_, port):
            reader, _ = await connect(port)
            assert await reader.read() == b""

    run(work)


def test_connection_without_a_request_is_idle() -> None:
    """Load balancers open some in advance."""

    async def work() -> None:
        async with serving(Echo()) as (server, port):
            reader, _ = await connect(port)
            await until(lambda: bool(server.connections))
            (connection,) = server.connections
            now = asyncio.get_running_loop().time()
            connection.check(now + 600)
            assert connection.is_connected
            connection.check(now + 700)
            assert await reader.read() == b""

    run(work)


def test_connection_limit() -> None:
    async def work() -> None:
        limits = ServerLimits(connections_max=2)
        async with serving(Echo(), limits=limits) as (server, port):
            first, second = await connect(port), await connect(port)
            await until(lambda: len(server.connections) == 2)
            with pytest.raises((ConnectionResetError, BrokenPipeError)):
                response = await _exchange(port, b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
                raise ConnectionResetError if not response else AssertionError(response)
            first[1].close()
            await until(lambda: len(server.connections) == 1)
            reader, writer = await connect(port)
            writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            assert await _read_response(reader) == (200, b"")
            writer.close()
            second[1].close()

    run(work)


@over_versions
@pytest.mark.parametrize("status", [204, 304, 99, 600, 1000])
def test_any_status_gives_a_valid_response(version: str, status: int) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app) as (_, port), http_client() as client:
            for _ in range(2):
                listener = send_request(client, origin_at(port, version))
                await until(lambda: bool(app.exchanges))
                app.exchanges.pop().respond(status, [], b"a body")
                await listener.done.wait()
                assert listener.is_ended
                assert bytes(listener.body) == (b"" if status in (204, 304) else b"a body")

    run(work)
