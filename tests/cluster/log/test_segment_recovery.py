"""Tests which responses count towards sealing and repairing a segment."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace
from tests.cluster.log.log_server_harness import REF, batch, records, segment_on
from tests.cluster.simulated_nodes import Node, SimulatedNodes, simulate

from perdure.cluster.log.segment_recovery import Recoverer, read_sealed
from perdure.cluster.protocol.log_messages import Records, SealSegment
from perdure.cluster.protocol.log_types import Member, Store
from perdure.cluster.protocol.segment_recovery import Recovered, RecoveryOverrides, Wait
from perdure.core.errors import LogDamaged, Unreachable
from perdure.core.invariant import InvariantViolation


class _BlockedError(Exception):
    pass


async def _give_up() -> RecoveryOverrides:
    raise _BlockedError


async def _recover(
    node: Node,
    nodeset: tuple[Member, ...],
    check_claim: Callable[[], Awaitable[RecoveryOverrides]] = _give_up,
) -> Recovered | Wait | None:
    """Returns the result of a recovery, or the reason why it was blocked."""
    process, waits = node.running, list[Wait | None]()
    recoverer = Recoverer(segment_on(*nodeset), 2, process.server, process.sender, waits.append)
    try:
        async with asyncio.timeout(5):
            return await recoverer.run(check_claim, RecoveryOverrides())
    except _BlockedError:
        return waits[0]


def _store(node: Node, *stores: Store) -> None:
    for store in stores:
        node.running.server.store(store, lambda _: None)


@pytest.mark.parametrize("source", [0, 1])
def test_records_are_copied_to_a_write_quorum_but_not_committed(
    monkeypatch: pytest.MonkeyPatch, source: int
) -> None:
    monkeypatch.setattr("perdure.cluster.log.log_server.READ_CHUNK_BYTES_MAX", 1)

    async def body(world: SimulatedNodes) -> None:
        await world.nodes[2].kill()
        _store(world.nodes[source], batch(0, 1), batch(1, 2))
        assert await _recover(world.nodes[0], world.members()) == Recovered(2)
        target = world.nodes[1 - source].running
        assert tuple(target.wal.read_records(REF.key, 0, 9, 1000).records) == records(0, 2)
        assert (target.server.state(REF.key).kgt, target.replicas.epoch_seen(0)) == (0, 2)

    simulate(body)


def test_seal_on_a_replacement_disk_does_not_count() -> None:
    async def body(world: SimulatedNodes) -> None:
        own, *others = world.members()
        lost = tuple(replace(member, storage_uuid=bytes(16)) for member in others)
        assert await _recover(world.nodes[0], (own, *lost)) == Wait("seal_quorum", lost)

    simulate(body)


@pytest.mark.parametrize("fault", ["replaced", "out of service", "down"])
def test_copy_counts_only_if_the_listed_disk_has_stored_it(fault: str) -> None:
    async def body(world: SimulatedNodes) -> None:
        own, target = world.members()
        _store(world.nodes[0], batch(0, 1))
        if fault == "replaced":
            target = replace(target, storage_uuid=bytes(16))
        elif fault == "down":
            await world.nodes[1].kill()
        else:
            world.nodes[1].running.replicas.is_authoritative = False
        world.network.faults.latency_min = world.network.faults.latency_max = 0.05
        assert await _recover(world.nodes[0], (own, target)) == Wait("repair_copies", (target,))

    simulate(body, nodes=2)


def test_record_that_differs_from_the_seal_response_is_not_copied() -> None:
    async def body(world: SimulatedNodes) -> None:
        one, two, three = world.nodes
        await three.kill()
        _store(one, batch(0, 1))
        one.running.server.read = lambda *_, **__: Records(0, records(0, 1, payload=b"y"))
        with pytest.raises(InvariantViolation, match="I-2"):
            await _recover(one, world.members())
        assert two.running.replicas.seal_reply(REF.key).held == ()

    simulate(body)


def test_recovery_starts_over_if_the_only_copy_of_a_record_is_unreadable() -> None:
    def fail(*arguments: object, **options: object) -> None:
        raise LogDamaged("bad sector")

    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0]
        world.network.faults.latency_min = world.network.faults.latency_max = 0.05
        _store(one, batch(0, 1))
        one.running.server.read = fail
        assert await _recover(one, world.members()) == Wait("repair_source", world.members()[:1])

        async def retire_disk() -> RecoveryOverrides:
            one.running.replicas.is_authoritative = False
            return RecoveryOverrides()

        assert await _recover(one, world.members(), retire_disk) == Recovered(0)

    simulate(body)


def test_reading_a_sealed_replica_never_skips_a_hole() -> None:
    async def body(world: SimulatedNodes) -> None:
        _store(world.nodes[0], batch(1, 2, kgt=1))
        world.nodes[0].running.server.answer(SealSegment(REF, 2), lambda _: None)
        await asyncio.sleep(0.01)
        for node in world.nodes:
            source = node.running.server, node.running.fabric, world.members()[0], REF.key
            assert await read_sealed(*source, 1, 3) == records(1, 2)
            with pytest.raises(Unreachable, match="record 0"):
                await read_sealed(*source, 0, 3)

    simulate(body, nodes=2)
