"""HTTP over TLS: negotiated versions, untrusted certificates, and clients without TLS."""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import pytest
from tests.cluster.transport.certificates import Authority
from tests.support.polling import until
from tests.web.codec_pair import CODECS
from tests.web.loopback import Echo, connect, run, send_request

from perdure.cluster.transport.authentication import TlsFiles
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.web.codec_selection import make_client_codec, make_server_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import Origin
from perdure.web.server import HttpServer
from perdure.web.tls import HandshakeQueue, ServerTls

Refuse = Callable[[asyncio.Transport, bytes], None]


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> TlsFiles:
    """Returns the certificate and key of a server at localhost."""
    return Authority("us").issue(tmp_path_factory.mktemp("tls"), "localhost", "localhost")


@pytest.mark.parametrize(
    ("wanted", "offered", "spoken"),
    [
        (None, ["h2", "http/1.1"], "HTTP/2.0"),
        (None, ["http/1.1"], "HTTP/1.1"),
        (None, [], "HTTP/1.1"),
        ("HTTP/1.1", ["h2", "http/1.1"], "HTTP/1.1"),
        ("HTTP/2.0", ["h2", "http/1.1"], "HTTP/2.0"),
    ],
)
@pytest.mark.parametrize("codec", CODECS)
def test_tls_negotiates_the_version(
    codec: str, files: TlsFiles, wanted: str | None, offered: list[str], spoken: str
) -> None:
    async def work() -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files.certificate, files.key)
        if offered:
            context.set_alpn_protocols(offered)
        server = HttpServer(Echo(), partial(make_server_codec, codec), SystemClock())
        port = await server.listen("127.0.0.1", 0, tls=ServerTls(lambda: context))
        origin = Origin("https", "localhost", port, wanted)
        client = HttpClient(
            partial(make_client_codec, codec),
            SystemEntropy(),
            make_tls=lambda: ssl.create_default_context(cafile=str(files.authority)),
        )
        for _ in range(3):
            asked = send_request(client, origin, b"secret" * 10_000)
            await asked.done.wait()
            assert asked.failure is None, asked.failure
            assert bytes(asked.body) == b"secret" * 10_000
            assert asked.stream.http_version == spoken
        untrusting = HttpClient(partial(make_client_codec, codec), SystemEntropy())
        asked = send_request(untrusting, origin)
        await asked.done.wait()
        assert asked.failure is not None
        assert asked.failure.kind == "connect"
        client.close()
        untrusting.close()
        await server.aclose(1.0)
        await until(lambda: not server.connections)

    run(work)


def _server_tls(files: TlsFiles, refuse: Refuse | None = None) -> ServerTls:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    return ServerTls(lambda: context, reject_plain=refuse)


def test_one_port_serves_clients_with_and_without_tls(files: TlsFiles) -> None:
    async def work() -> None:
        server = HttpServer(Echo(), partial(make_server_codec, "auto"), SystemClock())
        port = await server.listen("127.0.0.1", 0, tls=_server_tls(files))
        client = HttpClient(
            partial(make_client_codec, "auto"),
            SystemEntropy(),
            make_tls=lambda: ssl.create_default_context(cafile=str(files.authority)),
        )
        for scheme in ("http", "https"):
            asked = send_request(client, Origin(scheme, "localhost", port, "HTTP/2.0"), b"x")
            await asked.done.wait()
            assert (asked.failure, bytes(asked.body)) == (None, b"x")
        client.close()
        await server.aclose(1.0)

    run(work)


def test_plain_client_is_told_that_tls_is_required(files: TlsFiles) -> None:
    async def work() -> None:
        seen = list[bytes]()

        def refuse(transport: asyncio.Transport, data: bytes) -> None:
            seen.append(data)
            transport.write(b"use TLS")

        server = HttpServer(Echo(), partial(make_server_codec, "auto"), SystemClock())
        port = await server.listen("127.0.0.1", 0, tls=_server_tls(files, refuse))
        reader, writer = await connect(port)
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        assert await reader.read() == b"use TLS"
        assert seen == [b"GET / HTTP/1.1\r\n\r\n"]
        await until(lambda: not server.connections)
        await server.aclose(1.0)

    run(work)


@pytest.mark.slow
def test_response_larger_than_the_socket_buffer_arrives_whole(files: TlsFiles) -> None:
    async def work() -> None:
        server = HttpServer(Echo(), partial(make_server_codec, "auto"), SystemClock())
        port = await server.listen("127.0.0.1", 0, tls=_server_tls(files))
        client = HttpClient(
            partial(make_client_codec, "auto"),
            SystemEntropy(),
            make_tls=lambda: ssl.create_default_context(cafile=str(files.authority)),
        )
        body = bytes(range(256)) * 64 * 1024
        asked = send_request(client, Origin("https", "localhost", port, "HTTP/2.0"), body)
        await asked.done.wait()
        assert (asked.failure, bytes(asked.body)) == (None, body)
        client.close()
        await server.aclose(1.0)

    run(work)


def test_early_response_arrives_although_the_client_still_sends(files: TlsFiles) -> None:
    """A TCP reset after an immediate close would destroy it."""

    async def work() -> None:
        server = HttpServer(Echo(1000), partial(make_server_codec, "auto"), SystemClock())
        port = await server.listen("127.0.0.1", 0, tls=_server_tls(files))
        context = ssl.create_default_context(cafile=str(files.authority))
        reader, writer = await asyncio.open_connection("localhost", port, ssl=context)
        writer.write(b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 9000000\r\n\r\n")
        writer.write(bytes(300_000))
        response = await reader.read()
        assert response.startswith(b"HTTP/1.1 413") and response.endswith(b"declared")
        writer.transport.abort()
        await server.aclose(0.0)
        await until(lambda: not server.connections)

    run(work)


def test_stalled_handshakes_delay_no_other_client(files: TlsFiles) -> None:
    """They count as connections, and end with the server."""

    async def work() -> None:
        server = HttpServer(Echo(), partial(make_server_codec, "auto"), SystemClock())
        port = await server.listen("127.0.0.1", 0, tls=_server_tls(files))
        begun, out = ssl.MemoryBIO(), ssl.MemoryBIO()
        session = ssl.create_default_context().wrap_bio(begun, out, server_hostname="localhost")
        with pytest.raises(ssl.SSLWantReadError):
            session.do_handshake()
        hello = out.read()
        stalled = [await connect(port) for _ in range(100)]
        for number, (_, writer) in enumerate(stalled):
            writer.write(hello[: number * 3])
        context = ssl.create_default_context(cafile=str(files.authority))
        reader, writer = await asyncio.open_connection("localhost", port, ssl=context)
        writer.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
        assert (await reader.readline()).startswith(b"HTTP/1.1 200")
        assert len(server.connections) == 101
        writer.transport.abort()
        await server.aclose(0.0)
        for reader, _ in stalled:
            with suppress(ConnectionResetError):
                await reader.read()
        await until(lambda: not server.connections)

    run(work)


def test_handshakes_take_turns_with_other_work() -> None:
    async def work() -> None:
        seen = list[str]()
        queue = HandshakeQueue()
        for name in ("first", "second"):
            queue.add(partial(seen.append, name))
        asyncio.get_running_loop().call_soon(seen.append, "other work")
        await until(lambda: len(seen) == 3)
        assert seen == ["first", "other work", "second"]

    run(work)


@pytest.mark.parametrize("size", [1, 7, 200])
def test_handshake_may_arrive_in_pieces(files: TlsFiles, size: int) -> None:
    async def work() -> None:
        server = HttpServer(Echo(), partial(make_server_codec, "auto"), SystemClock())
        port = await server.listen("127.0.0.1", 0, tls=_server_tls(files))
        reader, writer = await connect(port)
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = ssl.create_default_context(cafile=str(files.authority))
        session = context.wrap_bio(incoming, outgoing, server_hostname="localhost")

        async def send() -> None:
            while piece := outgoing.read(size):
                writer.write(piece)
                await asyncio.sleep(0)

        async def repeat(step: Callable[[], bytes | None]) -> bytes | None:
            while True:
                try:
                    done = step()
                except ssl.SSLWantReadError:
                    await send()
                    incoming.write(await reader.read(size))
                else:
                    await send()
                    return done

        await repeat(session.do_handshake)
        session.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
        response = await repeat(lambda: session.read(1000))
        assert response is not None and response.startswith(b"HTTP/1.1 200")
        writer.transport.abort()
        await server.aclose(0.0)

    run(work)
