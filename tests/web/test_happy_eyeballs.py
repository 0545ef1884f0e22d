"""Hosts with several addresses, of which some are silent or refuse connections."""

from collections.abc import Iterator

import pytest
from tests.support.polling import until
from tests.support.ports import free_port
from tests.web.loopback import Echo, run, serving, silent_endpoint

from perdure.web.happy_eyeballs import Endpoint, alternate, connect


@pytest.fixture
def silent() -> Iterator[Endpoint]:
    with silent_endpoint() as endpoint:
        yield endpoint


@pytest.fixture
def refusing() -> Endpoint:
    return "127.0.0.1", free_port()


def test_next_address_is_tried(silent: Endpoint, refusing: Endpoint) -> None:
    async def work() -> None:
        async with serving(Echo()) as (_, port):
            good = ("127.0.0.1", port)
            for endpoints in ([silent, refusing, silent, good], [refusing, good], [good, silent]):
                with await connect(endpoints, delay_ms=1) as sock:
                    assert sock.getpeername() == good

    run(work)


def test_late_connections_are_closed() -> None:
    async def work() -> None:
        async with serving(Echo()) as (server, port):
            good = ("127.0.0.1", port)
            with await connect([good] * 5, delay_ms=0) as sock:
                assert sock.getpeername() == good
                await until(lambda: len(server.connections) == 1)
            await until(lambda: not server.connections)

    run(work)


def test_failure_of_all_addresses(refusing: Endpoint) -> None:
    async def work() -> None:
        with pytest.raises(ConnectionRefusedError):
            await connect([refusing, refusing])
        with pytest.raises(OSError, match="no address"):
            await connect([])

    run(work)


def test_families_alternate() -> None:
    hosts = ["::1", "::2", "::3", "127.0.0.4", "127.0.0.5"]
    order = alternate([(host, 80) for host in hosts])
    assert [host for host, _ in order] == ["::1", "127.0.0.4", "::2", "127.0.0.5", "::3"]
