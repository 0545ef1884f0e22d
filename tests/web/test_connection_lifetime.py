"""Pooled connections expire, and no request notices."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest
from tests.support.polling import until
from tests.support.skipping_loop import SkippingLoop, skip
from tests.web.codec_pair import VERSIONS
from tests.web.loopback import Echo, Listener, http_client, origin_at, send_request, serving

from perdure.core.entropy import SystemEntropy
from perdure.web import origin_pool
from perdure.web.client_limits import CONNECTION_LIFETIME_MS, ClientLimits, draw_lifetime_s
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import Origin

LIFETIME_S = 3_600  # too long to pass in real time
over_versions = pytest.mark.parametrize("version", VERSIONS)


class Peers:
    """A client, and a server that holds each request until ``finish`` is called."""

    def __init__(self, app: Echo, client: HttpClient, origin: Origin) -> None:
        self.app, self.client, self.origin = app, client, origin

    async def start(self) -> Listener:
        count = len(self.app.exchanges)
        listener = send_request(self.client, self.origin)
        await until(lambda: len(self.app.exchanges) > count)
        return listener

    async def finish(self, listener: Listener, index: int = -1) -> None:
        self.app.respond(self.app.exchanges[index])
        await listener.done.wait()
        assert (listener.failure, listener.status) == (None, 200)


@asynccontextmanager
async def connect(version: str, connections_max: int = 100) -> AsyncGenerator[Peers]:
    app = Echo(is_deferred=True)
    limits = ClientLimits(
        lifetime_ms=LIFETIME_S * 1000,
        idle_ms=10**9,
        keep_alive_interval_ms=10**9,
        connections_per_origin_max=connections_max,
    )
    async with serving(app) as (_, port), http_client(limits=limits) as client:
        yield Peers(app, client, origin_at(port, version))


@pytest.fixture
def run():
    with asyncio.Runner(loop_factory=SkippingLoop) as runner:
        yield runner.run


def test_lifetimes_vary_up_to_a_minute():
    drawn = {draw_lifetime_s(CONNECTION_LIFETIME_MS, SystemEntropy()) for _ in range(500)}
    assert 45 <= min(drawn) < 50
    assert 55 < max(drawn) <= 60


@over_versions
def test_open_request_outlasts_its_connections_lifetime(run, version):
    async def work() -> None:
        async with connect(version) as peers:
            wait = await peers.start()
            await skip(LIFETIME_S)
            await peers.finish(await peers.start())
            assert peers.client.statistics().connections == 2
            await peers.finish(wait, 0)
            await until(lambda: peers.client.statistics().connections == 1)

    run(work())


@over_versions
def test_request_waits_for_the_expired_connection_of_a_full_pool(run, version):
    async def work() -> None:
        async with connect(version, connections_max=1) as peers:
            wait = await peers.start()
            await skip(LIFETIME_S)
            queued = send_request(peers.client, peers.origin)
            await peers.finish(wait)
            await until(lambda: len(peers.app.exchanges) == 2)
            await peers.finish(queued)

    run(work())


@over_versions
def test_expiry_of_an_unused_connection_is_not_a_failure_to_connect(run, version):
    async def work() -> None:
        async with connect(version) as peers:
            send_request(peers.client, peers.origin).stream.reset()
            await until(lambda: peers.client.statistics().connections)
            await skip(LIFETIME_S)
            await peers.finish(await peers.start())
            statistics = peers.client.statistics()
            assert (statistics.connected, statistics.failed) == (2, 0)

    run(work())


def test_long_requests_do_not_fill_the_pool_with_expired_connections(run, monkeypatch):
    monkeypatch.setattr(origin_pool, "RETIRED_CONNECTIONS_MAX", 2)

    async def work() -> None:
        async with connect("HTTP/2.0") as peers:
            waits = []
            for _ in range(6):
                waits.append(await peers.start())
                await skip(LIFETIME_S)
            assert peers.client.statistics().connected == 3
            await peers.finish(waits[0], 0)
            await until(lambda: peers.client.statistics().connections == 2)
            await skip(LIFETIME_S)
            await peers.finish(await peers.start())
            assert peers.client.statistics().connected == 4

    run(work())
