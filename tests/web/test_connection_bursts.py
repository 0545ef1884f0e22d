"""A busy event loop has few iterations per second, so each must accept many connections."""

import asyncio
import os
import resource
import socket
import struct
from contextlib import ExitStack
from functools import partial

import pytest
import uvloop
from tests.support.polling import until
from tests.web.loopback import Echo, run, serving

from perdure.core.clock import SystemClock
from perdure.web.codec_selection import make_server_codec
from perdure.web.prebound_socket import HeldPort
from perdure.web.server import HttpServer, ServerLimits

_CLIENTS = 100


@pytest.fixture
def send_burst():
    """Returns a function that sends each request on a new connection, without running the loop."""

    def send(address):
        family = socket.AF_UNIX if isinstance(address, str) else socket.AF_INET
        clients = [stack.enter_context(socket.socket(family)) for _ in range(_CLIENTS)]
        for client in clients:
            client.connect(address)
            client.sendall(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        return clients

    with ExitStack() as stack:
        yield send


async def _listen(server):
    return "127.0.0.1", await server.listen("127.0.0.1", 0)


async def _take_held_port(server):
    held = HeldPort()
    await held.listen("127.0.0.1", 0, is_shared=False)
    return "127.0.0.1", await server.take(held, None)


async def _listen_unix(server):
    bound = socket.socket(socket.AF_UNIX)
    bound.bind("socket")
    await server.listen_unix(bound)
    return "socket"


@pytest.mark.parametrize("run_loop", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("listen", [_listen, _take_held_port, _listen_unix])
def test_burst_is_accepted_in_a_few_iterations(run_loop, listen, send_burst, tmp_path, monkeypatch):
    async def work():
        app = Echo()
        server = HttpServer(app, partial(make_server_codec, "auto"), SystemClock())
        send_burst(await listen(server))
        for _ in range(10):
            await asyncio.sleep(0)
        accepted = server.statistics().accepted
        await until(lambda: len(app.exchanges) == _CLIENTS)
        await server.aclose(0)
        assert accepted > _CLIENTS / 2

    monkeypatch.chdir(tmp_path)  # The path of a Unix socket has to be short.
    run_loop(work())


def test_burst_respects_the_connection_limit(send_burst):
    async def work():
        app = Echo()
        async with serving(app, limits=ServerLimits(connections_max=10)) as (server, port):
            send_burst(("127.0.0.1", port))
            await until(lambda: server.statistics().accepted == _CLIENTS and app.exchanges[9:])
        assert len(app.exchanges) == 10

    run(work)


def test_clients_that_have_given_up_do_not_affect_the_others(send_burst):
    async def work():
        async with serving(Echo()) as (server, port):
            clients = send_burst(("127.0.0.1", port))
            for client in clients[::2]:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                client.close()
            for client in clients[1::2]:
                assert await asyncio.to_thread(client.recv, 12) == b"HTTP/1.1 200"
            await until(lambda: len(server.connections) == _CLIENTS / 2)

    run(work)


def test_stopping_in_the_middle_of_a_burst_loses_no_request(send_burst):
    async def work():
        app = Echo()
        async with serving(app) as (server, port):
            send_burst(("127.0.0.1", port))
            await asyncio.sleep(0)
            await server.retire(0)
        assert len(app.exchanges) == _CLIENTS

    run(work)


def test_connection_that_takes_the_last_descriptor_is_served():
    async def work():
        app, limits = Echo(), resource.getrlimit(resource.RLIMIT_NOFILE)
        async with serving(app) as (_, port):
            with socket.create_connection(("127.0.0.1", port)) as client:
                os.close(lowest_free := os.dup(client.fileno()))
                resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free + 1, limits[1]))
                try:
                    for _ in range(3):
                        await asyncio.sleep(0)
                finally:
                    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
                client.sendall(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
                await until(lambda: app.exchanges)

    run(work)
