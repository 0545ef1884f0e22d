"""The HTTP client over loopback: requests that wait because all connections are full."""

from functools import partial

import pytest
from tests.support.polling import until
from tests.web.codec_pair import VERSIONS
from tests.web.loopback import Echo, http_client, origin_at, run, send_request, serving

from perdure.core.clock import SystemClock
from perdure.web.codec_selection import make_server_codec
from perdure.web.connection_pool import ClientLimits
from perdure.web.server import HttpServer


@pytest.mark.parametrize("version", VERSIONS)
def test_failed_connection_is_retried_while_others_are_full(version: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        limits = ClientLimits(connect_retry_ms=5)
        async with serving(app) as (server, port), http_client(limits=limits) as client:
            send_request(client, origin_at(port, version))
            await until(lambda: len(app.exchanges) == 1)
            fitting = 1 if version == "HTTP/1.1" else 128
            for _ in range(fitting - 1):
                send_request(client, origin_at(port, version))
            await until(lambda: len(app.exchanges) == fitting)
            server.stop_accepting()
            late = send_request(client, origin_at(port, version), b"late")
            await until(lambda: client.statistics().failed > 0)
            other = HttpServer(Echo(), partial(make_server_codec, "auto"), SystemClock())
            await other.listen("127.0.0.1", port)
            try:
                await late.done.wait()
                assert bytes(late.body) == b"late"
            finally:
                await other.aclose(0.0)

    run(work)


@pytest.mark.parametrize("codec", ["zttp", "hyper"])
@pytest.mark.parametrize("server_codec", ["zttp", "hyper"])
def test_new_connections_observe_the_limit_of_earlier_ones(codec: str, server_codec: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with (
            serving(app, server_codec, streams_max=4) as (server, port),
            http_client(codec) as client,
        ):
            first = send_request(client, origin_at(port))
            await until(lambda: len(app.exchanges) == 1)
            app.respond(app.exchanges[0])
            await first.done.wait()
            for _ in range(20):
                send_request(client, origin_at(port))
            await until(lambda: len(app.exchanges) == 21)
            assert [len(each.exchanges) for each in server.connections] == [4] * 5

    run(work)
