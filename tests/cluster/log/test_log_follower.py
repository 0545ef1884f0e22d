"""Tests followers: local and remote replicas, holes, trimmed records and outdated chains."""

import asyncio
from collections.abc import Awaitable, Callable

import msgspec
import pytest
from msgspec.structs import replace
from tests.cluster.simulated_nodes import SimulatedNodes, SlowDisk, simulate

from perdure.cluster.log.log_follower import READER_BATCH_MS
from perdure.cluster.log.partition_register import partition_key
from perdure.cluster.log.replication_sender import REPLICATION_ROUND_MS, REPLICATION_TICK_MS
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.log_messages import ReadSegment
from perdure.cluster.protocol.log_types import Member
from perdure.cluster.protocol.segment_chain import UnsafeClose
from perdure.cluster.protocol.sequencer import REPLICA_BACKLOG_MS_MAX
from perdure.cluster.transport.fabric import Fabric
from perdure.core.errors import HistoryForsaken, LogDamaged, LogTrimmed
from perdure.core.limits import DEFERRED_BYTES_MAX, RECOVERY_REQUEST_MS
from perdure.storage.wal_format import Record

Body = Callable[[SimulatedNodes], Awaitable[None]]


def _forget(*_: object) -> object:
    """Replaces the function that reads records from a disk: there are none."""
    return type("Held", (), {"records": (), "first_offset": None})()


async def _write_and_hand_over(world: SimulatedNodes) -> None:
    """Stores two records by the first node, and one by the second."""
    one, two = world.nodes[0].running, world.nodes[1].running
    await one.lead()
    await one.write(b"1", b"2")
    assert one.log is not None
    await one.log.drain()
    await two.lead()
    await two.write(b"3")


def _payloads(count: int, first: int = 1) -> list[bytes]:
    return [b"%d" % number for number in range(first, first + count)]


@pytest.mark.parametrize("deferred_bytes", [0, DEFERRED_BYTES_MAX])
def test_followers_get_records_soon_after_commit(
    monkeypatch: pytest.MonkeyPatch, deferred_bytes: int
) -> None:
    """With 0, deferred replicas get records at once, and learn of their commit later."""
    monkeypatch.setattr("perdure.cluster.protocol.sequencer.DEFERRED_BYTES_MAX", deferred_bytes)

    limit_ms = REPLICATION_ROUND_MS + REPLICATION_TICK_MS + 2 * READER_BATCH_MS

    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        followers = [world.nodes[n].running.follow() for n in (0, 1, 2)]
        await one.lead()
        for number in range(1, 30):
            await one.write(b"%d" % number)
            began = world.loop.time()
            await world.until(lambda: all(len(f) == number for f in followers))  # noqa: B023
            assert world.loop.time() - began < limit_ms / 1000
        for found in followers:
            assert [r.lsn for r in found] == list(range(1, 30))
            assert [r.payload for r in found] == _payloads(29)

    simulate(body)


def test_follower_waits_for_its_own_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commits are known before a slow disk has the records. Reading them elsewhere costs more."""
    monkeypatch.setattr("perdure.cluster.log.group_commit._INLINE_BYTES_MAX", 0)

    async def body(world: SimulatedNodes) -> None:
        one, two = world.nodes[0].running, world.nodes[1].running
        await one.lead()
        monkeypatch.setattr(two.writer, "_writing", SlowDisk(0.08))
        found = two.follow()
        for number in range(1, 30):
            await one.write(b"%d" % number)
            await asyncio.sleep(0.03)
            assert two.fabric.statistics().streams == one.fabric.statistics().streams == 0
        await world.until(lambda: len(found) == 29)

    simulate(body)


def test_node_outside_nodeset_can_follow() -> None:
    async def body(world: SimulatedNodes) -> None:
        found = world.nodes[3].running.follow()
        await world.nodes[0].running.lead()
        await world.nodes[0].running.write(*_payloads(50))
        await world.until(lambda: len(found) == 50)
        await world.nodes[0].kill()
        await world.nodes[1].running.lead()
        await world.nodes[1].running.write(*_payloads(5, 51))
        await world.until(lambda: len(found) == 55)
        assert [r.payload for r in found] == _payloads(55)

    simulate(body, nodes=4)


def _count_streams(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Returns a list that collects the reads for which a connection is opened."""
    reads, stream = list[object](), Fabric.stream

    def counted(fabric: Fabric, to: int, request: object) -> object:
        if isinstance(request, ReadSegment):
            reads.append(request)
        return stream(fabric, to, request)

    monkeypatch.setattr(Fabric, "stream", counted)
    return reads


@pytest.mark.parametrize("is_source_older", [False, True])
def test_follower_without_a_log_opens_no_connections_for_new_records(
    monkeypatch: pytest.MonkeyPatch, is_source_older: bool
) -> None:
    reads = _count_streams(monkeypatch)

    async def body(world: SimulatedNodes) -> None:
        one, found = world.nodes[0].running, world.nodes[3].running.follow()
        if is_source_older:
            del one.fabric._handlers.messages[ReadSegment]
        await one.lead()
        for number in range(1, 10):
            await one.write(b"%d" % number)
            await world.until(lambda: len(found) == number)  # noqa: B023
        assert len(reads) == (9 if is_source_older else 0)

    simulate(body, nodes=4)


def _use_small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.cluster.log.log_server.READ_CHUNK_BYTES_MAX", 200)
    monkeypatch.setattr("perdure.cluster.log.log_server_rpc.READ_INLINE_BYTES_MAX", 100)
    monkeypatch.setattr("perdure.cluster.transport.streaming.FABRIC_STREAM_CREDIT_BYTES", 200)
    monkeypatch.setattr("perdure.cluster.transport.streaming._GRANT_BYTES", 100)


async def _write_backlog(world: SimulatedNodes) -> list[bytes]:
    """Writes records that take many round trips to read, and moves the nodes far apart."""
    payloads = [b"%200d" % number for number in range(40)]
    await world.nodes[0].running.lead()
    for payload in payloads:
        await world.nodes[0].running.write(payload)
    await asyncio.sleep(1)
    world.network.faults.latency_min = world.network.faults.latency_max = 0.125
    return payloads


def test_distant_follower_catches_up_over_one_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    reads = _count_streams(monkeypatch)
    _use_small_chunks(monkeypatch)

    async def body(world: SimulatedNodes) -> None:
        payloads, began = await _write_backlog(world), world.loop.time()
        assert [payload for _, payload in await world.nodes[3].running.read(until=41)] == payloads
        assert world.loop.time() - began > RECOVERY_REQUEST_MS / 1000  # the timeout of one chunk
        assert len(reads) == 1

    simulate(body, nodes=4)


def test_holes_are_read_from_other_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.cluster.protocol.sequencer.REPLICA_BACKLOG_BYTES_MAX", 1)
    monkeypatch.setattr("perdure.cluster.protocol.sequencer.DEFERRED_BYTES_MAX", 0)

    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await one.write(*_payloads(3))
        await world.nodes[2].kill()
        for number in range(4, 20):
            await one.write(b"%d" % number)
        back = await world.nodes[2].start()
        await world.connected()
        for number in range(20, 23):
            await one.write(b"%d" % number)
        await world.until(lambda: (s := back.server.state((0, 0))) and s.durable_tail == 22)
        assert back.server.read((0, 0), 5, 20) is not None
        chunk = back.server.read((0, 0), 5, 20)
        assert chunk is not None and chunk.records == () and chunk.first_offset > 5
        assert [payload for _, payload in await back.read(until=23)] == _payloads(22)

    simulate(body)


def test_restarted_node_soon_finds_old_records_of_a_quiet_log() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await world.nodes[2].kill()
        await one.write(*_payloads(3))
        await asyncio.sleep(REPLICA_BACKLOG_MS_MAX / 1000 + 1)
        found, began = (await world.nodes[2].start()).follow(), world.loop.time()
        await world.until(lambda: len(found) == 3)
        assert world.loop.time() - began < 1

    simulate(body)


def test_hanging_writer_delays_no_follower(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.cluster.protocol.sequencer.REPLICA_BACKLOG_BYTES_MAX", 1)
    monkeypatch.setattr("perdure.cluster.protocol.sequencer.DEFERRED_BYTES_MAX", 0)

    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0]
        await one.running.lead()
        await world.nodes[2].kill()
        for number in range(1, 10):
            await one.running.write(b"%d" % number)
        back = await world.nodes[2].start()
        await world.connected()
        await one.running.write(b"10")
        await world.until(lambda: (s := back.server.state((0, 0))) and s.kgt == 10)
        world.network.isolate(one.host)
        began = world.loop.time()
        assert [payload for _, payload in await back.read(until=11)] == _payloads(10)
        assert world.loop.time() - began < 1

    simulate(body)


def test_follower_continues_across_segments() -> None:
    async def body(world: SimulatedNodes) -> None:
        expected: list[bytes] = []
        for round_number in range(4):
            node = world.nodes[round_number % 3]
            taken = await node.running.lead(applied=0)
            payloads = [b"%d.%d" % (round_number, n) for n in range(30)]
            await node.running.write(*payloads)
            node.running.committed.clear()
            expected.extend(payloads)
            assert taken.opened.base_lsn == 1 + 30 * round_number
            await node.kill(loses_power=True)
            await node.start()
            await world.connected()
        for node in world.nodes:
            found = await node.running.read(until=91)
            assert [payload for _, payload in found] == expected[:90]

    simulate(body)


def test_trimmed_records_raise_log_trimmed() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await one.write(*_payloads(10))
        assert one.log is not None
        one.log.trim(6)
        three = world.nodes[2].running
        await world.until(lambda: (s := three.server.state((0, 0))) and s.trim == 5)
        with pytest.raises(LogTrimmed) as caught:
            await three.read(until=11)
        assert caught.value.lsn == 6
        assert [lsn for lsn, _ in await three.read(until=11, after=5)] == [6, 7, 8, 9, 10]

    simulate(body)


def test_trimmed_segments_are_dropped_on_all_nodes() -> None:
    async def body(world: SimulatedNodes) -> None:
        one, two = world.nodes[0].running, world.nodes[1].running
        await one.lead()
        await one.write(*_payloads(10))
        assert one.log is not None
        await one.log.drain()
        await two.lead()
        await two.write(b"11")
        assert two.log is not None
        await two.log.drain()
        await one.lead(trim_below=11)
        three = world.nodes[2].running
        with pytest.raises(LogTrimmed):
            await three.read(until=12)
        assert await three.read(until=12, after=10) == [(11, b"11")]
        assert three.server.state((0, 0)) is None

    simulate(body)


def test_record_lost_on_all_replicas_is_data_loss() -> None:
    async def body(world: SimulatedNodes) -> None:
        await _write_and_hand_over(world)

        for node in world.nodes:
            node.running.wal.read_records = _forget
        with pytest.raises(LogDamaged, match="record 1 of partition 0"):
            await world.nodes[2].running.read(until=3)

    simulate(body)


@pytest.mark.parametrize("disk_count", [0, 3])
def test_tables_are_needed_if_all_disks_with_a_record_are_lost(disk_count: int) -> None:
    """The nodes of the disks are down, or answer that they have no such record."""

    async def body(world: SimulatedNodes) -> None:
        await _write_and_hand_over(world)
        for node in world.nodes[:3]:
            if disk_count:
                await node.kill()
            else:
                node.running.wal.read_records = _forget
        asked = list[tuple[int, int]]()

        def has_only_tables(lsn: int, disks: tuple[Member, ...]) -> bool:
            asked.append((lsn, len(disks)))
            return True

        reader = world.nodes[3].running
        with pytest.raises(LogTrimmed, match="record 1 of partition 0 are lost") as raised:
            await reader.read(until=3, has_only_tables=has_only_tables)
        assert raised.value.lsn == 2
        assert asked == [(1, disk_count)]

    simulate(body, nodes=4)


def test_follower_waits_for_replica_with_record() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await one.write(b"1")
        await world.nodes[1].running.lead()
        await world.nodes[1].running.write(b"2")
        for node in (0, 1, 2):
            await world.nodes[node].kill()
        found: list[Record] = world.nodes[3].running.follow()
        await asyncio.sleep(5)
        assert found == []
        await world.nodes[2].start()
        await world.until(lambda: [r.payload for r in found][:1] == [b"1"])
        await world.nodes[1].start()
        await world.nodes[0].start()
        await world.until(lambda: world.nodes[1].running.server.state((0, 1)))
        await world.nodes[1].running.lead()
        await world.until(lambda: [r.payload for r in found] == [b"1", b"2"])

    simulate(body, nodes=4)


def test_follower_neither_reads_nor_builds_on_records_that_an_unsafe_close_discarded() -> None:
    async def body(world: SimulatedNodes) -> None:
        one, two = (node.running for node in world.nodes)
        taken = await one.lead()
        await one.write(b"kept", b"discarded")
        meta = segment_chain.claim(taken.meta, taken.opened.writer, "test")
        meta = segment_chain.extend(meta, meta.claim, 1, world.members(), 1)
        meta = replace(meta, unsafe=(UnsafeClose(0, 1, 2, 0, (), "root", 0),))
        await world.metadata.cas(
            partition_key(0), taken.register.version, msgspec.msgpack.encode(meta)
        )
        assert await two.read(until=2) == [(1, b"kept")]
        assert one.server.state((0, 0)).closed_tail == 1  # The read request carried the close.
        with pytest.raises(HistoryForsaken):
            await two.read(until=4, after=2, epoch=1)

    simulate(body, nodes=2, replication=1)
