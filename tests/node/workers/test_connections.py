"""The regular check of the credentials of processes, also of those that other nodes pass on."""

from functools import partial

import pytest
from msgspec.structs import replace
from tests.support.polling import until
from tests.support.worker_origin import ORIGIN
from tests.web.loopback import Echo, http_client, run
from tests.web.tcp_pair import tcp_pair

from perdure.core.clock import SystemClock
from perdure.core.errors import CredentialsRefused
from perdure.node.workers import connections
from perdure.node.workers.connections import ConnectedWorkers, WorkerInfo
from perdure.web.codec_selection import make_server_codec
from perdure.web.exchange import Exchange
from perdure.web.server import HttpServer

_NODES = (b"x-perdure-nodes", b"1 2")


class Program(Echo):
    """Shows its credentials when it is asked for them."""

    def respond(self, exchange: Exchange) -> None:
        exchange.respond(200, [(b"authorization", b"Bearer key")])


@pytest.mark.parametrize("is_relayed", [True, False])
def test_process_is_disconnected_when_its_credentials_are_refused(
    monkeypatch: pytest.MonkeyPatch, is_relayed: bool
) -> None:
    monkeypatch.setattr(connections, "CONNECTED_CHECK_MS", 20)
    process = WorkerInfo(
        id="p",
        machine="m",
        pid=7,
        deployment="dp",
        caller="key/shop",
        since_ms=1,
        is_relayed=is_relayed,
    )
    checked = list[Exchange]()

    def admit(exchange: Exchange | None) -> None:
        if exchange is not None:  # a check can time out on a busy machine
            checked.append(exchange)
        if len(checked) == 3:
            raise CredentialsRefused("this key was revoked")

    async def work() -> None:
        app = Program()
        server = HttpServer(app, partial(make_server_codec, "zttp"), SystemClock())
        async with http_client() as client:
            connected = ConnectedWorkers(client, lambda: [_NODES], lambda _: None)
            here, there = await tcp_pair()
            server.serve(there.transport, b"")
            assert connected.take(process, ORIGIN, here, admit)
            assert connected.all() == [process]
            await until(lambda: not connected.all())
            await until(lambda: not server.connections)
        assert {each.header(b"authorization") for each in checked} == {b"Bearer key"}
        # Another node's address and certificate say nothing about the process.
        assert (checked[0].remote == "") == is_relayed
        assert all(_NODES in each.headers for each in app.exchanges)

    run(work)


@pytest.mark.parametrize(
    ("node_zone", "zone", "relay_zone", "is_distant"),
    [
        ("a", "", "", False),
        ("a", "a", "a", False),
        ("a", "b", "", True),
        ("a", "", "b", True),
        ("a", "a", "b", True),
        ("", "b", "c", False),
    ],
)
def test_worker_is_distant_if_it_or_its_relay_is_in_another_zone(
    node_zone: str, zone: str, relay_zone: str, is_distant: bool
) -> None:
    process = WorkerInfo(
        id="p",
        machine="m",
        pid=1,
        deployment="d",
        caller="",
        since_ms=0,
        zone=zone,
        relay_zone=relay_zone,
    )
    assert ConnectedWorkers(None, list, print, node_zone).is_distant(process) is is_distant


def test_worker_without_a_zone_is_in_the_zone_of_its_node() -> None:
    process = WorkerInfo(id="p", machine="m", pid=1, deployment="d", caller="", since_ms=0)
    assert process.effective_zone("a") == "a"
    assert replace(process, is_relayed=True, relay_zone="b").effective_zone("a") == "b"
    assert replace(process, zone="c").effective_zone("a") == "c"
