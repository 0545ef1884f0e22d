"""The Raft quorum under faults, as its clients see it, in virtual time."""

import asyncio
import random

import pytest
from tests.cluster.metadata.simulated_quorum import (
    OUTSIDER,
    SimOnlyMember,
    SimQuorum,
    run_scenario,
)
from tests.cluster.transport.fabric_harness import until
from tests.simulation.harness.environment.disk import SimDisk

from perdure.admin.problems.metadata_inspection import MetadataInspector
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.raft.client import RaftMetadata
from perdure.cluster.metadata.raft.member_api import (
    GetStatus,
    MemberRequest,
    MemberResponse,
    StatusResponse,
    StopQuorum,
)
from perdure.cluster.metadata.raft.member_service import MemberService
from perdure.cluster.metadata.raft.member_storage import decode_backup, encode_backup
from perdure.cluster.metadata.register_store import Unknown, Versioned
from perdure.cluster.protocol.log_types import NodeId
from perdure.core.errors import (
    DataDirectoryDamaged,
    MemberStalled,
    MetadataNotEmpty,
    MetadataTooLarge,
    MetadataUnavailable,
)
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import METADATA_CALL_MS, METADATA_PAUSE_MS, METADATA_VALUE_BYTES_MAX


def _ignore(*arguments: object) -> None:
    """Does nothing, in place of a method."""


async def leader_of(client: RaftMetadata) -> NodeId:
    """Returns the node of the leading member."""
    statuses = await client.member_statuses()
    latest = max((at for at in statuses if at.is_leader), key=lambda at: at.term)
    return NodeId(int(latest.name.removeprefix("node-")))


def test_node_without_a_member_uses_those_of_others() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        client = quorum.client(OUTSIDER)
        assert await client.cas("a", None, b"1") == Versioned(1, b"1")
        assert await quorum.client(quorum.nodes[2]).get("a") == Versioned(1, b"1")

    run_scenario(1, scenario)


def test_writes_continue_soon_after_a_leader_loss() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        client = quorum.client(OUTSIDER)
        await client.cas("a", None, b"1")
        leader = await leader_of(client)
        before = quorum.clock.monotonic()
        await quorum.lose_power(leader)
        assert await client.cas("a", 1, b"2") == Versioned(2, b"2")
        assert quorum.clock.monotonic() - before < 3.0

    run_scenario(2, scenario)


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.slow
def test_rolled_back_member_does_not_count_for_the_quorum(is_older: bool) -> None:
    """Such a member has forgotten acknowledged writes and votes.

    With ``is_older``, its next start has the same number as one that the others have met.
    """

    async def scenario(quorum: SimQuorum) -> None:
        one, two, three = quorum.nodes
        client = quorum.client(OUTSIDER)
        await client.cas("a", None, b"1")
        copy = quorum.disks[three].copy()
        await restart(quorum, three)
        await quorum.meet(one, three)
        if is_older:
            await restart(quorum, three)
            await quorum.meet(one, three)
        await quorum.lose_power(one)
        assert await client.cas("a", 1, b"2") == Versioned(2, b"2")
        await quorum.lose_power(two)
        await quorum.lose_power(three)
        quorum.disks[three] = copy
        await quorum.boot(one)
        await quorum.boot(three)
        with pytest.raises(MetadataUnavailable):
            await client.get("a")
        await restart(quorum, one)
        with pytest.raises(MetadataUnavailable):
            await client.get("a")
        await quorum.boot(two)
        assert await client.get("a") == Versioned(2, b"2")

    run_scenario(5, scenario)


def test_full_disk_delays_accepting_a_restarted_member(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The others can't store its new start, so they don't count on it until there is space."""

    async def scenario(quorum: SimQuorum) -> None:
        one, two, three = quorum.nodes
        client = quorum.client(OUTSIDER)
        await client.cas("a", None, b"1")
        for node in (one, two):
            await quorum.meet(node, three)
            disk = quorum.disks[node]
            disk.capacity -= disk.free_bytes()
        await restart(quorum, three)
        await until(lambda: caplog.messages.count("metadata.peer.unnoted") == 2)
        assert not any(quorum.processes[node].service.failed.done() for node in (one, two))
        assert await client.cas("a", 1, b"2") == Versioned(2, b"2")
        for node in (one, two):
            quorum.disks[node].capacity *= 2
            await quorum.meet(node, three)

    run_scenario(6, scenario)


async def restart(quorum: SimQuorum, node: NodeId) -> None:
    await quorum.lose_power(node)
    await quorum.boot(node)


@pytest.mark.slow
def test_write_without_a_quorum_has_an_unknown_outcome() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        client = quorum.client(OUTSIDER)
        await client.cas("a", None, b"1")
        for node in quorum.nodes[:2]:
            await quorum.lose_power(node)
        with pytest.raises(MetadataUnavailable):
            await client.get("a")
        assert await client.cas("a", 1, b"2") == Unknown()
        for node in quorum.nodes[:2]:
            await quorum.boot(node)
        found = await client.get("a")
        assert found in (Versioned(1, b"1"), Versioned(2, b"2"))

    run_scenario(3, scenario)


@pytest.mark.slow
def test_repeated_write_is_executed_once() -> None:
    """The leader is killed during the write, which is repeated at another member."""
    executed_once = 0

    async def scenario(quorum: SimQuorum) -> None:
        nonlocal executed_once
        client = quorum.client(OUTSIDER)
        await client.cas("a", None, b"0")
        version = 1
        for turn in range(6):
            write = asyncio.create_task(client.cas("a", version, b"%d" % turn))
            await asyncio.sleep(0.001 + 0.002 * turn)
            leader = await leader_of(client)
            await quorum.lose_power(leader)
            assert await write == Versioned(version + 1, b"%d" % turn)
            version += 1
            executed_once += 1
            await quorum.boot(leader)
            await asyncio.sleep(3)

    run_scenario(4, scenario)
    assert executed_once == 6


@pytest.mark.slow
def test_hints_continue_after_the_loss_of_their_member() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        client = quorum.client(quorum.nodes[0])
        hinted: list[str] = []
        client.watch("p/", hinted.append)
        other = quorum.client(quorum.nodes[1])
        await other.cas("p/1", None, b"")
        await asyncio.sleep(1)
        assert "p/1" in hinted
        hinted.clear()
        await quorum.lose_power(quorum.nodes[0])
        await other.cas("p/2", None, b"")
        await client.get("p/2")  # switches to another member
        await asyncio.sleep(15)
        assert "p/2" in hinted

    run_scenario(5, scenario)


def test_member_status() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        client = quorum.client(quorum.nodes[0])
        await client.cas("a", None, b"1")
        await asyncio.sleep(5)
        responses = [
            await quorum.processes[node].service.respond(GetStatus()) for node in quorum.nodes
        ]
        statuses = [response for response in responses if isinstance(response, StatusResponse)]
        assert len({status.leader for status in statuses}) == 1
        assert [status.node for status in statuses] == list(quorum.nodes)
        for status in statuses:
            assert len(status.connected) == 2
            assert status.register_count == 1
            assert status.committed_ago_ms is not None
            assert status.committed_ago_ms < 5_000  # the health check commits at intervals

    run_scenario(6, scenario)


def test_inspector_notices_a_returned_member_soon() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        three = quorum.nodes[2]
        inspector = MetadataInspector(quorum.client(quorum.nodes[0]), "ab" * 16)
        inspection = asyncio.create_task(inspector.run())

        async def wait_reached(count: int) -> float:
            began = quorum.clock.monotonic()
            while inspector.latest.reached_count != count:
                assert quorum.clock.monotonic() - began < 30
                await asyncio.sleep(0.05)
            return quorum.clock.monotonic() - began

        await wait_reached(3)
        await quorum.lose_power(three)
        await wait_reached(2)
        unreachable = [
            place.name for place in inspector.latest.members if place.failure is not None
        ]
        assert unreachable == ["node-3"]
        await quorum.boot(three)
        assert await wait_reached(3) < 3
        inspection.cancel()

    run_scenario(4, scenario)


def test_disk_failure_ends_the_member() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        client = quorum.client(OUTSIDER)
        await client.cas("a", None, b"1")
        node = quorum.nodes[0]
        service = quorum.processes[node].service
        quorum.disks[node].sync_failure_at = 0
        await client.cas("a", 1, b"2")
        await asyncio.sleep(3)
        assert isinstance(service.failed.result(), OSError)
        assert await client.cas("a", 2, b"3") == Versioned(3, b"3")

    run_scenario(7, scenario)


def test_broken_invariant_ends_the_member(monkeypatch: pytest.MonkeyPatch) -> None:
    def tick() -> None:
        raise InvariantViolation("as the test wants", {})

    async def scenario(quorum: SimQuorum) -> None:
        service = quorum.processes[quorum.nodes[0]].service
        member = service._member
        monkeypatch.setattr(member, "tick", tick)
        await asyncio.sleep(1)
        assert isinstance(service.failed.result(), InvariantViolation)

    run_scenario(14, scenario)


def test_stop_requests_are_repeated_with_pauses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stop_requests = 0
    respond = MemberService.respond

    async def count(service: MemberService, request: MemberRequest) -> MemberResponse:
        nonlocal stop_requests
        stop_requests += isinstance(request, StopQuorum)
        return await respond(service, request)

    monkeypatch.setattr(MemberService, "respond", count)

    async def scenario(quorum: SimQuorum) -> None:
        with pytest.raises(MetadataUnavailable):
            await quorum.client(OUTSIDER).stop_quorum(7, "a", 1)
        assert 0 < stop_requests <= METADATA_CALL_MS / METADATA_PAUSE_MS

    run_scenario(5, scenario)


@pytest.mark.slow
def test_member_without_commits_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(quorum: SimQuorum) -> None:
        client = quorum.client(OUTSIDER)
        await client.cas("a", None, b"1")
        node = quorum.nodes[0]
        service = quorum.processes[node].service
        member = service._member
        monkeypatch.setattr(member, "submit", _ignore)
        await asyncio.sleep(20)
        assert not service.failed.done()
        await asyncio.sleep(20)
        assert isinstance(service.failed.result(), MemberStalled)
        for other in quorum.nodes:
            if other != node:
                assert not quorum.processes[other].service.failed.done()

    run_scenario(12, scenario)


@pytest.mark.long
def test_member_without_a_majority_keeps_running() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        for node in quorum.nodes[:2]:
            await quorum.lose_power(node)
        await asyncio.sleep(120)
        assert not quorum.processes[quorum.nodes[2]].service.failed.done()
        await quorum.boot(quorum.nodes[0])
        client = quorum.client(quorum.nodes[2])
        assert await client.cas("a", None, b"1") == Versioned(1, b"1")

    run_scenario(13, scenario)


def test_only_member_rests_between_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(quorum: SimQuorum) -> None:
        client = quorum.client(quorum.nodes[0])
        await client.cas("a", None, b"1")
        member = quorum.processes[quorum.nodes[0]].service._member
        tick, ticks = member.tick, 0

        def count() -> None:
            nonlocal ticks
            ticks += 1
            tick()

        monkeypatch.setattr(member, "tick", count)
        await asyncio.sleep(60)
        assert 60 <= ticks < 150
        started = quorum.clock.monotonic()
        assert await client.cas("b", None, b"1") == Versioned(1, b"1")
        assert quorum.clock.monotonic() - started < 0.1

    run_scenario(14, scenario, SimOnlyMember)


# --- Import and backup ----------------------------------------------------------------------------


def test_import_keeps_versions() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        local = FileMetadata(SimDisk(random.Random(1)))
        for version in range(5):
            await local.cas("p/1", version or None, b"%d" % version)
        await local.cas("cluster", None, bytes(range(256)))
        backup = encode_backup("fingerprint", await local.scan(""))
        cluster, registers = decode_backup(backup)
        assert cluster == "fingerprint"
        client = quorum.client(quorum.nodes[0])
        await client.import_registers(registers)
        assert await client.scan("") == await local.scan("")
        assert await client.cas("p/1", 5, b"next") == Versioned(6, b"next")
        with pytest.raises(MetadataNotEmpty):
            await client.import_registers(registers)
        assert encode_backup("fingerprint", await local.scan("")) == backup

    run_scenario(8, scenario)


def test_damaged_backup_is_refused() -> None:
    content = encode_backup("fingerprint", {"a": Versioned(3, b"value")})
    assert decode_backup(content) == ("fingerprint", {"a": Versioned(3, b"value")})
    for position in range(len(content)):
        changed = bytearray(content)
        changed[position] ^= 0x10
        with pytest.raises(DataDirectoryDamaged):
            decode_backup(bytes(changed))
        with pytest.raises(DataDirectoryDamaged):
            decode_backup(content[:position])


def test_writes_beyond_the_size_limit_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.cluster.metadata.raft.member_service.METADATA_BYTES_MAX", 1_000)

    async def scenario(quorum: SimQuorum) -> None:
        client = quorum.client(quorum.nodes[0])
        await client.cas("a", None, bytes(900))
        with pytest.raises(MetadataTooLarge, match="size limit"):
            await client.cas("b", None, bytes(200))
        assert await client.cas("b", None, bytes(50)) == Versioned(1, bytes(50))
        assert await client.cas("a", 1, bytes(800)) == Versioned(2, bytes(800))  # this frees space

    run_scenario(9, scenario)


@pytest.mark.slow
def test_too_large_import_changes_nothing() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        client = quorum.client(quorum.nodes[0])
        value = bytes(METADATA_VALUE_BYTES_MAX)
        many = {f"k/{number}": Versioned(1, value) for number in range(17)}
        with pytest.raises(MetadataTooLarge):
            await client.import_registers(many)
        assert await client.scan("") == {}
        few = {f"k/{number}": Versioned(number + 1, value) for number in range(4)}
        await client.import_registers(few)
        assert await client.scan("k/") == few

    run_scenario(10, scenario)


@pytest.mark.long
def test_concurrent_large_writes_succeed() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        client = quorum.client(OUTSIDER)
        value = bytes(METADATA_VALUE_BYTES_MAX)
        outcomes = await asyncio.gather(
            *(client.cas(f"k/{number}", None, value) for number in range(12))
        )
        assert outcomes == [Versioned(1, value)] * 12

    run_scenario(11, scenario)
