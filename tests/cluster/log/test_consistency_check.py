"""Tests the comparison of replicas: sound logs, missing copies, and records that differ."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.cluster.log.log_server_harness import REF, records, segment_on
from tests.cluster.simulated_nodes import NodeProcess, SimulatedNodes, simulate

from perdure.cluster.log import consistency_check, log_server
from perdure.cluster.log.consistency_check import (
    LsnRange,
    SegmentReport,
    Verifier,
    coverage,
    differing_blocks,
    restrict_to_log,
)
from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.protocol.log_messages import Extent
from perdure.cluster.protocol.log_types import Member, NodeId, Store
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta

Body = Callable[[SimulatedNodes], Awaitable[None]]


async def _written(world: SimulatedNodes, *payloads: bytes) -> NodeProcess:
    """Returns node 1, which leads and has written these records to all nodes."""
    one = world.nodes[0].running
    await one.lead()
    await one.write(*payloads)
    assert one.log is not None
    await one.log.drain()
    return one


async def _verify(world: SimulatedNodes, node: int) -> list[SegmentReport]:
    process = world.nodes[node].running
    meta = decode_meta(await world.metadata.get(partition_key(0)))
    return await Verifier(process.server, process.fabric).verify(0, meta)


def test_sound_log_is_sound_on_every_node() -> None:
    async def body(world: SimulatedNodes) -> None:
        await _written(world, *(b"%d" % n for n in range(3000)))
        await world.nodes[1].running.lead()
        await world.nodes[1].running.write(b"more")
        process = world.nodes[2].running
        await world.until(lambda: (s := process.server.state((0, 1))) and s.kgt == 1)
        for node in (0, 2):
            first, second = await _verify(world, node)
            assert (first.upper, second.upper) == (3001, 3002)
            assert first.is_sound and second.is_sound
            assert first.absent == second.absent == ()

    simulate(body)


def test_records_with_too_few_copies_are_listed() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await one.write(b"1", b"2")
        await world.nodes[2].kill()
        await one.write(b"3")
        await world.nodes[1].kill()
        world.nodes[1].wipe()
        await world.nodes[1].start()
        await world.nodes[2].start()
        one.append(b"4")
        back = world.nodes[2].running
        await world.until(lambda: (s := back.server.state((0, 0))) and s.durable_tail == 4)
        (report,) = await _verify(world, 0)
        assert report.absent == (Member(NodeId(2), b"%016d" % 2),)
        assert report.missing == () and report.diverging == ()
        assert report.under_replicated == ()
        await world.nodes[2].kill()
        (report,) = await _verify(world, 0)
        assert report.under_replicated == (LsnRange(1, report.upper),)

    simulate(body)


def test_missing_records_are_not_different_ones() -> None:
    one, two = [Extent(0, 1, 7), Extent(1, 1, 8), Extent(2, 1, 9)], [Extent(1, 1, 8)]
    assert differing_blocks([one, two], 1) == []
    assert differing_blocks([one, two, [Extent(2, 1, 5)]], 1) == [2]


def test_differing_blocks_are_found() -> None:
    whole = [Extent(0, 4, 7), Extent(4, 4, 8)]
    assert differing_blocks([whole, whole], 4) == []
    assert differing_blocks([whole, [Extent(4, 4, 8)]], 4) == [], "one has nothing of it"
    assert differing_blocks([whole, [Extent(0, 4, 7), Extent(4, 4, 9)]], 4) == [4]
    beside_a_hole = [Extent(0, 1, 5), Extent(2, 2, 6), Extent(4, 4, 8)]
    assert differing_blocks([whole, beside_a_hole], 4) == [0]


Spans = list[tuple[int, int]]
_SPANS = st.lists(st.tuples(st.integers(0, 20), st.integers(1, 6)), max_size=4)


def disjoint(spans: Spans) -> Spans:
    """Sorts the ranges and removes overlaps, as in the report of one replica."""
    found: Spans = []
    for first, count in sorted(spans):
        if not found or first >= found[-1][0] + found[-1][1]:
            found.append((first, count))
    return found


@given(st.lists(_SPANS.map(disjoint), max_size=4))
def test_copies_are_counted_per_offset(held: list[Spans]) -> None:
    digests = [[Extent(first, count, 0) for first, count in each] for each in held]
    parts = coverage(digests, 2, 18)
    counted = {o: len(holders) for first, end, holders in parts for o in range(first, end)}
    assert counted == {
        o: sum(any(first <= o < first + count for first, count in each) for each in held)
        for o in range(2, 18)
    }
    assert sum(end - first for first, end, _ in parts) == 16


def test_findings_of_adjacent_windows_are_merged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consistency_check, "VERIFY_WINDOW_RECORDS", 100)

    async def body(world: SimulatedNodes) -> None:
        await _written(world, *(b"%d" % n for n in range(250)))
        (report,) = await _verify(world, 1)
        assert report.is_sound and (report.lower, report.upper) == (1, 251)
        await world.nodes[1].kill()
        await world.nodes[2].kill()
        (report,) = await _verify(world, 0)
        assert report.under_replicated == (LsnRange(1, 251),)  # one range, not one per window
        assert report.missing == report.diverging == ()

    simulate(body)


def test_records_trimmed_during_comparison_are_not_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consistency_check, "VERIFY_WINDOW_RECORDS", 100)

    async def body(world: SimulatedNodes) -> None:
        one = await _written(world, *(b"%d" % n for n in range(250)))
        process = world.nodes[1].running
        checking = process.start(_verify(world, 1))
        await asyncio.sleep(0.01)
        assert one.log is not None
        one.log.trim(241)
        (report,) = await checking
        assert report.is_sound

    simulate(body)


def test_digest_pauses_between_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_server, "READ_CHUNK_BYTES_MAX", 4_096)

    async def body(world: SimulatedNodes) -> None:
        one = await _written(world, *(b"x" * 1_000 for _ in range(40)))
        steps = list(one.server.digest((0, 0), 0, 40, 1024))
        assert next(step for step in steps if step is not None).count == 40
        assert steps.count(None) >= 10  # 40 KB in chunks of 4 KB

    simulate(body)


@pytest.mark.parametrize(
    ("middles", "zones", "problems"),
    [
        pytest.param((b"x", b"x", None), (), set(), id="write quorum"),
        pytest.param((b"x", b"x", b"y"), (), {"diverging"}, id="different"),
        pytest.param((b"x", None, None), (), {"under_replicated"}, id="one copy"),
        pytest.param((b"x", b"x", None), ("a", "a", "b"), {"under_replicated"}, id="one zone"),
        pytest.param((None, None, None), (), {"under_replicated", "missing"}, id="no copy"),
    ],
)
def test_damaged_record_is_reported_until_it_is_trimmed(
    middles: tuple[bytes | None, ...], zones: tuple[str, ...], problems: set[str]
) -> None:
    """``middles`` has each replica's payload for the second of three records."""

    async def body(world: SimulatedNodes) -> None:
        for node, middle in zip(world.nodes, middles, strict=True):
            for offset, payload in enumerate((b"x", middle, b"x")):
                if payload is not None:
                    content = records(offset, offset + 1, payload=payload)
                    store = Store(*REF.key, REF.epoch, REF.incarnation, offset, 3, content)
                    node.running.server.store(store, lambda _: None)
        await asyncio.sleep(0.01)
        segment = SegmentMeta(0, 1, 4, 1, segment_on().writer, world.members(), 2, zones=zones)
        meta, one = PartitionMeta(1, None, 1, (segment,)), world.nodes[0].running
        verifier = Verifier(one.server, one.fabric)
        (report,) = await verifier.verify(0, meta)
        for name in ("missing", "under_replicated", "diverging"):
            assert getattr(report, name) == ((LsnRange(2, 3),) if name in problems else ())
        assert report.is_sound == (not problems)
        assert restrict_to_log(report, replace(meta, trim_lsn=2)) == report
        assert restrict_to_log(report, replace(meta, trim_lsn=3)).is_sound
        assert restrict_to_log(report, replace(meta, chain=())) is None
        assert (await verifier.verify(0, replace(meta, trim_lsn=3)))[0].is_sound

    simulate(body)


def test_closed_segment_is_checked_up_to_its_tail_in_the_chain() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = await _written(world, b"1")
        meta = decode_meta(await world.metadata.get(partition_key(0)))
        meta = replace(meta, chain=(replace(meta.chain[0], tail_lsn=4),))
        (report,) = await Verifier(one.server).verify(0, meta)
        assert report.missing == (LsnRange(2, 4),)

    simulate(body, nodes=1, replication=1)
