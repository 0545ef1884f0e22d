"""A server that stops loses no request, and lets its clients use another one."""

import asyncio
import socket

import pytest
from tests.support.polling import until
from tests.web.codec_pair import CODECS, VERSIONS
from tests.web.loopback import (
    DEADLINE_SECONDS,
    Echo,
    connect,
    http_client,
    origin_at,
    run,
    send_request,
    serving,
)

REQUEST = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi"

over_codecs = pytest.mark.parametrize("codec", CODECS)


@over_codecs
def test_each_connection_has_a_last_request(codec: str) -> None:
    async def work() -> None:
        async with serving(Echo(), codec) as (server, port):
            used, unused = await connect(port), await connect(port)
            used[1].write(REQUEST)
            assert (await used[0].readuntil(b"hi")).startswith(b"HTTP/1.1 200")
            retiring = asyncio.create_task(server.retire(DEADLINE_SECONDS))
            await until(lambda: server.is_retiring)
            for reader, writer in (used, unused):
                writer.write(REQUEST)
                response = await reader.read()
                assert response.startswith(b"HTTP/1.1 200")
                assert b"connection: close" in response
                writer.close()
            await retiring
            assert not server.connections

    run(work, steady=True)


@over_codecs
@pytest.mark.parametrize("version", VERSIONS)
def test_idle_connections_are_closed(codec: str, version: str) -> None:
    async def work() -> None:
        async with serving(Echo(), codec) as (server, port), http_client() as client:
            await send_request(client, origin_at(port, version)).done.wait()
            await server.retire(0.01)
            await until(lambda: client.statistics().connections == 0)

    run(work)


def test_connection_that_the_kernel_has_accepted_is_served() -> None:
    async def work() -> None:
        async with serving(Echo()) as (server, port):
            # All this happens before the event loop can accept the connection.
            with socket.create_connection(("127.0.0.1", port)) as client:
                client.sendall(REQUEST)
                server.stop_accepting()
                response = await asyncio.to_thread(client.recv, 1000)
                assert response.startswith(b"HTTP/1.1 200")
            with pytest.raises(ConnectionRefusedError):
                await connect(port)

    run(work)


@pytest.mark.slow
@pytest.mark.parametrize("iterations", range(5))
def test_connection_that_is_being_accepted_is_served(iterations: int) -> None:
    """asyncio needs several iterations of the event loop to set up an accepted connection."""

    async def work() -> None:
        async with serving(Echo()) as (server, port):
            with socket.create_connection(("127.0.0.1", port), DEADLINE_SECONDS) as client:
                client.sendall(REQUEST)
                for _ in range(iterations):
                    await asyncio.sleep(0)
                await server.retire(0)
                await server.aclose(DEADLINE_SECONDS)
                assert client.recv(1000).startswith(b"HTTP/1.1 200")

    run(work)


def test_new_connection_may_send_its_first_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.web.server.LAST_REQUEST_MS", DEADLINE_SECONDS * 1000)

    async def work() -> None:
        async with serving(Echo()) as (server, port):
            reader, writer = await connect(port)
            retiring = asyncio.create_task(server.retire(0))
            for _ in range(20):
                await asyncio.sleep(0)
            writer.write(REQUEST)
            assert (await reader.read()).startswith(b"HTTP/1.1 200")
            writer.close()
            await retiring

    run(work)


def test_retiring_waits_for_a_body_that_is_arriving() -> None:
    async def work() -> None:
        async with serving(Echo()) as (server, port):
            reader, writer = await connect(port)
            writer.write(REQUEST[:-1])
            await until(lambda: any(each.incoming for each in server.connections))
            retiring = asyncio.create_task(server.retire(DEADLINE_SECONDS))
            for _ in range(20):
                await asyncio.sleep(0)
            assert not retiring.done()
            writer.write(REQUEST[-1:])
            assert (await reader.read()).startswith(b"HTTP/1.1 200")
            writer.close()
            await retiring

    run(work)
