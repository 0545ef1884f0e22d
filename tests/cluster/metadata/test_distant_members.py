"""The metadata with members in distant zones, one of which may be cut off. Times are virtual."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress

import pytest
from tests.cluster.metadata.simulated_quorum import OUTSIDER, SimQuorum, run_scenario

from perdure.cluster.metadata.raft.member_api import GetStatus, StatusResponse
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol.log_types import NodeId
from perdure.core.errors import MetadataUnavailable


async def _move_apart(quorum: SimQuorum, round_trip_ms: int) -> NodeId:
    """Waits until the quorum works at this distance, and returns its leader."""
    quorum.network.faults.latency_min = round_trip_ms / 2000
    quorum.network.faults.latency_max = 1.1 * round_trip_ms / 2000
    await asyncio.sleep(8)
    leader = (await _status(quorum, quorum.nodes[0])).leader
    assert leader is not None
    return NodeId(leader)


async def _status(quorum: SimQuorum, node: NodeId) -> StatusResponse:
    status = await quorum.processes[node].service.respond(GetStatus())
    assert isinstance(status, StatusResponse)
    return status


def _cut_off(quorum: SimQuorum, node: NodeId) -> None:
    quorum.isolate(node)
    quorum.network.isolate(f"node-{node}:5122")


async def _seconds(quorum: SimQuorum, work: Awaitable[object]) -> float:
    began = quorum.clock.monotonic()
    await work
    return quorum.clock.monotonic() - began


@pytest.mark.parametrize("requests", [1, 3, 6])
def test_silent_member_delays_concurrent_requests_briefly_and_once(requests: int) -> None:
    async def scenario(quorum: SimQuorum) -> None:
        await _move_apart(quorum, 40)
        client, hinted = quorum.client(OUTSIDER), list[str]()
        client.watch("key", hinted.append)
        await client.get("key")
        quorum.network.isolate("node-1:5122")
        writes = asyncio.gather(*(client.cas(f"key{n}", None, b"") for n in range(requests)))
        assert await _seconds(quorum, writes) < 0.8
        assert writes.result() == [Versioned(1, b"")] * requests
        assert await _seconds(quorum, client.get("key")) < 0.2
        await quorum.client(NodeId(2)).cas("key-of-another-node", None, b"")
        await asyncio.sleep(0.2)
        assert "key-of-another-node" in hinted

    run_scenario(1, scenario)


@pytest.mark.slow
def test_node_returns_to_its_own_member_after_a_restart() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        leader = await _move_apart(quorum, 40)
        node = next(each for each in quorum.nodes if each != leader)
        client = quorum.client(node)
        await quorum.lose_power(node)
        await client.get("key")
        await quorum.boot(node)
        await asyncio.sleep(5)
        quorum.network.isolate(f"node-{node}:5122")  # only the own member remains
        assert await _seconds(quorum, client.get("key")) < 0.2

    run_scenario(2, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("round_trip_ms", [120, 250])
def test_overlapping_reads_take_two_round_trips_each(round_trip_ms: int) -> None:
    async def scenario(quorum: SimQuorum) -> None:
        leader = await _move_apart(quorum, round_trip_ms)
        client = quorum.client(next(each for each in quorum.nodes if each != leader))
        term, reads = (await _status(quorum, leader)).term, []
        for _ in range(30):
            reads.append(asyncio.ensure_future(_seconds(quorum, client.get("key"))))
            await asyncio.sleep(round_trip_ms / 2000)
        assert max(await asyncio.gather(*reads)) < 2.4 * round_trip_ms / 1000
        assert (await _status(quorum, leader)).term == term

    run_scenario(3, scenario)


@pytest.mark.long
@pytest.mark.parametrize(("round_trip_ms", "seconds_max"), [(40, 1), (120, 1.5), (250, 3.2)])
def test_writes_resume_after_the_zone_of_the_leader_is_cut_off(
    round_trip_ms: int, seconds_max: float
) -> None:
    found = list[float]()

    async def scenario(quorum: SimQuorum) -> None:
        leader = await _move_apart(quorum, round_trip_ms)
        clients = [quorum.client(each) for each in (*quorum.nodes, OUTSIDER) if each != leader]
        _cut_off(quorum, leader)
        writes = asyncio.gather(*(each.cas(f"key{n}", None, b"") for n, each in enumerate(clients)))
        found.append(await _seconds(quorum, writes))
        assert writes.result() == [Versioned(1, b"")] * 3

    for seed in range(20 if round_trip_ms == 40 else 5):
        run_scenario(seed, scenario)
    assert max(found) < seconds_max


@pytest.mark.slow
@pytest.mark.parametrize("round_trip_ms", [40, 250])
def test_former_leader_replaces_its_uncommitted_entries_while_the_quorum_is_busy(
    round_trip_ms: int,
) -> None:
    async def keep_reading(quorum: SimQuorum, node: NodeId) -> None:
        client = quorum.client(node)
        while True:
            with suppress(MetadataUnavailable):
                await client.get("key")

    async def scenario(quorum: SimQuorum) -> None:
        leader = await _move_apart(quorum, round_trip_ms)
        readers = []
        for node in quorum.nodes * 2:
            readers.append(asyncio.ensure_future(keep_reading(quorum, node)))
            await asyncio.sleep(0.013)
        _cut_off(quorum, leader)
        await asyncio.sleep(3)
        quorum.network.heal()
        target = max([(await _status(quorum, node)).applied_index for node in quorum.nodes])
        await asyncio.sleep(2 + 8 * round_trip_ms / 1000)
        applied = (await _status(quorum, leader)).applied_index
        for reader in readers:
            reader.cancel()
        await asyncio.wait(readers)
        assert applied >= target

    run_scenario(4, scenario)
