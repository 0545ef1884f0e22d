"""A byte stream over WebSocket."""

import asyncio
import random
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from tests.support.polling import until
from tests.web.loopback import run

from perdure.core.limits import MIB
from perdure.web import websocket
from perdure.web.websocket import WebSocketTransport


class End(asyncio.Protocol):
    """Records what happens to one end of a connection."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport
        self.data = bytearray()
        self.is_paused = self.has_eof = self.is_lost = False

    def data_received(self, data: bytes) -> None:
        self.data += data

    def eof_received(self) -> None:
        self.has_eof = True

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True

    def pause_writing(self) -> None:
        self.is_paused = True

    def resume_writing(self) -> None:
        self.is_paused = False


@asynccontextmanager
async def _pair(*, is_server_raw: bool = False) -> AsyncIterator[tuple[End, End]]:
    """Yields a client and a server. A raw server reads and writes frames."""
    ends = client, server = End(), End()
    for end, sock in zip(ends, socket.socketpair(), strict=True):
        end.transport, _ = await asyncio.get_running_loop().create_unix_connection(
            asyncio.Protocol, sock=sock
        )
        if end is client or not is_server_raw:
            end.transport = WebSocketTransport(end.transport, is_client=end is client)
        end.transport.set_protocol(end)
    try:
        yield client, server
    finally:
        for end in ends:
            end.transport.abort()
        await until(lambda: client.is_lost and server.is_lost)


@pytest.mark.parametrize("direction", [1, -1], ids=["upstream", "downstream"])
def test_writer_is_paused_until_the_reader_catches_up(direction: int) -> None:
    data = random.Random(1).randbytes(2 * MIB + 1)

    async def work() -> None:
        async with _pair() as ends:
            writer, reader = ends[::direction]
            await asyncio.sleep(0)
            reader.transport.pause_reading()
            writer.transport.write(data)
            await until(lambda: writer.is_paused)
            assert writer.transport.get_write_buffer_size() > MIB
            assert not reader.data
            reader.transport.resume_reading()
            await until(lambda: len(reader.data) == len(data) and not writer.is_paused)
            assert reader.data == data

    run(work)


@pytest.mark.parametrize("how", ["close", "write_eof"])
@pytest.mark.parametrize("direction", [1, -1], ids=["client", "server"])
def test_data_arrives_before_the_close(direction: int, how: str) -> None:
    async def work() -> None:
        async with _pair() as ends:
            closing, other = ends[::direction]
            closing.transport.write(b"last")
            getattr(closing.transport, how)()
            closing.transport.write(b"too late")
            await until(lambda: closing.is_lost and other.is_lost)
            assert (other.data, other.has_eof) == (b"last", True)

    run(work)


def test_fragments_and_pings_of_a_proxy_are_understood_byte_by_byte() -> None:
    async def work() -> None:
        async with _pair(is_server_raw=True) as (client, server):
            for byte in b"\x02\x02ab" + b"\x89\x00" + b"\x80\x01c":
                client.transport.data_received(bytes([byte]))
            assert client.data == b"abc"
            await until(lambda: server.data.startswith(b"\x8a"))

    run(work)


def test_pongs_do_not_pile_up_for_a_peer_that_does_not_read() -> None:
    async def work() -> None:
        async with _pair(is_server_raw=True) as (client, server):
            await asyncio.sleep(0)
            server.transport.pause_reading()
            client.transport.write(bytes(2 * MIB))
            await until(lambda: client.is_paused)
            before = client.transport.get_write_buffer_size()
            client.transport.data_received(b"\x89\x00" * 100)
            assert client.transport.get_write_buffer_size() == before

    run(work)


@pytest.mark.parametrize("frame", [b"\x81\x01a", b"\x83\x00", b"\xf2\x00", b"\x88\x00"])
def test_text_malformed_and_close_frames_end_the_connection(frame: bytes) -> None:
    async def work() -> None:
        async with _pair(is_server_raw=True) as (client, server):
            server.transport.write(b"\x82\x02ok" + frame + b"\x82\x02no")
            await until(lambda: client.is_lost and server.is_lost)
            assert client.data == b"ok"
            assert server.data.startswith(b"\x88")

    run(work)


def test_handshake_matches_the_example_in_the_rfc() -> None:
    request = dict(websocket.request_headers(b"other, chat"))
    request[b"sec-websocket-key"] = b"dGhlIHNhbXBsZSBub25jZQ=="
    response = websocket.response_headers([*request.items()], b"chat")
    assert dict(response)[b"sec-websocket-accept"] == b"s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
    assert websocket.is_accepted([*request.items()], response)
    assert not websocket.is_accepted(websocket.request_headers(b"chat"), response)


@pytest.mark.parametrize("missing", [b"key", b"version", b"protocol"])
def test_incomplete_handshake_is_rejected(missing: bytes) -> None:
    request = [each for each in websocket.request_headers(b"chat") if not each[0].endswith(missing)]
    with pytest.raises(ValueError, match=f"(?i){missing.decode()}"):
        websocket.response_headers(request, b"chat")
