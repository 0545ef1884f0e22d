"""Link-local addresses of services are refused. A resolver of the test gives them out: nothing is
sent to one."""

import asyncio

import pytest
from tests.web.loopback import Echo, http_client, run, send_request, serving

from perdure.node.invoker.clients.link_local import is_link_local, without_link_local
from perdure.web.name_resolution import resolve_host
from perdure.web.request_stream import Origin

LINK_LOCAL = ["169.254.1.1", "fe80::1", "fe80::1%eth0", "::ffff:169.254.1.1", "fd00:ec2::254"]


@pytest.mark.parametrize("address", LINK_LOCAL)
def test_link_local_addresses(address: str) -> None:
    assert is_link_local(address)


@pytest.mark.parametrize("address", ["127.0.0.1", "10.0.0.1", "::1", "fd00::1", "::ffff:10.0.0.1"])
def test_other_addresses(address: str) -> None:
    assert not is_link_local(address)


def test_only_other_addresses_are_used() -> None:
    async def resolve(host: str, port: int) -> list[str]:
        return [*LINK_LOCAL, "10.0.0.1"]

    assert asyncio.run(without_link_local(resolve)("service.example", 80)) == ["10.0.0.1"]


def test_service_with_link_local_name_is_refused() -> None:
    async def resolve(host: str, port: int) -> list[str]:
        return LINK_LOCAL

    async def work() -> None:
        async with http_client(resolve=without_link_local(resolve)) as client:
            listener = send_request(client, Origin("http", "service.example", 80, "HTTP/2.0"))
            await listener.done.wait()
            assert listener.failure is not None and listener.failure.kind == "connect"
            assert "invoker.allow-link-local" in listener.failure.message

    run(work)


def test_ip_address_is_checked_without_a_resolver() -> None:
    for address in ("169.254.1.1", "fe80::1"):
        with pytest.raises(OSError, match="link-local"):
            asyncio.run(without_link_local(resolve_host)(address, 80))


def test_client_uses_next_address_if_one_refuses() -> None:
    async def resolve(host: str, port: int) -> list[str]:
        assert host == "service.example"
        return ["::1", "127.0.0.1"]  # the server listens on IPv4 only

    async def work() -> None:
        async with serving(Echo()) as (_, port), http_client(resolve=resolve) as client:
            origin = Origin("http", "service.example", port, "HTTP/2.0")
            listener = send_request(client, origin, b"hello")
            await listener.done.wait()
            assert bytes(listener.body) == b"hello"

    run(work)
