"""Detecting a peer that no longer answers pings."""

import asyncio
import time
from types import SimpleNamespace

import pytest
from tests.support.polling import until
from tests.web.loopback import Echo, connect, http_client, origin_at, run, send_request, serving

from perdure.core.limits import CONNECTED_RETURN_MS
from perdure.sdk.serving.connecting import CONNECTED_SILENCE_MS
from perdure.web.ping_timeout import watch_silence

_LIMIT_MS = 60


def test_silent_connection_is_dropped() -> None:
    async def work() -> None:
        async with serving(Echo()) as (server, port):
            await connect(port)
            await until(lambda: bool(server.connections))
            (connection,), dropped = server.connections, asyncio.Event()
            watch_silence(connection, _LIMIT_MS, dropped.set)
            await dropped.wait()
            assert not connection.is_connected

    run(work)


@pytest.mark.slow
def test_quiet_peer_is_pinged_and_kept() -> None:
    async def work() -> None:
        async with serving(Echo()) as (server, port), http_client() as client:
            await send_request(client, origin_at(port)).done.wait()
            (connection,) = server.connections
            reads = connection.read_count + 3  # they take longer than the limit
            watch_silence(connection, 1_200, lambda: None)
            await until(lambda: connection.read_count >= reads or not connection.is_connected)
            assert connection.is_connected

    run(work)


def test_worker_notices_a_broken_connection_long_before_it_loses_its_steps() -> None:
    assert CONNECTED_SILENCE_MS <= CONNECTED_RETURN_MS / 2


@pytest.mark.parametrize("is_reading", [True, False], ids=["blocked", "paused"])
def test_own_delay_is_not_mistaken_for_silence(is_reading: bool) -> None:
    async def work() -> None:
        drops: list[str] = []
        connection = SimpleNamespace(
            is_connected=True, is_reading=is_reading, read_count=0, ping=lambda: None
        )
        watch_silence(connection, _LIMIT_MS, lambda: drops.append("dropped"))
        deadline = time.monotonic() + 3 * _LIMIT_MS / 1000
        while is_reading and time.monotonic() < deadline:
            pass  # blocks the event loop
        await until(lambda: time.monotonic() >= deadline)
        for _ in range(3):  # lets overdue timers run
            await asyncio.sleep(0)
        assert not drops

    run(work)
