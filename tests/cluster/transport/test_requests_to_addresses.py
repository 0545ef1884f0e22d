"""Requests to an address, as processes send them that are about to join a cluster."""

import asyncio
from collections.abc import Callable

import pytest
from tests.cluster.transport.diagnostics import Blob, Count, Echo, Text
from tests.cluster.transport.fabric_harness import (
    RUNNERS,
    Check,
    FabricHarness,
    StreamListener,
    gather,
    is_up,
    peer,
    until,
)

from perdure.cluster.protocol.message_codec import GUEST, Peer
from perdure.cluster.transport.interface import PeerAddress, Respond
from perdure.cluster.transport.network import FrameStream, Listener, Network
from perdure.core.errors import Unreachable

Run = Callable[[Check], None]

pytestmark = pytest.mark.parametrize("on", RUNNERS.values(), ids=RUNNERS)


class CountingNetwork:
    """Notes the streams that were dialled."""

    def __init__(self, network: Network) -> None:
        self.dialled = list[FrameStream]()
        self._network = network

    async def connect(self, address: str) -> FrameStream:
        self.dialled.append(await self._network.connect(address))
        return self.dialled[-1]

    async def listen(self, listener: Listener) -> str:
        return await self._network.listen(listener)

    async def aclose(self) -> None:
        await self._network.aclose()


def test_guests_can_send_only_messages_open_to_them(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        guest = harness.make(Peer(GUEST, 0, 77, b""), fingerprint=b"")
        with pytest.raises(Unreachable, match="not served"):
            await guest.fabric.request_at(one.peer_address.address, Echo("let me in"), 5)

        def count(sender: Peer, message: Count, respond: Respond) -> None:
            assert sender.node == GUEST
            respond(Blob(b"welcome"))

        two.fabric.serve(Count, count, guests=True)
        assert await guest.fabric.request_at(two.peer_address.address, Count(1, 1), 5) == Blob(
            b"welcome"
        )
        assert one.received == []
        await guest.fabric.aclose()
        await until(lambda: two.fabric.statistics().sessions_in == 1)

    on(check)


def test_requests_to_the_address_of_a_member_use_its_session(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        counting = CountingNetwork(harness.net.network_of(1))
        one, two = await harness.start(peer(1), network=counting), await harness.start(peer(2))
        harness.connect(one, two)
        await until(lambda: is_up(one, two))
        dialled = len(counting.dialled)
        for text in ("a", "b"):
            address = two.peer_address.address
            assert await one.fabric.request_at(address, Echo(text), 5) == Text(text)
        assert two.received == [(one.fabric.me, Echo("a")), (one.fabric.me, Echo("b"))]
        assert len(counting.dialled) == dialled

    on(check)


def test_request_to_a_closed_port_fails(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one = await harness.start(peer(1))
        guest = harness.make(Peer(GUEST, 0, 77, b""), fingerprint=b"")
        await one.fabric.aclose()
        with pytest.raises(Unreachable):
            await guest.fabric.request_at(one.peer_address.address, Echo("hello"), 2)

    on(check)


def test_closing_ends_the_requests_that_wait_for_a_silent_process(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        dialled: list[FrameStream] = []
        silent = harness.net.network_of(2)
        address = await silent.listen(StreamListener(dialled.append))
        counting = CountingNetwork(harness.net.network_of(3))
        guest = harness.make(Peer(GUEST, 0, 77, b""), fingerprint=b"", network=counting)
        pending = asyncio.ensure_future(guest.fabric.request_at(address, Echo("hello"), 60))
        await until(lambda: dialled)
        await guest.fabric.aclose()
        assert isinstance((await gather(pending))[0], Unreachable)
        assert await counting.dialled[0].read() is None  # it is closed
        await silent.aclose()

    on(check)


@pytest.mark.slow
@pytest.mark.parametrize(("zones", "is_near"), [("aa", True), ("ab", False), (("", ""), False)])
def test_member_is_near_while_it_is_connected_in_the_same_zone(
    on: Callable[[Check], None], zones: str, is_near: bool
) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        for member, zone in zip((one, two), zones, strict=True):
            member.peer_address = PeerAddress(address=member.peer_address.address, zone=zone)
        harness.connect(one, two)
        assert one.fabric.has_session_in_zone(two.peer_address.address) is is_near
        await two.fabric.aclose()
        await until(lambda: not one.fabric.has_session_in_zone(two.peer_address.address))

    on(check)
