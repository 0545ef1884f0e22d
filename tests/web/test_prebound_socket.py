"""Clients of a port whose server isn't ready yet."""

import asyncio

import pytest
import uvloop
from tests.web.loopback import Echo

from perdure.core.clock import SystemClock
from perdure.web.codec_selection import make_server_codec
from perdure.web.prebound_socket import HeldPort
from perdure.web.server import HttpServer


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_request_waits_until_the_port_is_served(run: object) -> None:
    async def work() -> bytes:
        held = HeldPort()
        await held.listen("127.0.0.1", 0, is_shared=False)
        reader, writer = await asyncio.open_connection("127.0.0.1", held.port)
        writer.write(b"GET /early HTTP/1.0\r\n\r\n")
        await writer.drain()
        server = HttpServer(
            Echo(), lambda version: make_server_codec("auto", version), SystemClock()
        )
        assert await server.take(held, None) == held.port
        found = await reader.read()
        writer.close()
        await server.aclose(1)
        return found

    assert run(work()).startswith(b"HTTP/1.1 200")


def test_a_used_port_is_reported_at_once() -> None:
    async def work() -> None:
        first, second = HeldPort(), HeldPort()
        await first.listen("127.0.0.1", 0, is_shared=False)
        with pytest.raises(OSError, match="in use"):
            await second.listen("127.0.0.1", first.port, is_shared=False)
        first.close()

    asyncio.run(work())
