"""A broken link between the metadata leader and a follower. Times are virtual."""

import asyncio

import pytest
from tests.cluster.metadata.simulated_quorum import OUTSIDER, SimQuorum, run_scenario

from perdure.cluster.metadata.raft.member_service import METADATA_STALLED_MS
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol.log_types import NodeId

pytestmark = pytest.mark.slow


async def _leader_and_follower(quorum: SimQuorum) -> tuple[NodeId, NodeId]:
    await asyncio.sleep(3)
    statuses = await quorum.client(OUTSIDER).member_statuses()
    (leader,) = (node for node in quorum.nodes if statuses[node - 1].is_leader)
    return leader, NodeId(leader % 3 + 1)


async def _terms(quorum: SimQuorum) -> set[int]:
    return {status.term for status in await quorum.client(OUTSIDER).member_statuses()}


async def _broken_links(quorum: SimQuorum) -> set[tuple[str, str]]:
    statuses = await quorum.client(OUTSIDER).member_statuses()
    return {(status.name, other) for status in statuses for other in status.broken_links}


def _both_ways(one: NodeId, other: NodeId) -> set[tuple[str, str]]:
    return {(f"node-{one}", f"node-{other}"), (f"node-{other}", f"node-{one}")}


@pytest.mark.parametrize("is_flapping", [False, True])
def test_follower_that_cannot_hear_the_leader_keeps_running(is_flapping: bool) -> None:
    async def scenario(quorum: SimQuorum) -> None:
        leader, follower = await _leader_and_follower(quorum)
        terms, fabric = await _terms(quorum), quorum.processes[leader].fabric
        send = fabric.send

        # Frames that are dropped above the fabric aren't relayed.
        def send_or_drop(node: NodeId, frame: object) -> None:
            if node != follower or (is_flapping and quorum.clock.monotonic() % 1.5 < 0.05):
                send(node, frame)

        fabric.send = send_or_drop
        await asyncio.sleep(METADATA_STALLED_MS / 1000 + 8)
        for process in quorum.processes.values():
            assert not process.service.failed.done(), process.service.failed.result()
        assert await quorum.client(follower).cas("key", None, b"") == Versioned(1, b"")
        if not is_flapping:
            assert await _broken_links(quorum) == _both_ways(leader, follower)
        fabric.send = send
        await asyncio.sleep(1)
        assert await _terms(quorum) == terms
        assert not await _broken_links(quorum)

    run_scenario(1, scenario)


@pytest.mark.long
def test_follower_with_a_slow_link_keeps_running() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        leader, follower = await _leader_and_follower(quorum)
        slow = (f"member-{follower}:5123", f"member-{leader}:5123")
        quorum.network.distance = lambda *link: 1.2 if link == slow else 0.0
        await asyncio.sleep(METADATA_STALLED_MS / 1000 + 8)
        assert not quorum.processes[follower].service.failed.done()

    run_scenario(4, scenario)


@pytest.mark.long
def test_relayed_link_is_reported_and_causes_no_election() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        leader, follower = await _leader_and_follower(quorum)
        terms = await _terms(quorum)
        quorum.network.cut(f"member-{leader}:5123", f"member-{follower}:5123")
        await asyncio.sleep(10)
        assert await _terms(quorum) == terms
        assert await _broken_links(quorum) == _both_ways(leader, follower)
        quorum.network.heal()
        await asyncio.sleep(20)
        assert await _terms(quorum) == terms
        assert not await _broken_links(quorum)

    run_scenario(2, scenario)


def test_restarting_member_is_not_reported_as_a_broken_link() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        _, follower = await _leader_and_follower(quorum)
        await quorum.lose_power(follower)
        await asyncio.sleep(10)
        assert not await _broken_links(quorum)
        await quorum.boot(follower)
        for _ in range(30):
            assert not await _broken_links(quorum)
            await asyncio.sleep(0.2)

    run_scenario(3, scenario)
