"""Requests to an address over slow or broken links. Times are virtual."""

import asyncio
from contextlib import suppress

import pytest
from tests.cluster.transport.diagnostics import Blob, Count, Echo, Text
from tests.cluster.transport.fabric_harness import (
    FabricHarness,
    Member,
    gather,
    on_sim,
    peer,
    until,
)

from perdure.cluster.control.membership import Identify, identify
from perdure.cluster.control.presence import AbsentNode, check_silent
from perdure.core.errors import MembershipRefused, ResponseLost, Unreachable

HOSTS = "node-1:5122", "node-2:5122"


async def _start(harness: FabricHarness, round_trip_s: float) -> tuple[Member, Member]:
    """Starts two nodes that know of each other, but where only the first one dials."""
    one, two = await harness.start(peer(1)), await harness.start(peer(2))
    two.fabric.set_directory({each.fabric.me.node: each.peer_address for each in (one, two)})
    two.fail_dials(one, Unreachable("no route to host"))
    two.fabric.serve(Identify, lambda sender, request, respond: respond(two.fabric.me))
    faults = harness.net.network.faults
    faults.latency_min = faults.latency_max = round_trip_s / 2
    return one, two


def test_retries_succeed_if_connecting_takes_longer_than_each_of_them() -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await _start(harness, 0.8)
        responses = []
        for _ in range(5):
            with suppress(Unreachable, ResponseLost):
                responses.append(await one.fabric.request_at(HOSTS[1], Echo("hello"), 1))
        assert len(responses) >= 2
        assert two.fabric.statistics().sessions_in == 1

    on_sim(check)


def test_cancelling_a_request_does_not_affect_the_others() -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await _start(harness, 0.4)
        first, *others = (
            asyncio.ensure_future(one.fabric.request_at(HOSTS[1], Echo(text), 5)) for text in "abc"
        )
        await asyncio.sleep(0.1)
        first.cancel()
        assert await gather(*others) == [Text("b"), Text("c")]
        assert sorted(message.text for _, message in two.received) == ["b", "c"]
        assert two.fabric.statistics().sessions_in == 1

    on_sim(check)


def test_session_is_closed_once_no_request_is_waiting() -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await _start(harness, 0.01)
        loop = asyncio.get_running_loop()
        two.fabric.serve(Count, lambda _, count, respond: loop.call_later(20, respond, Blob(b"")))
        assert await one.fabric.request_at(HOSTS[1], Count(1, 1), 30) == Blob(b"")
        await until(lambda: two.fabric.statistics().sessions_in == 0, 7)

    on_sim(check)


def test_request_to_a_silent_address_fails_at_its_timeout() -> None:
    async def check(harness: FabricHarness) -> None:
        one, _ = await _start(harness, 0.01)
        harness.net.network.isolate(HOSTS[1])
        loop = asyncio.get_running_loop()
        began = loop.time()
        with pytest.raises(Unreachable, match="no node answers"):
            await one.fabric.request_at(HOSTS[1], Echo("hello"), 1)
        assert loop.time() - began == pytest.approx(1)

    on_sim(check)


def test_probe_finds_a_running_node_whose_connection_has_just_broken() -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await _start(harness, 0.4)
        await identify(one.fabric, HOSTS[1])
        probe = asyncio.ensure_future(identify(one.fabric, HOSTS[1]))
        await asyncio.sleep(0.1)
        harness.net.network.reset(*HOSTS)
        assert await probe == two.fabric.me

    on_sim(check)


def test_distant_node_is_not_taken_for_dead() -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await _start(harness, 1.2)
        absent = [AbsentNode(two.fabric.me.node, "oak", HOSTS[1])]
        with pytest.raises(MembershipRefused, match="it responds"):
            await check_silent(one.fabric, absent)
        harness.net.network.isolate(HOSTS[1])
        await check_silent(one.fabric, absent)

    on_sim(check)
