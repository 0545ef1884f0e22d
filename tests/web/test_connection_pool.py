"""The HTTP client over loopback: pools, retired connections, kinds of failures, pings."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest
from tests.support.polling import until
from tests.web.codec_pair import CODECS, VERSIONS
from tests.web.loopback import (
    MIB,
    Echo,
    Listener,
    http_client,
    origin_at,
    run,
    send_request,
    serving,
)

from perdure.web import socket_options
from perdure.web.connection_pool import ClientLimits

over_client_codecs = pytest.mark.parametrize("codec", CODECS)
over_versions = pytest.mark.parametrize("version", VERSIONS)

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS = b"\x00\x00\x00\x04\x00\x00\x00\x00\x00"


@pytest.fixture
def unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the system report that peers acknowledge nothing. A real network can't be cut here."""
    monkeypatch.setattr(socket_options, "_read_tcp_info", lambda sock: (1, 3_600_000, 0))


class ScriptedServer(asyncio.Protocol):
    """A server that records what it receives. ``is_stalled``: it reads nothing."""

    def __init__(self, greeting: bytes = b"", *, is_stalled: bool = False) -> None:
        self.greeting = greeting
        self.is_stalled = is_stalled
        self.received = bytearray()
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # uvloop's transport is no subclass
        if self.is_stalled:  # uvloop starts to read after this callback
            asyncio.get_running_loop().call_soon(self.transport.pause_reading)
        if self.greeting:
            self.transport.write(self.greeting)

    def data_received(self, data: bytes) -> None:
        self.received += data

    @property
    def request_count(self) -> int:
        """The number of request heads received."""
        if not self.received.startswith(PREFACE):
            return self.received.count(b"/echo")
        count, position = 0, len(PREFACE)
        while position + 9 <= len(self.received):
            count += self.received[position + 3] == 1
            position += 9 + int.from_bytes(self.received[position : position + 3])
        return count


@asynccontextmanager
async def scripted_server(
    greeting: bytes = b"", *, is_stalled: bool = False
) -> AsyncGenerator[tuple[list[ScriptedServer], int]]:
    peers: list[ScriptedServer] = []

    def make() -> ScriptedServer:
        peers.append(ScriptedServer(greeting, is_stalled=is_stalled))
        return peers[-1]

    listener = await asyncio.get_running_loop().create_server(make, "127.0.0.1", 0)
    try:
        yield peers, int(listener.sockets[0].getsockname()[1])
    finally:
        listener.close()
        for peer in peers:
            peer.transport.abort()


@pytest.mark.slow
@over_client_codecs
@over_versions
def test_many_requests_at_once(codec: str, version: str) -> None:
    async def work() -> None:
        app = Echo()
        async with serving(app) as (server, port), http_client(codec) as client:
            listeners = [
                send_request(client, origin_at(port, version), b"%d" % n) for n in range(400)
            ]
            for number, listener in enumerate(listeners):
                await listener.done.wait()
                assert bytes(listener.body) == b"%d" % number
            assert len(app.exchanges) == 400
            connections = len(server.connections)
            assert connections >= 3 if version == "HTTP/1.1" else connections <= 4
            assert client.statistics().streams == client.statistics().waiting == 0

    run(work)


@pytest.mark.slow
@over_client_codecs
@over_versions
def test_unsent_bytes_are_counted(codec: str, version: str) -> None:
    async def work() -> None:
        async with scripted_server(is_stalled=True) as (_, port), http_client(codec) as client:
            origin = origin_at(port, version)
            assert client.unsent_bytes(origin) == 0
            listeners = [send_request(client, origin, b"x" * 16 * MIB) for _ in range(2)]
            assert client.unsent_bytes(origin) == 32 * MIB, "there is no connection yet"
            # uvloop's count lags a moment behind.
            await until(
                lambda: client.statistics().streams == 2 and client.unsent_bytes(origin) > 0
            )
            # The system's own buffers take some megabytes of each connection.
            assert 2 * MIB < client.unsent_bytes(origin) < 33 * MIB
            for listener in listeners:
                listener.stream.reset()
            await until(lambda: client.unsent_bytes(origin) < MIB)

    run(work)


@over_versions
def test_connections_per_origin_limit(version: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        limits = ClientLimits(connections_per_origin_max=2)
        async with serving(app) as (server, port), http_client(limits=limits) as client:
            listeners = [
                send_request(client, origin_at(port, version), b"%d" % n) for n in range(300)
            ]
            per_connection = 1 if version == "HTTP/1.1" else 128
            await until(lambda: len(app.exchanges) == 2 * per_connection)
            assert client.statistics().waiting == 300 - 2 * per_connection
            app.is_deferred = False
            for exchange in list(app.exchanges):
                app.respond(exchange)
            for listener in listeners:
                await listener.done.wait()
                assert listener.status == 200
            assert len(server.connections) == 2

    run(work)


@over_client_codecs
@over_versions
def test_connection_is_retired_after_its_request_limit(codec: str, version: str) -> None:
    async def work() -> None:
        limits = ClientLimits(requests_per_connection_max=10)
        async with serving(Echo()) as (server, port), http_client(codec, limits) as client:
            seen: set[object] = set()
            for _ in range(35):
                listener = send_request(client, origin_at(port, version))
                await listener.done.wait()
                assert listener.status == 200
                seen |= server.connections
            assert len(seen) == 4
            await until(lambda: len(server.connections) == 1)

    run(work)


@over_client_codecs
def test_goaway_refuses_later_streams_only(codec: str) -> None:
    async def work() -> None:
        async with scripted_server(SETTINGS) as (peers, port), http_client(codec) as client:
            first, second = (
                send_request(client, origin_at(port)),
                send_request(client, origin_at(port)),
            )
            await until(lambda: bool(peers) and peers[0].request_count == 2)
            goaway = b"\x00\x00\x08\x07\x00\x00\x00\x00\x00" + (1).to_bytes(4) + bytes(4)
            peers[0].transport.write(goaway)
            await second.done.wait()
            assert second.failure is not None
            assert second.failure.kind == "refused"
            assert not first.done.is_set()
            third = send_request(client, origin_at(port))
            await until(lambda: len(peers) == 2 and peers[1].request_count == 1)
            peers[0].transport.write(b"\x00\x00\x01\x01\x05\x00\x00\x00\x01\x88")
            await first.done.wait()
            assert (first.status, first.is_ended) == (200, True)
            peers[1].transport.abort()
            await third.done.wait()
            assert third.failure is not None
            assert third.failure.kind == "lost"

    run(work)


@over_client_codecs
def test_error_goaway_fails_all_streams_at_once(codec: str) -> None:
    async def work() -> None:
        async with scripted_server(SETTINGS) as (peers, port), http_client(codec) as client:
            first, second = (send_request(client, origin_at(port)) for _ in range(2))
            await until(lambda: bool(peers) and peers[0].request_count == 2)
            goaway = b"\x00\x00\x08\x07\x00\x00\x00\x00\x00" + (1).to_bytes(4)
            peers[0].transport.write(goaway + (11).to_bytes(4))
            for listener, kind in ((first, "lost"), (second, "refused")):
                await listener.done.wait()
                assert listener.failure is not None
                assert listener.failure.kind == kind
                assert "ENHANCE_YOUR_CALM" in listener.failure.message
            await until(lambda: client.statistics().connections == 0)

    run(work)


@over_client_codecs
def test_peer_silent_after_goaway_times_out(codec: str, unreachable: None) -> None:
    """The GOAWAY itself is no response to the ping that follows it."""

    async def work() -> None:
        limits = ClientLimits(keep_alive_timeout_ms=100)
        async with scripted_server(SETTINGS) as (peers, port), http_client(codec, limits) as client:
            listener = send_request(client, origin_at(port))
            await until(lambda: bool(peers) and peers[0].request_count == 1)
            goaway = b"\x00\x00\x08\x07\x00\x00\x00\x00\x00" + (1).to_bytes(4) + bytes(4)
            peers[0].transport.write(goaway)
            await listener.done.wait()
            assert listener.failure is not None
            assert listener.failure.kind == "lost"
            assert peers[0].received.endswith(b"perdure!")

    run(work, steady=True)


@over_client_codecs
@pytest.mark.parametrize(("code", "kind"), [(7, "refused"), (8, "lost"), (2, "lost")])
def test_kind_of_failure_of_a_reset_stream(codec: str, code: int, kind: str) -> None:
    async def work() -> None:
        async with scripted_server(SETTINGS) as (peers, port), http_client(codec) as client:
            listener = send_request(client, origin_at(port))
            await until(lambda: bool(peers) and peers[0].request_count == 1)
            peers[0].transport.write(b"\x00\x00\x04\x03\x00\x00\x00\x00\x01" + code.to_bytes(4))
            await listener.done.wait()
            assert listener.failure is not None
            assert listener.failure.kind == kind
            assert client.statistics().connections == 1, "the connection stays open"

    run(work)


@over_client_codecs
@over_versions
def test_connection_lost_during_a_response_fails_its_streams(codec: str, version: str) -> None:
    async def work() -> None:
        is_http1 = version == "HTTP/1.1"
        async with (
            scripted_server(b"" if is_http1 else SETTINGS) as (peers, port),
            http_client(codec) as client,
        ):
            listener = send_request(client, origin_at(port, version))
            await until(lambda: bool(peers) and peers[0].request_count == 1)
            peers[0].transport.write(
                b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\npart"
                if is_http1
                else b"\x00\x00\x01\x01\x04\x00\x00\x00\x01\x88"
                b"\x00\x00\x04\x00\x00\x00\x00\x00\x01part"
            )
            await until(lambda: bytes(listener.body) == b"part")
            peers[0].transport.close()
            await listener.done.wait()
            assert listener.failure is not None
            assert listener.failure.kind == "lost"
            assert not listener.is_ended

    run(work)


@over_client_codecs
@over_versions
def test_peer_that_does_not_speak_http_is_reported(codec: str, version: str) -> None:
    async def work() -> None:
        async with (
            scripted_server(b"SSH-2.0-OpenSSH_9.6\r\n\r\n\r\n") as (peers, port),
            http_client(codec) as client,
        ):
            listener = send_request(client, origin_at(port, version))
            await listener.done.wait()
            assert listener.failure is not None
            assert listener.failure.kind in ("broken", "connect")
            assert len(peers) == 1, "the client doesn't reconnect at once"
            await until(lambda: client.statistics().connections == 0)

    run(work)


@pytest.mark.slow
@over_client_codecs
def test_blocked_peer_keeps_its_streams(codec: str) -> None:
    """Its machine acknowledges the pings, so new streams only use another connection."""

    async def work() -> None:
        # The timeout must allow for a delayed TCP acknowledgement.
        limits = ClientLimits(keep_alive_interval_ms=10, keep_alive_timeout_ms=100)
        async with scripted_server(SETTINGS) as (peers, port), http_client(codec, limits) as client:
            first = send_request(client, origin_at(port))
            await until(lambda: bool(peers) and peers[0].received.count(b"perdure!") >= 3)
            assert not first.done.is_set()
            second = send_request(client, origin_at(port))
            await until(lambda: len(peers) == 2 and peers[1].request_count == 1)
            for peer, listener in zip(peers, (first, second), strict=True):
                peer.transport.write(b"\x00\x00\x01\x01\x05\x00\x00\x00\x01\x88")
                await listener.done.wait()
                assert (listener.status, listener.is_ended) == (200, True)
            third = send_request(client, origin_at(port))
            await until(lambda: sum(peer.request_count for peer in peers) == 3)
            assert len(peers) == 2, "a peer that responds again gets new streams"
            third.stream.reset()

    run(work, steady=True)


@over_client_codecs
def test_ping_timeout(codec: str, unreachable: None) -> None:
    async def work() -> None:
        limits = ClientLimits(keep_alive_interval_ms=50, keep_alive_timeout_ms=50)
        async with scripted_server(SETTINGS) as (peers, port), http_client(codec, limits) as client:
            listener = send_request(client, origin_at(port))
            await listener.done.wait()
            assert listener.failure is not None
            assert listener.failure.kind == "lost"
            assert "ping" in listener.failure.message
            assert peers[0].received.endswith(b"perdure!")

    run(work, steady=True)


@pytest.mark.slow
@over_client_codecs
def test_peer_that_responds_to_pings_keeps_its_connection(codec: str) -> None:
    async def work() -> None:
        limits = ClientLimits(keep_alive_interval_ms=20, keep_alive_timeout_ms=200)
        app = Echo(is_deferred=True)
        async with serving(app, "hyper") as (_, port), http_client(codec, limits) as client:
            listener = send_request(client, origin_at(port), b"slow")
            await until(lambda: bool(app.exchanges))
            started = asyncio.get_running_loop().time()
            await until(lambda: asyncio.get_running_loop().time() - started > 0.3)
            assert not listener.done.is_set()
            app.respond(app.exchanges[0])
            await listener.done.wait()
            assert listener.is_ended

    run(work, steady=True)


@over_versions
def test_idle_connection_is_closed(version: str) -> None:
    async def work() -> None:
        limits = ClientLimits(idle_ms=30, keep_alive_interval_ms=20)
        async with serving(Echo()) as (server, port), http_client(limits=limits) as client:
            await send_request(client, origin_at(port, version)).done.wait()
            assert client.statistics().connections == 1
            await until(lambda: client.statistics().connections == 0)
            await until(lambda: not server.connections)

    run(work, steady=True)


@over_client_codecs
@over_versions
def test_pool_works_after_cancelled_streams(codec: str, version: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app) as (_, port), http_client(codec) as client:
            cancelled: list[Listener] = []
            for _ in range(5):
                cancelled.append(send_request(client, origin_at(port, version)))
                await until(lambda: len(app.exchanges) == len(cancelled))
                cancelled[-1].stream.reset()
            app.is_deferred = False
            again = send_request(client, origin_at(port, version), b"again")
            await again.done.wait()
            assert bytes(again.body) == b"again"
            for listener in cancelled:
                assert not listener.done.is_set(), "a cancelled stream gets no events"

    run(work)


@over_versions
def test_stream_cancelled_before_it_has_a_connection_is_not_sent(version: str) -> None:
    async def work() -> None:
        app = Echo()
        async with serving(app) as (_, port), http_client() as client:
            listener = send_request(client, origin_at(port, version))
            listener.stream.reset()
            second = send_request(client, origin_at(port, version), b"second")
            await second.done.wait()
            assert [exchange.body for exchange in app.exchanges] == [b"second"]

    run(work)


@over_client_codecs
def test_is_writable_bounds_the_send_buffer(codec: str) -> None:
    """A caller that checks ``is_writable`` buffers little, however large its request is."""

    async def work() -> None:
        async with scripted_server(SETTINGS) as (peers, port), http_client(codec) as client:
            listener = Listener()
            listener.stream = client.open(origin_at(port), "POST", "/", [], listener)
            chunk = b"x" * 65_536
            written = 0
            await until(lambda: bool(peers) and peers[0].request_count == 1)
            while listener.stream.is_writable():
                listener.stream.write(chunk)
                written += len(chunk)
            assert written <= MIB
            assert listener.writable_count == 0
            update = b"\x00\x00\x04\x08\x00"
            increment = (10 * MIB).to_bytes(4)
            peers[0].transport.write(
                update + bytes(4) + increment + update + (1).to_bytes(4) + increment
            )
            await until(lambda: listener.writable_count > 0)
            assert listener.stream.is_writable()
            await until(lambda: len(peers[0].received) > written)

    run(work)


@over_client_codecs
@over_versions
def test_invalid_header_fails_its_request_only(codec: str, version: str) -> None:
    async def work() -> None:
        async with serving(Echo()) as (_, port), http_client(codec) as client:
            bad = Listener()
            headers = [(b"x", b"y\r\nz: smuggled")]
            bad.stream = client.open(origin_at(port, version), "POST", "/", headers, bad)
            good = send_request(client, origin_at(port, version), b"good")
            await bad.done.wait()
            await good.done.wait()
            assert bad.failure is not None
            assert bad.failure.kind == "broken"
            assert bytes(good.body) == b"good"

    run(work)


@over_versions
def test_close_fails_open_and_waiting_streams(version: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        limits = ClientLimits(connections_per_origin_max=1)
        async with serving(app) as (_, port), http_client(limits=limits) as client:
            listeners = [send_request(client, origin_at(port, version)) for _ in range(200)]
            await until(lambda: bool(app.exchanges))
            client.close()
            for listener in listeners:
                await listener.done.wait()
                assert listener.failure is not None

    run(work)
