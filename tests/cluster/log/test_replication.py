"""Tests segments on several nodes: commits, failures, takeovers, handovers and reads."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
from tests.cluster.simulated_nodes import NodeProcess, SimulatedNodes, SlowDisk, simulate

from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.log.replication_sender import REPLICATION_ROUND_MS, REPLICATION_TICK_MS
from perdure.cluster.log.segment_recovery import RECOVERY_LOG_INTERVAL_MS
from perdure.cluster.metadata.register_store import CasOutcome, MetadataStore, Unknown, Versioned
from perdure.cluster.protocol.log_messages import SealSegment
from perdure.cluster.protocol.log_types import REFUSED_WRONG_WRITER, NodeId, Store, StoreRefused
from perdure.cluster.protocol.segment_recovery import Wait
from perdure.cluster.protocol.sequencer import PEER_SLOW_MS, ReplicaLost, ReplicaSealed
from perdure.core import limits
from perdure.core.errors import MetadataConflict, OutcomeUnknown
from perdure.core.limits import OWN_DISK_LAG_MS_MAX

Body = Callable[[SimulatedNodes], Awaitable[None]]


def _payloads(*numbers: int) -> list[bytes]:
    return [b"%d" % number for number in numbers]


def _knows_commits(process: NodeProcess, key: tuple[int, int], kgt: int) -> bool:
    tail = process.server.tail(key)
    return tail is not None and tail.kgt == kgt


def test_records_commit_and_reach_all_replicas() -> None:
    async def body(world: SimulatedNodes) -> None:
        one, two, three = (node.running for node in world.nodes)
        takeover = await one.lead()
        await one.write(b"a", b"b")
        assert one.committed == [(1, b"a"), (2, b"b")]
        key = takeover.opened.key
        for process in (one, two, three):
            await world.until(partial(_knows_commits, process, key, 2))
            state = process.server.state(key)
            assert state is not None
            assert state.durable_tail == 2
        assert one.log is not None
        assert await one.log.confirm()

    simulate(body)


def test_returning_replica_catches_up() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await one.write(*_payloads(1, 2))
        await world.nodes[2].kill(loses_power=True)
        await one.write(*_payloads(3, 4, 5))
        back = await world.nodes[2].start()
        await world.until(lambda: (s := back.server.state((0, 0))) and s.durable_tail == 5)
        await one.write(b"6")
        found = await back.read(until=7)
        assert found == [(n, b"%d" % n) for n in range(1, 7)]

    simulate(body)


@pytest.mark.parametrize("how", ["silent", "gone"])
def test_lost_or_silent_replica_is_replaced_quickly(how: str) -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await one.write(b"1")
        assert one.log is not None
        (quick,) = [
            node for node in world.nodes[1:] if not one.log._core._peers[node.id].is_deferred
        ]
        if how == "gone":
            one.append(b"2")
            await quick.kill()
        else:
            world.network.isolate(quick.host)
            one.append(b"2")
        began = world.loop.time()
        await world.until(lambda: len(one.committed) == 2)
        assert world.loop.time() - began < (PEER_SLOW_MS + 3 * REPLICATION_TICK_MS) / 1000

    simulate(body)


def test_commits_wait_for_r_replicas() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await one.write(b"1")
        await world.nodes[1].kill()
        await world.nodes[2].kill()
        one.append(b"2")
        await asyncio.sleep(8)
        assert one.committed == [(1, b"1")]
        assert one.log is not None
        assert one.log.stalled_ms() > 5_000
        assert one.problems
        await world.nodes[1].start()
        await world.until(lambda: one.committed == [(1, b"1"), (2, b"2")])
        assert one.log.stalled_ms() == 0

    simulate(body)


@pytest.mark.parametrize("loses_power", [False, True])
def test_takeover_keeps_committed_records(loses_power: bool) -> None:
    async def body(world: SimulatedNodes) -> None:
        first, second = world.nodes[0], world.nodes[1]
        await first.running.lead()
        await first.running.write(*_payloads(1, 2, 3))
        first.running.append(b"4")  # never acknowledged
        await asyncio.sleep(0.0005)
        committed = list(first.running.committed)
        await first.kill(loses_power=loses_power)
        takeover = await second.running.lead()
        assert takeover.meta.chain[0].tail_lsn in (4, 5)
        await second.running.write(b"next")
        base = takeover.opened.base_lsn
        third = world.nodes[2].running
        found = await third.read(until=base + 1)
        assert found[: len(committed)] == committed
        assert found[-1] == (base, b"next")
        back = await first.start()
        assert await back.read(until=base + 1) == found

    simulate(body)


def test_old_leader_is_stopped_by_successor() -> None:
    async def body(world: SimulatedNodes) -> None:
        one, two = world.nodes[0].running, world.nodes[1].running
        await one.lead()
        await one.write(b"1")
        await two.lead()
        one.append(b"zombie")
        await world.until(lambda: one.stopped)
        assert one.log is not None
        assert not await one.log.confirm()
        assert one.log.abandon() == [b"zombie"]
        await two.write(b"2")
        assert await one.read(until=3) == [(1, b"1"), (2, b"2")]

    simulate(body)


def test_isolated_leader_cannot_commit_or_confirm() -> None:
    async def body(world: SimulatedNodes) -> None:
        one, two = world.nodes[0].running, world.nodes[1].running
        await one.lead()
        await one.write(b"1")
        world.network.isolate(world.nodes[0].host)
        await two.lead()
        await two.write(b"2")
        one.append(b"zombie")
        await asyncio.sleep(3)
        assert one.committed == [(1, b"1")]
        assert one.log is not None
        assert not await one.log.confirm()
        world.network.heal()
        await world.until(lambda: one.stopped)

    simulate(body)


def test_drained_log_needs_no_repair() -> None:
    async def body(world: SimulatedNodes) -> None:
        one, two = world.nodes[0].running, world.nodes[1].running
        await one.lead()
        one.append(*_payloads(1, 2, 3))
        assert one.log is not None
        await one.log.drain()
        assert len(one.committed) == 3
        with pytest.raises(OutcomeUnknown, match="handed over"):
            one.append(b"late")
        takeover = await two.lead(seen_epoch=1, reason="hand-over")
        assert takeover.opened.base_lsn == 4
        await two.write(b"4")

    simulate(body)


def test_leader_changes_nodeset_by_takeover() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await one.write(b"1")
        assert one.log is not None
        await one.log.drain()
        members = tuple(node.running.peer.member for node in (world.nodes[0], *world.nodes[2:]))
        takeover = await one.lead(nodeset=members, reason="nodeset")
        await one.write(b"2")
        assert takeover.opened.nodeset == members
        await world.nodes[1].kill()
        assert await world.nodes[3].running.read(until=3) == [(1, b"1"), (2, b"2")]

    simulate(body, nodes=4)


def test_replaced_disk_is_excluded() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await one.write(b"1")
        await world.nodes[2].kill()
        world.nodes[2].wipe()
        await world.nodes[2].start()
        await world.until(lambda: ReplicaLost(NodeId(3), "another disk") in one.problems)
        await one.write(b"2")
        await world.nodes[1].kill()
        one.append(b"3")
        await asyncio.sleep(3)
        assert len(one.committed) == 2

    simulate(body)


def test_recovery_waits_for_seal_quorum(caplog: pytest.LogCaptureFixture) -> None:
    waits: list[Wait | None] = []

    async def body(world: SimulatedNodes) -> None:
        one, two, three = world.nodes
        await one.running.lead()
        await one.running.write(b"1")
        await one.kill()
        await three.kill()
        takeover_task = two.running.start(two.running.lead(on_waiting=waits.append))
        with caplog.at_level("WARNING", logger="perdure"):
            await asyncio.sleep(2.5 * RECOVERY_LOG_INTERVAL_MS / 1000)
        assert not takeover_task.done()
        logged = [r for r in caplog.records if r.getMessage() == "log.recovery.waiting"]
        assert (
            len(logged) == 3
        )  # once at the start and once per interval, regardless of the number of attempts
        last = waits[-1]
        assert last is not None and last.reason == "seal_quorum"
        assert [member.node for member in last.members] == [one.id, three.id]
        await three.start()
        await world.until(takeover_task.done)
        assert takeover_task.result().opened.base_lsn == 2
        assert waits[-1] is None

    simulate(body)


def test_second_writer_is_refused_and_counted() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        takeover = await one.lead()
        await one.write(b"1")
        opened = takeover.opened
        responses: list[object] = []
        one.server.store(
            Store(0, opened.index, opened.epoch, opened.writer.incarnation + 1, 1, 1, (b"x" * 20,)),
            responses.append,
        )
        assert responses == [
            StoreRefused(0, opened.index, REFUSED_WRONG_WRITER, opened.writer.incarnation)
        ]
        assert (one.server.pin_conflicts, world.nodes[1].running.server.pin_conflicts) == (1, 0)

    simulate(body)


def test_commit_latency_is_measured() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        for number in range(5):
            await one.write(b"%d" % number)
        latencies = one.batcher.commits.statistics()
        assert latencies.count == 5
        assert 0 < latencies.quantiles[0] <= latencies.quantiles[-1] < 1

    simulate(body)


def test_overtaken_takeover_raises_conflict() -> None:
    async def body(world: SimulatedNodes) -> None:
        one, two, three = world.nodes
        await one.running.lead()
        await one.kill()
        world.network.cut(two.host, three.host)
        world.network.cut(three.host, two.host)
        world.network.reset(two.host, three.host)
        takeover_task = two.running.start(two.running.lead())
        await asyncio.sleep(1)
        await one.start()
        world.network.cut(two.host, one.host)
        await three.running.lead()
        await world.until(takeover_task.done)
        with pytest.raises(MetadataConflict):
            takeover_task.result()

    simulate(body)


def test_single_sealed_replica_is_reported_to_leader() -> None:
    async def body(world: SimulatedNodes) -> None:
        one, three = world.nodes[0].running, world.nodes[2].running
        takeover = await one.lead()
        await one.write(b"1")
        three.server.answer(SealSegment(takeover.opened.ref, 9), lambda _: None)
        one.append(b"2")
        await world.until(lambda: one.problems)
        assert isinstance(one.problems[0], ReplicaSealed)
        await world.until(lambda: len(one.committed) == 2)
        assert one.stopped == []

    simulate(body)


class _UnknownOutcomes(MetadataStore):
    """Metadata whose writes have an unknown outcome, whether they took effect or not."""

    def __init__(self, inner: MetadataStore, *, is_done: tuple[bool, ...]) -> None:
        self._inner = inner
        self._is_done = list(is_done)

    async def get(self, key: str) -> Versioned | None:
        return await self._inner.get(key)

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        if not self._is_done:
            return await self._inner.cas(key, expected, value)
        if self._is_done.pop(0):
            await self._inner.cas(key, expected, value)
        return Unknown()

    def watch(self, prefix: str, hint: Callable[[str], None]) -> Callable[[], None]:
        return self._inner.watch(prefix, hint)


@pytest.mark.parametrize("claims", [(True,), (False,), (False, True)])
@pytest.mark.parametrize("extends", [(True,), (False,), (False, False, True)])
def test_unknown_register_outcomes_are_resolved_by_reading(
    claims: tuple[bool, ...], extends: tuple[bool, ...]
) -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await one.write(b"1")
        takeover = await world.nodes[1].running.lead(
            metadata=_UnknownOutcomes(world.metadata, is_done=claims + extends)
        )
        found = await world.metadata.get(partition_key(0))
        assert decode_meta(found) == takeover.meta
        assert found is not None
        assert found == takeover.register
        assert [segment.index for segment in takeover.meta.chain] == [0, 1]
        await world.nodes[1].running.write(b"2")

    simulate(body)


class _CountingMetadata:
    """Metadata that counts reads and writes."""

    def __init__(self, inner: MetadataStore) -> None:
        self._inner = inner
        self.reads = self.writes = 0

    async def get(self, key: str) -> Versioned | None:
        self.reads += 1
        return await self._inner.get(key)

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        self.writes += 1
        return await self._inner.cas(key, expected, value)

    def watch(self, prefix: str, hint: Callable[[str], None]) -> Callable[[], None]:
        return self._inner.watch(prefix, hint)


@pytest.mark.parametrize("is_stale", [False, True])
def test_takeover_with_known_register_needs_two_writes(is_stale: bool) -> None:
    async def body(world: SimulatedNodes) -> None:
        one, two = world.nodes[0].running, world.nodes[1].running
        await one.lead()
        stale = await world.metadata.get(partition_key(0))
        assert stale is not None
        await one.write(b"1")
        known = await world.metadata.get(partition_key(0))
        if is_stale:
            written = await world.metadata.cas(partition_key(0), stale.version, stale.value)
            assert isinstance(written, Versioned)
        counted = _CountingMetadata(world.metadata)
        takeover = await two.lead(metadata=counted, seen_epoch=1, known=known)
        assert (counted.reads, counted.writes) == ((1, 3) if is_stale else (0, 2))
        assert takeover.opened.base_lsn == 2
        await two.write(b"2")

    simulate(body)


@pytest.fixture
def little_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limits messages to 60 kB, and the network's queue to 120 kB."""
    monkeypatch.setattr(limits, "FABRIC_MESSAGE_BYTES_MAX", 60_000)
    monkeypatch.setattr(limits, "FABRIC_QUEUE_BYTES_MAX", 120_000)
    monkeypatch.setattr("perdure.cluster.protocol.sequencer.FABRIC_QUEUE_BYTES_HIGH", 40_000)
    monkeypatch.setattr("perdure.cluster.protocol.sequencer.STORE_BATCH_BYTES_MAX", 20_000)
    monkeypatch.setattr("perdure.cluster.log.replication_sender.STORE_BATCH_BYTES_MAX", 20_000)


@pytest.mark.usefixtures("little_room")
def test_long_records_are_replicated() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        await one.write(bytes(40_000), bytes(45_000), b"3")
        assert world.loop.failures == []

    simulate(body)


@pytest.mark.usefixtures("little_room")
def test_returning_replica_gets_large_backlog() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        for node in world.nodes[1:]:
            await node.kill()
        for _ in range(40):
            one.append(bytes(10_000))
            await asyncio.sleep(0.001)
        await world.nodes[1].start()
        await world.until(lambda: len(one.committed) == 40)
        assert one.fabric.statistics().slow_cut == 0

    simulate(body)


@pytest.mark.slow
def test_replica_with_full_disk_limits_its_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("perdure.cluster.log.log_server_rpc.REPLICA_STAGED_BYTES_MAX", 200_000)
    monkeypatch.setattr("perdure.cluster.log.group_commit.WAL_GROUP_BYTES_MAX", 100_000)
    monkeypatch.setattr("perdure.cluster.protocol.sequencer.STORE_BATCH_BYTES_MAX", 100_000)

    async def body(world: SimulatedNodes) -> None:
        one, three = world.nodes[0].running, world.nodes[2]
        await one.lead()
        capacity, three.disk.capacity = three.disk.capacity, 0
        for _ in range(200):
            await one.write(bytes(10_000))
            await asyncio.sleep(0.05)
            assert three.running.server.staged_bytes < 300_000
        assert three.running.server.is_full
        three.disk.capacity = capacity
        await one.write(b"at last")
        await world.until(
            lambda: (
                (s := three.running.server.state((0, 0))) and s.durable_tail == len(one.committed)
            )
        )
        assert await three.running.read(until=202) == one.committed

    simulate(body)


def test_commits_continue_with_slow_leader_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await one.lead()
        monkeypatch.setattr("perdure.cluster.log.group_commit._INLINE_BYTES_MAX", 0)
        monkeypatch.setattr(one.writer, "_writing", SlowDisk(2.0))
        for number in range(10):
            began = world.loop.time()
            await one.write(b"%d" % number)
            assert world.loop.time() - began < (REPLICATION_ROUND_MS + REPLICATION_TICK_MS) / 1000
        monkeypatch.setattr(one.writer, "_writing", SlowDisk(100.0))
        one.append(*_payloads(*range(10)))
        await asyncio.sleep(OWN_DISK_LAG_MS_MAX / 1000 + 3)
        one.append(b"too late")
        await asyncio.sleep(5)
        assert len(one.committed) == 20
        assert one.log is not None
        assert one.log.stalled_ms() > 0  # the leader steps down if this lasts
        async with asyncio.timeout(1):  # A handover doesn't wait for the disk.
            await one.log.drain()
        async with asyncio.timeout(1):  # Nor does the first record after a takeover.
            await one.lead()
            await one.write(b"announcement")

    simulate(body)
