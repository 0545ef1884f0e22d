"""Connections that take no further requests, while clients go on."""

import asyncio

import pytest
from tests.support.polling import until
from tests.web.codec_pair import CODECS, VERSIONS
from tests.web.loopback import Echo, http_client, origin_at, run, send_request, serving

from perdure.web.server import ServerLimits
from perdure.web.server_connection import REJECTED_PER_CONNECTION_MAX

over_server_codecs = pytest.mark.parametrize("codec", CODECS)
over_versions = pytest.mark.parametrize("version", VERSIONS)


@over_server_codecs
@over_versions
@pytest.mark.slow
def test_connection_is_retired_without_losing_a_request(codec: str, version: str) -> None:
    async def work() -> None:
        app = Echo()
        limits = ServerLimits(requests_per_connection_max=10)
        async with serving(app, codec, limits) as (_, port), http_client() as client:
            left = 600

            async def one_after_the_other() -> None:
                nonlocal left
                while left:
                    left -= 1
                    listener = send_request(client, origin_at(port, version), b"%d" % left)
                    await listener.done.wait()
                    assert listener.failure is None, listener.failure
                    assert listener.status == 200

            await asyncio.gather(*(one_after_the_other() for _ in range(20)))
            assert len(app.exchanges) == 600
            assert len({exchange.body for exchange in app.exchanges}) == 600

    run(work)


@over_server_codecs
@over_versions
def test_client_with_wrong_credentials_has_to_connect_again(codec: str, version: str) -> None:
    async def work() -> None:
        app = Echo(is_deferred=True)
        async with serving(app, codec) as (server, port), http_client() as client:
            for count in range(1, REJECTED_PER_CONNECTION_MAX + 2):
                asked = send_request(client, origin_at(port, version))
                await until(lambda count=count: len(app.exchanges) == count)
                is_same = count <= REJECTED_PER_CONNECTION_MAX
                assert server.statistics().accepted == (1 if is_same else 2)
                app.exchanges[-1].respond(401, [])
                await asked.done.wait()
                assert asked.status == 401

    run(work)
