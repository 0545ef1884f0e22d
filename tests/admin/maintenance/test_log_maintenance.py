"""Comparisons of a log's replicas, which its leader starts at intervals."""

import asyncio
import errno
from collections.abc import Iterator

import pytest
from tests.cluster.simulated_nodes import NodeProcess, SimulatedNodes, simulate
from tests.simulation.harness.environment.ports import SimClock

from perdure.admin.maintenance import log_maintenance
from perdure.admin.maintenance.log_maintenance import LogMaintenance
from perdure.cluster.log import consistency_check
from perdure.cluster.log.consistency_check import LsnRange, SegmentReport, Verifier, restrict_to_log
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.protocol.log_messages import Extent
from perdure.cluster.protocol.log_types import Member, NodeId, SegmentKey
from perdure.cluster.protocol.segment_chain import PartitionMeta

INTERVAL_MS = 5_000


async def _meta(world: SimulatedNodes) -> PartitionMeta:
    return decode_meta(await world.metadata.get(partition_key(0)))


async def _written(world: SimulatedNodes) -> NodeProcess:
    one = world.nodes[0].running
    await one.lead()
    await one.write(*(b"%d" % number for number in range(250)))
    assert one.log is not None
    await one.log.drain()
    return one


def test_log_is_compared_at_intervals_when_all_replicas_answer() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = await _written(world)
        meta = await _meta(world)
        maintenance = LogMaintenance(one.server, one.fabric, SimClock(world.loop))
        await world.nodes[2].kill()
        one.start(maintenance.run(INTERVAL_MS, lambda: {0: meta}))
        await asyncio.sleep(4 * INTERVAL_MS / 1000)
        assert maintenance.verifications() == ()  # postponed, because a replica is absent
        await world.nodes[2].start()
        await world.until(maintenance.verifications)
        (first,) = maintenance.verifications()
        assert first.is_sound and first.ended_at_ms is not None
        assert [report.upper for report in first.reports] == [251]
        await world.until(lambda: maintenance.verifications() != (first,))
        (second,) = maintenance.verifications()
        assert second.began_at_ms - first.ended_at_ms >= INTERVAL_MS - 1

    simulate(body)


@pytest.mark.parametrize("is_lost", [False, True])
def test_absent_replica_is_reported_unless_its_disk_is_lost(is_lost: bool) -> None:
    async def body(world: SimulatedNodes) -> None:
        one = await _written(world)
        clock = SimClock(world.loop)
        maintenance = LogMaintenance(one.server, one.fabric, clock, is_lost=lambda _: is_lost)
        await world.nodes[2].kill()
        maintenance.verify(0, await _meta(world), lambda: _meta(world))
        await world.until(maintenance.verifications)
        (found,) = maintenance.verifications()
        assert found.not_compared == (set() if is_lost else {3})

    simulate(body)


def test_only_led_partitions_are_compared() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = await _written(world)
        meta = await _meta(world)
        led: dict[int, PartitionMeta] = {}
        maintenance = LogMaintenance(one.server, one.fabric, SimClock(world.loop))
        one.start(maintenance.run(INTERVAL_MS, lambda: led))
        await asyncio.sleep(4 * INTERVAL_MS / 1000)
        assert maintenance.verifications() == ()
        led[0] = meta
        await world.until(maintenance.verifications)

    simulate(body)


def test_background_comparison_is_slower(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consistency_check, "VERIFY_THROTTLED_WINDOW_RECORDS", 50)
    monkeypatch.setattr(consistency_check, "VERIFY_WINDOW_RECORDS", 50)

    async def body(world: SimulatedNodes) -> None:
        one = await _written(world)
        meta = await _meta(world)
        took: list[float] = []
        for is_quiet in (False, True):
            began = world.loop.time()
            found = await Verifier(one.server, one.fabric, is_throttled=is_quiet).verify(0, meta)
            took.append(world.loop.time() - began)
            assert [report.is_sound for report in found] == [True]
        assert took[1] > 4 * took[0]

    simulate(body)


def test_unreadable_sector_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(world: SimulatedNodes) -> None:
        one = await _written(world)
        meta = await _meta(world)

        reads: list[object] = []

        def digest(key: object, *_: object) -> Iterator[Extent | None]:
            reads.append(key)
            yield None
            raise OSError(errno.EIO, "simulated bad sector")

        monkeypatch.setattr(one.server, "digest", digest)
        maintenance = LogMaintenance(one.server, one.fabric, SimClock(world.loop))
        running = one.start(maintenance.run(INTERVAL_MS, lambda: {0: meta}))
        await world.until(lambda: len(reads) > 1)
        assert not running.done()
        maintenance.verify(0, meta, lambda: _meta(world))
        await world.until(maintenance.verifications)
        (found,) = maintenance.verifications()
        assert found.failure is not None and "bad sector" in found.failure

    simulate(body)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("durable_lsn", "is_lasting"), [(250, False), (250, True), (40, False)], ids=str
)
def test_records_that_all_tables_have_are_reported_only_if_they_stay_away(
    durable_lsn: int, is_lasting: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replicas that have forgotten a trim lack records for a while, which the next trim ends."""
    monkeypatch.setattr(log_maintenance, "VERIFY_PASSING_MS", 10 * INTERVAL_MS)
    first = 0

    def forget(server: LogServer) -> None:
        digest = server.digest

        def digest_rest(
            key: SegmentKey, lower: int, upper: int, step: int
        ) -> Iterator[Extent | None]:
            return digest(key, max(lower, first), upper, step)

        monkeypatch.setattr(server, "digest", digest_rest)

    async def body(world: SimulatedNodes) -> None:
        nonlocal first
        one = await _written(world)
        meta = await _meta(world)
        for node in world.nodes:
            forget(node.running.server)
        first = 50
        began = world.loop.time()
        maintenance = LogMaintenance(
            one.server, one.fabric, SimClock(world.loop), None, lambda _: durable_lsn
        )
        one.start(maintenance.run(INTERVAL_MS, lambda: {0: meta}))
        await world.until(lambda: maintenance.verification(0))
        if durable_lsn < first:
            assert [each.count("missing") for each in maintenance.verifications()] == [first]
            return
        assert maintenance.verifications() == ()
        if not is_lasting:
            first = 0
        await world.until(maintenance.verifications)
        (found,) = maintenance.verifications()
        assert found.is_sound is not is_lasting
        assert (world.loop.time() - began >= 10 * INTERVAL_MS / 1000) is is_lasting

    simulate(body)


def test_trimmed_records_are_not_reported() -> None:
    async def body(world: SimulatedNodes) -> None:
        await _written(world)
        meta = await _meta(world)
        member = Member(NodeId(1), b"1")
        ranges = (LsnRange(1, 4), LsnRange(6, 20))
        report = SegmentReport(
            segment=0,
            lower=1,
            upper=30,
            answered=(member,),
            absent=(),
            missing=ranges,
            under_replicated=ranges[:1],
            diverging=(),
        )
        trimmed = PartitionMeta(meta.epoch, meta.claim, 9, meta.chain)
        kept = restrict_to_log(report, trimmed)
        assert kept is not None
        assert (kept.missing, kept.under_replicated) == ((LsnRange(9, 20),), ())
        assert restrict_to_log(report, PartitionMeta(meta.epoch, meta.claim, 30, ())) is None

    simulate(body)


@pytest.mark.parametrize("is_trimmed", [True, False])
def test_dropped_segment_is_missing_unless_it_was_trimmed(is_trimmed: bool) -> None:
    async def body(world: SimulatedNodes) -> None:
        await _written(world)
        two = world.nodes[1].running
        await two.lead()
        meta = await _meta(world)
        trimmed = PartitionMeta(meta.epoch, meta.claim, meta.chain[-1].base_lsn, meta.chain[-1:])
        for node in world.nodes:
            node.running.server.on_chain(0, trimmed, 1_000)
        await asyncio.sleep(1)
        maintenance = LogMaintenance(two.server, two.fabric, SimClock(world.loop))
        maintenance.verify(0, meta, lambda: asyncio.sleep(0, trimmed if is_trimmed else meta))
        await world.until(maintenance.verifications)
        (found,) = maintenance.verifications()
        assert (found.is_sound, found.count("missing") > 0) == (is_trimmed, not is_trimmed)

    simulate(body)
