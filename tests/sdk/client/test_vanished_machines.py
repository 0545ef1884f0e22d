"""Clients leave a connection whose machine has vanished, but wait for one that is merely slow.

The connections are real. A socket filter makes the server's end drop every packet, so nothing is
acknowledged or reset, while new connections still work.
"""

import asyncio
import ctypes
import socket
import ssl
import struct
import sys
from contextlib import asynccontextmanager, closing
from functools import partial
from types import SimpleNamespace

import pytest
from tests.cluster.transport.certificates import Authority
from tests.support.polling import until
from tests.web.loopback import MIB, Echo, run

from perdure import Client, Unreachable
from perdure.core.clock import SystemClock
from perdure.sdk.api import stream_requests
from perdure.sdk.client import loop_pools
from perdure.sdk.client.sync_client import InlineRunner, _BlockingClient
from perdure.web import ack_timeout, blocking_client
from perdure.web.codec_selection import make_server_codec
from perdure.web.server import HttpServer
from perdure.web.socket_options import ack_silence, is_ack_overdue
from perdure.web.tls import ServerTls

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's TCP_INFO"),
]

SO_ATTACH_FILTER = 26
DROP_EVERYTHING = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # BPF's "ret #0"
UPLOAD = b"x" * (16 * MIB)  # more than the kernel buffers
POOLED = 5  # more than a request's attempts, but within asyncio's smallest default thread pool

every_connection = pytest.mark.parametrize(
    ("kind", "tls"),
    [
        ("async", None),
        ("async", "http/1.1"),
        ("async", "h2"),
        ("blocking", None),
        ("blocking", "http/1.1"),
    ],
)
both_clients = pytest.mark.parametrize("kind", ["async", "blocking"])


@pytest.fixture(autouse=True)
def set_ack_timeout(monkeypatch):
    def set_ack_timeout(timeout_ms):
        for module in (loop_pools, blocking_client, stream_requests):
            monkeypatch.setattr(module, "ACK_TIMEOUT_MS", timeout_ms)

    set_ack_timeout(200)
    return set_ack_timeout


@pytest.fixture
def checks(monkeypatch):
    """The results of the clients' checks, which tests use to measure a wait."""
    results = []

    def record(connection):
        results.append(is_ack_overdue(connection))
        return results[-1]

    monkeypatch.setattr(ack_timeout, "is_ack_overdue", record)
    return results


class Site(Echo):
    """A server and its client. The server echoes each body, but delays that for ``b"hold"``."""

    def __init__(self):
        super().__init__()
        self.server = HttpServer(self, partial(make_server_codec, "auto"), SystemClock())
        self.held = []
        self.is_blocking = False

    def on_exchange(self, exchange):
        self.exchanges.append(exchange)
        if exchange.body == b"hold":
            self.held.append(exchange)
        else:
            self.respond(exchange)

    def post(self, body, **options):
        """Starts a request. By default it has no timeout, like a call."""
        request = self.client.fetch("POST", "/", body, {}, **{"wait_s": None, **options})
        if self.is_blocking:
            request = asyncio.to_thread(InlineRunner().run, request)
        return asyncio.ensure_future(request)

    async def hold(self, count):
        requests = [self.post(b"hold") for _ in range(count)]
        await until(lambda: len(self.held) == count)
        return requests

    async def release(self, requests):
        while self.held:
            self.respond(self.held.pop())
        assert {each.body for each in await asyncio.gather(*requests)} == {b"hold"}

    async def fill_pool(self, count=POOLED):
        await self.release(await self.hold(count))

    @property
    def transports(self):
        return [connection._transport for connection in self.server.connections]


async def vanish(transports):
    # The filter only drops incoming packets, so the server must have nothing to retransmit.
    await until(lambda: all(ack_silence(each) is None for each in transports))
    program = struct.pack("HP", 1, ctypes.addressof(DROP_EVERYTHING))
    for transport in transports:
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)


@pytest.fixture
def open_site(tmp_path):
    @asynccontextmanager
    async def open_site(kind, tls=None, **options):
        site, server_tls = Site(), None
        if tls:
            files = Authority("test CA").issue(tmp_path, "server")
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(files.certificate, files.key)
            context.set_alpn_protocols([tls])
            server_tls, options["ca_file"] = ServerTls(lambda: context), files.authority
        port = await site.server.listen("127.0.0.1", 0, tls=server_tls)
        site.url = f"{'https' if tls else 'http'}://127.0.0.1:{port}"
        site.is_blocking = kind == "blocking"
        site.client = (_BlockingClient if site.is_blocking else Client)(site.url, **options)
        try:
            yield site
        finally:
            site.client.close()
            await site.server.aclose(0.0)
            for transport in site.transports:
                if transport is not None:
                    transport.abort()
            await until(lambda: not site.server.connections)

    return open_site


@every_connection
@pytest.mark.parametrize("body", [b"small", UPLOAD], ids=["small", "large"])
def test_call_is_retried_on_a_new_connection(open_site, kind, tls, body):
    async def work():
        async with open_site(kind, tls) as site:
            await site.fill_pool()
            await vanish(site.transports)
            assert (await site.post(body)).body == body

    run(work)


@both_clients
def test_request_that_times_out_first_also_leaves_the_pool(open_site, set_ack_timeout, kind):
    async def work():
        async with open_site(kind, timeout=4.5) as site:
            await site.fill_pool()
            await vanish(site.transports)
            assert (await site.post(b"send", wait_s=0)).body == b"send"

    set_ack_timeout(600_000)
    run(work)


@both_clients
def test_request_that_is_not_idempotent_fails_without_a_retry(open_site, kind):
    async def work():
        async with open_site(kind) as site:
            await site.fill_pool()
            await vanish(site.transports)
            with pytest.raises(Unreachable, match="didn't acknowledge"):
                await site.post(b"once", may_repeat=False)
            assert len(site.exchanges) == POOLED
            assert (await site.post(b"next", may_repeat=False)).body == b"next"

    run(work)


@both_clients
def test_calls_in_progress_on_other_connections_continue(open_site, kind):
    async def work():
        async with open_site(kind) as site:
            requests = await site.hold(1)
            busy = site.transports
            await site.post(b"first")
            await vanish([each for each in site.transports if each not in busy])
            await site.post(b"second")
            await site.release(requests)
            assert [each.body for each in site.exchanges].count(b"hold") == 1

    run(work)


def test_cancelling_a_delivered_call_keeps_the_other_connections(open_site):
    async def work():
        async with open_site("async") as site:
            await site.fill_pool()
            pooled = site.transports
            [request] = await site.hold(1)
            request.cancel()
            await until(lambda: len(site.transports) < POOLED)
            await site.post(b"next")
            assert len(site.transports) == POOLED - 1
            assert set(site.transports) < set(pooled)

    run(work)


@every_connection
def test_slow_handler_is_not_interrupted(open_site, checks, kind, tls):
    async def work():
        async with open_site(kind, tls) as site:
            requests = await site.hold(1)
            await until(lambda: len(checks) > 15)
            await site.release(requests)
            assert len(site.exchanges) == 1

    run(work)


@pytest.mark.long
@both_clients
@pytest.mark.parametrize("tls", [None, "http/1.1"])
def test_upload_waits_for_a_slow_reader(open_site, set_ack_timeout, checks, kind, tls):
    async def work():
        async with open_site(kind, tls) as site:
            await site.post(b"first")
            [transport] = site.transports
            transport.pause_reading()
            upload = site.post(UPLOAD, may_repeat=False)
            await until(lambda: len(checks) > 15 or upload.done())
            transport.resume_reading()
            assert (await upload).body == UPLOAD

    set_ack_timeout(1_500)  # Linux answers at most two window probes a second
    run(work)


@both_clients
def test_upload_is_retried_if_a_slow_reader_vanishes(open_site, checks, kind):
    async def work():
        async with open_site(kind) as site:
            await site.post(b"first")
            [transport] = site.transports
            transport.pause_reading()
            upload = site.post(UPLOAD)
            await until(lambda: len(checks) > 8)
            await vanish([transport])
            assert (await upload).body == UPLOAD

    run(work)


def test_stream_writer_moves_to_a_new_connection(open_site):
    async def work():
        writer = SimpleNamespace(stream="", tries=0, id="a", piece=0)
        async with open_site("async") as site:
            with closing(stream_requests.StreamRequests(writer, lambda: f"{site.url}/s")) as stream:
                assert await stream.append(0, b"1", lambda: False)
                await vanish(site.transports)
                assert await stream.append(1, b"2", lambda: False)
            assert [each.body for each in site.exchanges] == [b"[1]", b"[2]"]

    run(work)
