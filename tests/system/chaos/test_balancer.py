"""The load balancer of the chaos tests must not rescue the clients of an unready node."""

import asyncio
from contextlib import closing

import pytest
from tests.simulation.harness.environment.loop import run
from tests.support.calls import NoResponse, request
from tests.system.chaos.balancer import Balancer


def test_request_stays_with_its_node_until_the_node_is_silent() -> None:
    ports = []

    async def hang(port):
        ports.append(port)
        await asyncio.Event().wait()

    async def main(loop):
        balancer = Balancer([1, 2])
        balancer.ready.remove(1)
        loop.call_later(300, balancer.ready.remove, 2)
        loop.call_later(600, balancer.responsive.remove, 2)
        with pytest.raises(NoResponse):
            await balancer.send(hang)
        assert 600 <= loop.time() < 601
        with pytest.raises(NoResponse):
            await balancer.send_to_any(hang)

    run(0, main)
    assert ports == [2, 1]


def test_connection_to_an_unready_node_is_used_until_the_node_closes_it() -> None:
    async def serve(reader, writer):
        with closing(writer):
            for head in (b"200 OK", b"503 Unavailable\r\nconnection: close"):
                await reader.readuntil(b"\r\n\r\n")
                writer.write(b"HTTP/1.1 %b\r\ncontent-length: 0\r\n\r\n" % head)

    def get(port):
        return request(port, "GET", "/")

    async def main():
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            balancer = Balancer([server.sockets[0].getsockname()[1]])
            assert (await balancer.send(get)).status == 200
            balancer.ready.clear()
            assert (await balancer.send(get)).status == 503
            with pytest.raises(NoResponse, match="no node is ready"):
                await balancer.send(get)

    asyncio.run(main())
