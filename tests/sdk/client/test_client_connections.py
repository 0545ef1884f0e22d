"""Timeouts of both clients, and the connection pool of ``SyncClient``."""

import asyncio
import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from perdure import Client, OutsideStep, Service, SyncClient, TerminalError, Unreachable
from perdure.core.entropy import SystemEntropy
from perdure.sdk.client import started
from perdure.testing import Durable
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import ClientLimits, HttpClient

shop = Service("Shop", elsewhere=True)
SENT = b'{"invocationId": "inv_1"}'


@shop.handler
async def count(padding: str = "") -> int: ...


class Server(ThreadingHTTPServer):
    """Keeps connections alive. ``delays``: how long it holds each of the next requests."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Responder)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.delays = list[float]()
        self.ports = list[int]()
        self.keys = list[str]()
        self.sockets = list[socket.socket]()
        self.is_stopping = threading.Event()


class _Responder(BaseHTTPRequestHandler):
    server: Server
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        self.server.ports.append(self.client_address[1])
        self.server.keys.append(self.headers["idempotency-key"])
        self.server.sockets.append(self.connection)
        length = int(self.headers["content-length"])
        if length > 1_000_000:
            self.send_error(413)
            return
        self.rfile.read(length)
        self.server.is_stopping.wait(self.server.delays.pop(0) if self.server.delays else 0)
        body = SENT if self.path.endswith("/send") else b"7"
        with suppress(ConnectionError):
            self.send_response(200)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    do_GET = do_POST

    def log_message(self, *_: object) -> None: ...


@pytest.fixture
def server() -> Iterator[Server]:
    with Server() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.is_stopping.set()
        server.shutdown()
        thread.join()


@pytest.fixture(params=["blocking", "asynchronous"])
def connect(request, server):
    def connect(timeout: float) -> SyncClient:
        if request.param == "blocking":
            return SyncClient(server.url, timeout=timeout)
        return SyncClient(client=Client(server.url, timeout=timeout))

    return connect


@pytest.mark.parametrize(
    "act",
    [
        lambda client: client.send(count),
        lambda client: client.resolve("sign_1"),
        lambda client: client.invocation(count, "inv_1").status(),
        lambda client: client.invocation(count, "inv_1").cancel(),
        lambda client: next(client.invocation(count, "inv_1").stream()),
    ],
    ids=["send", "resolve", "status", "cancel", "stream"],
)
def test_quick_requests_time_out(server, connect, act, monkeypatch):
    monkeypatch.setattr(started, "STREAM_POLL_MS", 10)
    server.delays = [60] * 3
    with connect(0.05) as client, pytest.raises(Unreachable):
        act(client)


@pytest.mark.slow
def test_timed_out_send_is_retried_on_a_new_connection(server, connect):
    server.delays = [60]
    with connect(3) as client:
        assert client.send(count).id == "inv_1"
    assert (len(set(server.ports)), len(set(server.keys))) == (2, 1)


@pytest.mark.slow
def test_timed_out_signal_is_not_repeated_on_a_server_without_put(server, connect):
    server.delays = [60]
    with connect(1) as client, pytest.raises(Unreachable, match="timeout of 1 s"):
        client.invocation(count, "inv_1").signal("paid")
    assert len(server.ports) == 1


@pytest.mark.slow
def test_waiting_for_a_result_has_no_timeout(server, connect):
    server.delays = [1.2, 1.2]
    with connect(1) as client:
        assert client.call(count) == client.invocation(count, "inv_1").result() == 7
    assert len(server.ports) == 2


@pytest.mark.slow
def test_queued_requests_wait_while_others_succeed(server):
    async def send_all() -> None:
        limits = ClientLimits(connections_per_origin_max=1)
        http = HttpClient(partial(make_client_codec, "auto"), SystemEntropy(), limits=limits)
        async with Client(server.url, timeout=2, http=http) as client:
            await asyncio.gather(*(client.send(count) for _ in range(60)))

    server.delays = [0.05] * 60
    asyncio.run(send_all())
    assert len(set(server.keys)) == 60


def test_connection_is_reused_until_the_server_closes_it(server):
    with SyncClient(server.url) as client:
        order = client.send(count)
        order.cancel()
        server.sockets[-1].shutdown(socket.SHUT_RDWR)
        order.cancel()  # this is never retried, so it must not use the closed connection
    assert server.ports[0] == server.ports[1] != server.ports[2]


def test_threads_share_a_client(server):
    with SyncClient(server.url) as client, ThreadPoolExecutor(4) as threads:
        assert [*threads.map(lambda _: client.call(count), range(40))] == [7] * 40
    assert len(set(server.ports)) <= 4


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
def test_forked_child_has_its_own_connection(server):
    with SyncClient(server.url) as client:
        client.call(count)
        if (child := os.fork()) == 0:
            try:
                client.call(count)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        client.call(count)
    assert server.ports[0] == server.ports[2] != server.ports[1]


def test_blocking_client_works_inside_an_event_loop(server):
    async def call() -> int:
        with SyncClient(server.url) as client:
            return client.call(count)

    assert asyncio.run(call()) == 7


def test_early_rejection_of_a_large_body_is_reported(server):
    with SyncClient(server.url) as client, pytest.raises(TerminalError) as caught:
        client.send(count, "x" * 20_000_000)
    assert caught.value.code == 413


def test_invalid_token_is_not_quoted(server):
    with SyncClient(server.url, token="secret\n") as client, pytest.raises(Unreachable) as caught:
        client.invocation(count, "inv_1").cancel()
    assert "secret" not in str(caught.value)


relay = Service("BlockingRelay", elsewhere=True)


@relay.handler
async def call_from_handler(url: str) -> str:
    try:
        return str(SyncClient(url).call(count))
    except OutsideStep as error:
        return str(error)


def test_handler_cannot_use_a_blocking_client(server, durable: Durable):
    assert "@step" in durable.run(call_from_handler, server.url).result
    assert server.ports == []
