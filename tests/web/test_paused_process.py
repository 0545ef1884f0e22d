"""After a pause of the process, the HTTP client must not send requests from before the pause."""

from functools import partial

import pytest
from tests.support.polling import until
from tests.web.codec_pair import CODECS, VERSIONS
from tests.web.loopback import MIB, Echo, Listener, origin_at, run, send_request, serving
from tests.web.pausable_clock import PausableClock

from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import ClientLimits, HttpClient


@pytest.mark.parametrize("version", VERSIONS)
def test_output_queued_before_a_pause_is_not_sent(version: str) -> None:
    async def work() -> None:
        app, clock = Echo(), PausableClock()
        client = _client(clock, ClientLimits(pause_ms_max=60_000))
        async with serving(app) as (_, port):
            await send_request(client, origin_at(port, version), b"first").done.wait()
            stale = send_request(client, origin_at(port, version), b"stale")
            clock.paused_s = 61.0
            await stale.done.wait()
            assert stale.failure is not None and stale.failure.kind == "lost"
            await send_request(client, origin_at(port, version), b"next").done.wait()
            assert [exchange.body for exchange in app.exchanges] == [b"first", b"next"]
            client.close()
            await until(lambda: client.statistics().connections == 0)

    run(work)


@pytest.mark.parametrize("version", VERSIONS)
def test_request_that_waited_during_a_pause_is_not_sent(
    version: str,
) -> None:
    async def work() -> None:
        app, clock = Echo(), PausableClock()
        client = _client(clock, ClientLimits(pause_ms_max=60_000))
        async with serving(app) as (_, port):
            stale = send_request(client, origin_at(port, version), b"stale")
            assert client.statistics().waiting == 1
            clock.paused_s = 61.0
            await stale.done.wait()
            assert stale.failure is not None and stale.failure.kind == "refused"
            assert "was paused" in stale.failure.message
            await send_request(client, origin_at(port, version), b"next").done.wait()
            assert [exchange.body for exchange in app.exchanges] == [b"next"]
            client.close()
            await until(lambda: client.statistics().connections == 0)

    run(work)


@pytest.mark.slow
def test_waiting_request_fails_after_a_pause_without_a_connection() -> None:
    """A timer detects the pause, because a new connection may take long."""

    async def work() -> None:
        clock = PausableClock()
        bounds = ClientLimits(pause_ms_max=2_000, connections_per_origin_max=0)
        client = _client(clock, bounds)
        waiting = send_request(client, origin_at(1, "HTTP/1.1"), b"stale")
        clock.paused_s = 3.0
        await waiting.done.wait()
        assert waiting.failure is not None and "was paused" in waiting.failure.message
        client.close()

    run(work)


@pytest.mark.parametrize("version", VERSIONS)
def test_request_that_waited_too_long_for_a_connection_is_not_sent(version: str) -> None:
    async def work() -> None:
        app, clock = Echo(), PausableClock()
        client = _client(clock, ClientLimits(delivery_ms_max=60_000))
        async with serving(app) as (_, port):
            late = send_request(client, origin_at(port, version), b"late")
            clock.paused_s = 61.0
            await late.done.wait()
            assert late.failure is not None and late.failure.kind == "refused"
            await send_request(client, origin_at(port, version), b"next").done.wait()
            assert [exchange.body for exchange in app.exchanges] == [b"next"]
            assert client.statistics().connected == 1
            client.close()
            await until(lambda: client.statistics().connections == 0)

    run(work)


def _client(clock: SystemClock, bounds: ClientLimits) -> HttpClient:
    return HttpClient(
        partial(make_client_codec, "zttp"), SystemEntropy(), limits=bounds, clock=clock
    )


@pytest.mark.parametrize("codec", CODECS)
def test_bytes_behind_flow_control_are_sent_only_if_allowed(codec: str) -> None:
    async def work() -> None:
        app, asked = Echo(), [0, 0]
        is_allowed = False

        def may_resume() -> bool:
            asked[is_allowed] += 1
            return is_allowed

        client = HttpClient(partial(make_client_codec, codec), SystemEntropy())
        async with serving(app) as (_, port):
            listener, origin, body = Listener(), origin_at(port, "HTTP/2.0"), bytes(8 * MIB)
            listener.stream = client.open(origin, "POST", "/", [], listener, may_resume)
            listener.stream.write(body)
            listener.stream.end()
            await until(lambda: asked[False] > 2)
            sent = client.statistics().sent_bytes
            await until(lambda: asked[False] > 4)
            assert client.statistics().sent_bytes == sent < len(body)
            is_allowed = True
            await listener.done.wait()
            assert bytes(listener.body) == body
            client.close()
            await until(lambda: client.statistics().connections == 0)

    run(work)
