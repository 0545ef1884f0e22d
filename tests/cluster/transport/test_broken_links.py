"""Sessions and streams are relayed around broken links."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from itertools import combinations, permutations, product

import pytest
from tests.cluster.transport.diagnostics import Blob, Count, Echo, Text
from tests.cluster.transport.fabric_harness import (
    SECRET,
    FabricHarness,
    Member,
    is_up,
    on_sim,
    on_tls,
    peer,
    until,
)

from perdure.cluster.protocol.routes import (
    LINK_FLAPPING_LOSSES,
    LINK_FLAPPING_STABLE_S,
    LINK_STABLE_S,
    LINK_STALLED_HEARTBEATS,
)
from perdure.cluster.transport.network import ConnectionBroken
from perdure.core.errors import NotAuthenticated, Unreachable


async def start(harness: FabricHarness, count: int = 3) -> list[Member]:
    members = [await harness.start(peer(node + 1), secret=SECRET) for node in range(count)]
    harness.connect(*members)
    await asyncio.sleep(3)
    return members


def host(node: int) -> str:
    return f"node-{node}:5122"


def cut(harness: FabricHarness, *links: tuple[int, int]) -> None:
    for link in links:
        for source, target in permutations(link):
            harness.net.network.cut(host(source), host(target))


def relayed(member: Member) -> dict[int, tuple[int, ...]]:
    return member.fabric.statistics().relayed


async def start_with_avoided_link(harness: FabricHarness, count: int = 3) -> list[Member]:
    """Starts nodes of which 2 and 3 use a relay, because their working link has been flapping."""
    members = await start(harness, count)
    for _ in range(LINK_FLAPPING_LOSSES):
        harness.net.network.reset(host(2), host(3))
        await asyncio.sleep(2)
    assert relayed(members[1])
    assert relayed(members[2])
    return members


async def check_mesh(members: list[Member]) -> None:
    for one, other in permutations(members, 2):
        assert await one.fabric.request(other.fabric.me.node, Echo("hello"), 0.1) == Text("hello")
        assert other.received[-1][0] == one.fabric.me


@pytest.mark.parametrize(
    ("count", "links"),
    [
        (3, [(2, 3)]),
        (7, list(product((1, 2, 3), (4, 5, 6)))),
        (5, [(a, b) for a, b in combinations(range(1, 6), 2) if b != a + 1]),
    ],
    ids=["one link", "two zones", "chain"],
)
@pytest.mark.parametrize("is_one_way", [False, True])
def test_all_nodes_reach_each_other_soon_after_links_break(count, links, is_one_way) -> None:
    async def check(harness: FabricHarness) -> None:
        members = await start(harness, count)
        if is_one_way:
            for source, target in links:
                harness.net.network.cut(host(source), host(target))
        else:
            cut(harness, *links)
        await asyncio.sleep(8)
        await check_mesh(members)
        assert sum(len(relayed(member)) for member in members) == 2 * len(links)
        harness.net.network.heal()
        await asyncio.sleep(LINK_STABLE_S + 5)
        await check_mesh(members)
        assert not any(relayed(each) or each.fabric.statistics().streams for each in members)

    on_sim(check)


def test_session_moves_to_another_relay_if_its_relay_fails() -> None:
    async def check(harness: FabricHarness) -> None:
        members = await start(harness, 4)
        cut(harness, (1, 2))
        await asyncio.sleep(6)
        (relay,) = relayed(members[0])[2]
        members.pop(relay - 1).network.lose_power()
        await asyncio.sleep(6)
        await check_mesh(members)

    on_sim(check)


def test_session_stays_relayed_while_the_link_comes_and_goes() -> None:
    async def check(harness: FabricHarness) -> None:
        _, two, _ = await start(harness)
        for _ in range(6):
            cut(harness, (2, 3))
            await asyncio.sleep(6)
            harness.net.network.heal()
            await asyncio.sleep(5)
        assert two.sessions.count((peer(3), False)) == 1
        assert relayed(two) == {3: (1,)}

    on_sim(check)


def test_link_that_keeps_losing_sessions_is_avoided() -> None:
    async def check(harness: FabricHarness) -> None:
        _, two, _ = await start(harness)
        for _ in range(3):
            assert not relayed(two)
            harness.net.network.reset(host(2), host(3))
            await asyncio.sleep(2)
        await asyncio.sleep(LINK_FLAPPING_STABLE_S - 5)
        assert relayed(two) == {3: (1,)}
        await asyncio.sleep(10)
        assert not relayed(two)

    on_sim(check)


@pytest.mark.parametrize("count", [3, 4])
@pytest.mark.parametrize("silent_link", [(1, 2), (2, 1), (1, 3), (3, 1)], ids=str)
def test_session_leaves_a_silent_relay_for_a_working_link(count, silent_link) -> None:
    async def check(harness: FabricHarness) -> None:
        _, two, three, *_ = await start_with_avoided_link(harness, count)
        (relay,) = relayed(two)[3]
        harness.net.network.cut(*(host(relay if node == 1 else node) for node in silent_link))
        await asyncio.sleep(1)
        assert not relayed(two)
        await check_mesh([two, three])

    on_sim(check)


@pytest.mark.parametrize("delay_s", [0, 0.4], ids=["idle", "slow"])
def test_session_stays_with_a_relay_that_responds(delay_s: float) -> None:
    async def check(harness: FabricHarness) -> None:
        _, two, three = await start_with_avoided_link(harness)
        for step in range(1, 11):  # The round trip grows to four times the delay.
            delay = delay_s * step / 10
            harness.net.network.distance = lambda *link, delay=delay: delay * (host(1) in link)
            await asyncio.sleep(4)
            assert (relayed(two), relayed(three)) == ({3: (1,)}, {2: (1,)})

    on_sim(check)


def test_relay_is_not_blamed_for_a_frozen_peer() -> None:
    async def check(harness: FabricHarness) -> None:
        _, two, _ = await start_with_avoided_link(harness)
        harness.net.network.distance = lambda *link: 0.05 * (host(1) in link)
        for _ in range(10):  # After each pause, the direct link is the first to respond.
            harness.net.network.isolate(host(3))
            await asyncio.sleep(1.53)
            harness.net.network.heal()
            await asyncio.sleep(1)
            assert relayed(two) == {3: (1,)}

    on_sim(check)


def test_session_waits_for_a_silent_relay_if_the_link_is_broken_again() -> None:
    async def check(harness: FabricHarness) -> None:
        members = _, two, three = await start_with_avoided_link(harness)
        events = len(two.sessions)
        cut(harness, (2, 3), (1, 2))
        request = asyncio.ensure_future(two.fabric.request(3, Echo("hello"), 5))
        await asyncio.sleep(2)
        harness.net.network.reconnect(host(1))
        assert await request == Text("hello")
        await check_mesh(members)
        assert len(two.sessions) == events
        assert (relayed(two), relayed(three)) == ({3: (1,)}, {2: (1,)})

    on_sim(check)


def test_flapping_link_is_avoided_again_once_the_relay_is_back() -> None:
    async def check(harness: FabricHarness) -> None:
        _, two, _ = await start_with_avoided_link(harness)
        cut(harness, (1, 2))
        await until(lambda: not relayed(two), 1)
        harness.net.network.heal()
        await asyncio.sleep(2)
        harness.net.network.reset(host(2), host(3))
        await asyncio.sleep(LINK_STABLE_S + 5)
        assert relayed(two) == {3: (1,)}

    on_sim(check)


def test_session_leaves_a_silent_relay_even_if_its_peer_does_not(monkeypatch) -> None:
    async def check(harness: FabricHarness) -> None:
        members = _, two, old = await start(harness)
        # Like release 0.11.0, this node responds to checks but doesn't watch its relay.
        monkeypatch.setattr(old.fabric, "_return_to_direct_link", lambda *_: asyncio.sleep(60))
        cut(harness, (2, 3))
        await asyncio.sleep(6)
        harness.net.network.heal()
        await asyncio.sleep(3)
        await check_mesh(members)
        harness.net.network.isolate(host(1))
        await asyncio.sleep(1)
        assert (relayed(two), relayed(old)) == ({}, {2: (1,)})
        assert await two.fabric.request(3, Echo("hello"), 0.1) == Text("hello")
        await asyncio.sleep(5)
        await check_mesh([two, old])

    on_sim(check)


@pytest.mark.parametrize("is_cut", [False, True])
def test_quiet_link_is_given_up_only_if_it_fails_a_check(is_cut: bool) -> None:
    async def check(harness: FabricHarness) -> None:
        _, two, three = await start(harness)
        if is_cut:
            harness.net.network.cut(host(3), host(2))
        for _ in range(LINK_STALLED_HEARTBEATS + 2):
            two.fabric.note_heartbeat(3)
            await asyncio.sleep(0.05)
        assert (relayed(two), relayed(three)) == (({3: (1,)}, {2: (1,)}) if is_cut else ({}, {}))

    on_sim(check)


def test_return_to_the_direct_link_loses_no_response() -> None:
    async def check(harness: FabricHarness) -> None:
        _, two, three = await start(harness)
        loop = asyncio.get_running_loop()
        three.fabric.serve(Count, lambda _, __, respond: loop.call_later(0.1, respond, Blob(b"")))
        cut(harness, (2, 3))
        await asyncio.sleep(6)
        harness.net.network.heal()

        async def keep_requesting() -> None:
            for _ in range(200):
                await two.fabric.request(3, Count(1, 0), 5)

        with pytest.raises(Unreachable):  # rather than ResponseLost
            await keep_requesting()
        await until(lambda: is_up(two, three) and not relayed(two), 0.5)

    on_sim(check)


def test_node_that_was_isolated_reconnects_directly() -> None:
    async def check(harness: FabricHarness) -> None:
        members = await start(harness)
        harness.net.network.isolate(host(3))
        await asyncio.sleep(40)
        harness.net.network.heal()
        await asyncio.sleep(4)
        await check_mesh(members)
        assert not any(map(relayed, members))

    on_sim(check)


def test_node_that_announces_no_neighbours_is_not_asked_to_relay() -> None:
    async def check(harness: FabricHarness) -> None:
        members = old, two, three = [await harness.start(peer(node)) for node in (1, 2, 3)]
        old.fabric._announce_neighbours = lambda *sessions: None  # as before release 0.8.0
        cut(harness, (2, 3))
        harness.connect(*members)
        await asyncio.sleep(20)
        assert not is_up(two, three)

    on_sim(check)


@pytest.mark.parametrize(
    ("failure", "is_relayed"),
    [
        (ConnectionBroken("connection refused", is_port_closed=True), True),
        (ConnectionBroken("[SSL: SSLV3_ALERT_CERTIFICATE_EXPIRED]"), False),
        (NotAuthenticated("the certificate isn't accepted"), False),
    ],
)
def test_only_network_failures_are_relayed(failure: Exception, is_relayed: bool) -> None:
    async def check(harness: FabricHarness) -> None:
        _, two, three = await start(harness)
        two.fail_dials(three, failure)
        harness.net.network.reset(host(2), host(3))
        await asyncio.sleep(0.2)
        assert is_up(two, three) is is_relayed
        await asyncio.sleep(10)
        assert is_up(two, three) is is_relayed
        assert len(two.closed_ports) <= 1  # Probes don't make the node look dead.

    on_sim(check)


@pytest.mark.parametrize("on", [on_sim, pytest.param(on_tls, marks=pytest.mark.slow)])
def test_large_messages_and_streams_are_relayed(on) -> None:
    async def produce(sender: object, request: Count) -> AsyncIterator[Blob]:
        for _ in range(8):
            yield Blob(bytes(request.size))

    async def check(harness: FabricHarness) -> None:
        one, two, three = await harness.trio_with_broken_link()
        three.fabric.serve_stream(Count, produce)
        text = "x" * 5_000_000
        assert await two.fabric.request(3, Echo(text), 20) == Text(text)
        async with aclosing(two.fabric.stream(3, Count(8, 700_000))) as items:
            assert [item async for item in items] == [Blob(bytes(700_000))] * 8
        await until(lambda: one.fabric.statistics().streams == 1)  # only the relayed session

    on(check)


def test_relay_passes_backpressure_on_to_the_sender() -> None:
    async def check(harness: FabricHarness) -> None:
        _, two, three = await harness.trio_with_broken_link()
        cut(harness, (1, 3))
        for _ in range(8):
            two.fabric.send(3, Blob(bytes(500_000)))
        await asyncio.sleep(1)
        assert two.fabric.queued_bytes(3) > 2_000_000
        harness.net.network.heal()
        await until(lambda: len(three.received) == 8)

    on_sim(check)
