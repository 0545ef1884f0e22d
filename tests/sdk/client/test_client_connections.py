"""Timeouts of both clients, and their connection pools."""

import asyncio
import gc
import os
import pickle
import socket
import threading
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from copy import copy
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest
import uvloop
from tests.support.polling import until, wait_for
from tests.support.skipping_loop import SkippingLoop, skip

from perdure import Client, OutsideStep, Service, SyncClient, TerminalError, Unreachable
from perdure.core.entropy import SystemEntropy
from perdure.sdk.client import loop_pools, started
from perdure.testing import Durable
from perdure.web import blocking_client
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


def test_wait_for_a_result_can_be_limited_and_repeated(server, connect):
    server.delays = [600] * 3
    with connect(600) as client:
        order = client.invocation(count, "inv_1")
        with pytest.raises(TimeoutError, match="inv_1"):
            order.result(timeout=0.02)
        server.is_stopping.set()
        assert order.result() == order.result(timeout=1e15) == 7


def test_limit_on_the_wait_includes_retries(server, connect):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        server.url = f"http://127.0.0.1:{unused.getsockname()[1]}"
        with connect(600) as client, pytest.raises(TimeoutError):
            client.invocation(count, "inv_1").result(timeout=0.02)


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


def test_async_client_replaces_its_connections_within_a_minute(server):
    async def call() -> None:
        async with Client(server.url) as client:
            await asyncio.gather(client.call(count), client.call(count))
            await skip(60)
            await asyncio.to_thread(wait_until_disconnected, server)
            assert await client.call(count) == await client.call(count) == 7

    with asyncio.Runner(loop_factory=SkippingLoop) as runner:
        runner.run(call())
    assert len(set(server.sockets)) == 3


@pytest.fixture
def clock(monkeypatch):
    """The blocking client's clock, which stands still until the test sets ``now``."""
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(blocking_client, "SystemClock", clock)
    return clock


def test_blocking_client_replaces_its_connection_within_a_minute(server, clock):
    with SyncClient(server.url) as client:
        for clock.now in (0, 44, 60, 104):
            client.invocation(count, "inv_1").cancel()  # this is never retried
    first, second, third, fourth = server.sockets
    assert first is second is not third is fourth


@pytest.mark.parametrize("is_wait_last", [True, False])
def test_blocking_client_closes_an_expired_connection_after_its_wait(server, clock, is_wait_last):
    server.delays = [600]
    with SyncClient(server.url) as client, ThreadPoolExecutor(1) as thread:
        wait = thread.submit(client.call, count)
        wait_for(lambda: not server.delays)
        clock.now = 30
        client.call(count)
        if is_wait_last:
            clock.now = 60
        server.is_stopping.set()
        assert wait.result() == 7
        if not is_wait_last:  # the older connection ends up behind the newer one
            client._client._transport._connections._idle.rotate()
            clock.now = 60
        client.call(count)
        assert server.sockets[2] is server.sockets[1]
        wait_for(lambda: server.sockets[0].fileno() == -1)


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


def wait_until_disconnected(server: Server) -> None:
    wait_for(lambda: all(sock.fileno() == -1 for sock in server.sockets))


@pytest.mark.parametrize("make_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_each_event_loop_has_a_connection_until_it_shuts_down(server, make_loop):
    client = Client(server.url, admin_url=server.url)

    async def call_twice() -> tuple[int, bytes, int]:
        results = await client.call(count), await client._admin().request("GET", "/", b"", {})
        return *results, len(asyncio.all_tasks())

    def run(_: int) -> tuple[int, bytes, int]:
        with asyncio.Runner(loop_factory=make_loop) as runner:
            return runner.run(call_twice())

    with ThreadPoolExecutor(3) as threads:
        assert [*threads.map(run, range(9))] == [(7, b"7", 1)] * 9
    assert (len(server.sockets), len(set(server.sockets))) == (18, 9)
    wait_until_disconnected(server)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("is_closed", [True, False])
def test_loop_that_is_dropped_without_a_shutdown_is_freed(server, is_closed):
    client, loop = Client(server.url), asyncio.new_event_loop()
    loop.run_until_complete(client.call(count))
    gc.collect()
    loop.run_until_complete(client.call(count))
    assert len(set(server.sockets)) == 1
    if is_closed:
        loop.close()
    reference = weakref.ref(loop)
    del loop
    gc.collect()
    assert reference() is None
    wait_until_disconnected(server)


@pytest.mark.slow
@pytest.mark.parametrize("make_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("closes_client", [True, False])
def test_loop_can_shut_down_at_any_point_while_connecting(make_loop, closes_client):
    async def abandon_call(turns: int) -> None:
        call = asyncio.create_task(client.call(count))
        for _ in range(turns):
            await asyncio.sleep(0)
        call.cancel()
        if closes_client:
            client.close()

    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = Client(f"http://127.0.0.1:{silent.getsockname()[1]}")
        for turns in range(16):
            with asyncio.Runner(loop_factory=make_loop) as runner:
                runner.run(abandon_call(turns))
    gc.collect()  # a socket that is still open would warn
    assert not client._transport._pools._pools


def test_closing_lets_a_request_on_another_loop_finish(server):
    server.delays = [600]
    client = Client(server.url)

    async def close_during_call() -> int:
        call = asyncio.create_task(client.call(count))
        await asyncio.to_thread(wait_for, lambda: server.sockets)
        await asyncio.to_thread(client.close)
        server.is_stopping.set()
        await asyncio.to_thread(wait_until_disconnected, server)
        return await call

    assert (asyncio.run(close_during_call()), len(server.sockets)) == (7, 1)


def test_pool_outlives_its_last_connection_only_until_the_next_check(server, monkeypatch):
    monkeypatch.setattr(loop_pools, "_CHECK_INTERVAL_S", 0.001)
    client = Client(server.url)

    async def call_and_disconnect() -> None:
        pool = client._transport._pools.current()
        await client.call(count)
        assert not pool.is_retired
        server.sockets[0].shutdown(socket.SHUT_RDWR)
        await until(lambda: pool.is_retired)
        assert await client.call(count) == 7

    asyncio.run(call_and_disconnect())


def test_client_can_be_passed_to_another_process(server):
    assert asyncio.run(pickle.loads(pickle.dumps(Client(server.url))).call(count)) == 7


def test_closing_a_copy_leaves_the_original_with_its_pool(server):
    async def call() -> None:
        http = HttpClient(partial(make_client_codec, "auto"), SystemEntropy())
        async with Client(server.url, http=http) as client:
            copy(client).close()
            assert await client.call(count) == 7
            assert http.statistics().connections == 1

    asyncio.run(call())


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
async def call_from_handler(url: str, is_blocking: bool) -> str:
    try:
        return str(SyncClient(url).call(count) if is_blocking else await Client(url).call(count))
    except OutsideStep as error:
        return str(error)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_handler_cannot_use_a_client(server, durable: Durable, is_blocking):
    assert "@step" in durable.run(call_from_handler, server.url, is_blocking).result
    assert server.ports == []
