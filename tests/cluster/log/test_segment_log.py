"""Tests a partition's log on its leader: order, window, refusals and abandoned proposals."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from tests.cluster.log.log_server_harness import (
    ME,
    REF,
    THREE,
    TWO,
    LogServerHarness,
    ManualTransport,
    run_loop,
    run_server,
    segment_on,
)
from tests.cluster.simulated_nodes import SimulatedNodes, simulate
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.log.replication_sender import ReplicationSender
from perdure.cluster.log.segment_log import (
    SYNC_DEFERRAL_MS_MAX,
    WAITING_PROPOSALS_MAX,
    LogBatcher,
    ReplicaProblem,
    SegmentLog,
)
from perdure.cluster.protocol.log_messages import (
    Releases,
    SealSegment,
    Stores,
    TrimSegment,
    WriterConfirmed,
)
from perdure.cluster.protocol.log_types import (
    CommittedRecord,
    Member,
    NodeId,
    Proposal,
    Release,
    SegmentParams,
    StoreAck,
    StoreRefused,
    Writer,
)
from perdure.cluster.protocol.sequencer import COMMIT_STALL_MS, ReplicaLost, ReplicaSealed, Stalled
from perdure.core.errors import DiskFull, OutcomeUnknown, Overloaded, RecordTooLarge
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import (
    FABRIC_QUEUE_BYTES_HIGH,
    OWN_DISK_LAG_MS_MAX,
    RECORD_BYTES_MAX,
    WINDOW_RECORDS_MAX,
)
from perdure.storage.wal import WalSizes

LARGE = WalSizes(first_file=1 << 22, file=1 << 22, free_min=0, reserve=1024)


class Partition:
    """A segment log, and the records that it returned."""

    def __init__(self, harness: LogServerHarness, number: int = 0, epoch: int = 1) -> None:
        self.params = SegmentParams(
            partition=number,
            index=0,
            base_lsn=1,
            epoch=epoch,
            writer=Writer(NodeId(1), 1, 70 + epoch),
            nodeset=(ME,),
            replication=1,
        )
        self.batches: list[list[CommittedRecord[str]]] = []
        self.stopped: list[str] = []
        self.log: SegmentLog[str] = SegmentLog(
            self.params,
            ME,
            harness.server,
            harness.batcher,
            self.batches.append,
            self.stopped.append,
        )

    def append(self, name: str, payload: bytes = b"x", **options: bool) -> None:
        proposal = Proposal(kind=1, payload=payload, created_at_ms=0)
        self.log.append(proposal, name, **options)

    @property
    def committed(self) -> list[tuple[int, str]]:
        return [(record.lsn, record.context) for batch in self.batches for record in batch]


def _run(
    body: Callable[[LogServerHarness], Coroutine[Any, Any, None]],
    sizes: WalSizes = LARGE,
    *,
    has_spare: bool = True,
) -> None:
    async def main(loop: SimLoop) -> None:
        harness = LogServerHarness(SimDisk(random.Random(1)), sizes, has_spare=has_spare)
        await body(harness)
        harness.writer.close()
        assert harness.failures == []

    run(1, main)


def test_partitions_share_group_commits() -> None:
    async def body(harness: LogServerHarness) -> None:
        partitions = [Partition(harness, number) for number in range(3)]
        for name in "abc":
            for each in partitions:
                each.append(name)
        assert partitions[0].committed == []
        await run_loop()
        for each in partitions:
            assert each.committed == [(1, "a"), (2, "b"), (3, "c")]
            assert len(each.batches) == 1
        assert harness.wal.statistics().groups == 1
        assert partitions[0].log.statistics().committed_lsn == 4

    _run(body)


def test_deferred_records_share_the_sync_of_the_next_urgent_one() -> None:
    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)
        for name in "ab":
            partition.append(name, is_urgent=False)
            await run_loop()
        assert partition.committed == []
        partition.append("c")
        await run_loop()
        assert partition.committed == [(1, "a"), (2, "b"), (3, "c")]
        await asyncio.sleep(2 * SYNC_DEFERRAL_MS_MAX / 1000)
        assert harness.wal.statistics().groups == 1

    _run(body)


def test_later_deferred_records_do_not_extend_the_delay() -> None:
    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)
        for name in "ab":
            partition.append(name, is_urgent=False)
            await asyncio.sleep(0.6 * SYNC_DEFERRAL_MS_MAX / 1000)
        assert partition.committed == [(1, "a"), (2, "b")]

    _run(body)


def test_deferred_record_is_committed_by_a_drain_but_not_after_abandoning() -> None:
    async def body(harness: LogServerHarness) -> None:
        drained, abandoned = Partition(harness, 0), Partition(harness, 1)
        for each in (drained, abandoned):
            each.append("a", is_urgent=False)
        assert abandoned.log.abandon() == ["a"]
        await drained.log.drain()
        await run_loop()
        assert (drained.committed, abandoned.committed) == ([(1, "a")], [])

    _run(body)


def test_proposals_beyond_window_wait_in_order() -> None:
    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)
        names = [str(number) for number in range(WINDOW_RECORDS_MAX * 2 + 10)]
        for name in names:
            partition.append(name)
        assert partition.log.statistics().waiting == WINDOW_RECORDS_MAX + 10
        await run_loop()
        assert partition.committed == list(enumerate(names, 1))
        assert [len(batch) for batch in partition.batches] == [
            WINDOW_RECORDS_MAX,
            WINDOW_RECORDS_MAX,
            10,
        ]

    _run(body)


def test_too_many_waiting_proposals_are_rejected() -> None:
    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)
        for number in range(WINDOW_RECORDS_MAX + WAITING_PROPOSALS_MAX):
            partition.append(str(number), b"")
        with pytest.raises(Overloaded, match="partition 0"):
            partition.append("one too many", b"")
        await run_loop()
        harness.housekeeping.run_all()
        assert len(partition.committed) == WINDOW_RECORDS_MAX + WAITING_PROPOSALS_MAX
        partition.append("welcome again")

    _run(body)


def test_waiting_proposals_are_limited_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.cluster.log.segment_log.WAITING_BYTES_MAX", 10_000)
    monkeypatch.setattr("perdure.cluster.protocol.sequencer.WINDOW_RECORDS_MAX", 1)

    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)
        partition.append("sequenced")
        for name in "abc":
            partition.append(name, bytes(4_000))
        with pytest.raises(Overloaded):
            partition.append("d", b"")
        await run_loop()
        assert [name for _, name in partition.committed] == ["sequenced", "a", "b", "c"]
        for name in "xyz":
            partition.append(name, bytes(4_000))
        await run_loop()
        assert len(partition.committed) == 7

    _run(body)


def test_too_large_record_is_rejected() -> None:
    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)
        with pytest.raises(RecordTooLarge):
            partition.append("large", bytes(RECORD_BYTES_MAX + 1))
        partition.append("small")
        await run_loop()
        assert partition.committed == [(1, "small")]

    _run(body)


def test_proposal_during_delivery_comes_later() -> None:
    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)
        seen: list[str] = []

        def deliver(records: list[CommittedRecord[str]]) -> None:
            for record in records:
                seen.append(record.context)
                if len(record.context) < 4:
                    partition.append(record.context + "'")

        partition.log = SegmentLog(
            partition.params, ME, harness.server, harness.batcher, deliver, partition.stopped.append
        )
        partition.append("a")
        partition.append("b")
        await run_loop()
        assert seen == ["a", "b", "a'", "b'", "a''", "b''", "a'''", "b'''"]

    _run(body)


def test_sealed_segment_stops_writer() -> None:
    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)
        partition.append("before")
        await run_loop()
        harness.server.answer(SealSegment(partition.params.ref, 2), lambda _: None)
        partition.append("after")
        await run_loop()
        assert partition.committed == [(1, "before")]
        assert partition.stopped == ["sealed"] or partition.stopped == ["stale_epoch"]
        assert partition.log.is_stopped
        assert partition.log.abandon() == ["after"]

    _run(body)


def test_abandon_returns_unresolved_proposals() -> None:
    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)
        for number in range(WINDOW_RECORDS_MAX + 2):
            partition.append(str(number))
        assert partition.log.abandon() == [str(n) for n in range(WINDOW_RECORDS_MAX + 2)]
        await run_loop()
        assert partition.committed == []
        assert partition.log.is_stopped

    _run(body)


def test_full_disk_rejects_append_unless_it_may_wait() -> None:
    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)
        partition.append("first")
        await run_loop()
        harness.disk.capacity -= harness.disk.free_bytes()
        harness.writer.ensure_spare()
        harness.housekeeping.run_all()
        with pytest.raises(DiskFull):
            partition.append("refused")
        partition.append("vital", wait_for_capacity=True)
        await run_loop()
        harness.disk.capacity = 1 << 40
        harness.writer.ensure_spare()
        harness.housekeeping.run_all()
        partition.append("last")
        await run_loop()
        assert partition.committed == [(1, "first"), (2, "vital"), (3, "last")]

    # Without a spare, a file with so little room left counts as full.
    _run(body, WalSizes(first_file=65536, file=65536, free_min=0, reserve=1024), has_spare=False)


def test_size_limits_are_exact(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.cluster.log.segment_log.RECORD_BYTES_MAX", 10)
    monkeypatch.setattr("perdure.cluster.log.segment_log.WAITING_BYTES_MAX", 10)
    monkeypatch.setattr("perdure.cluster.protocol.sequencer.WINDOW_RECORDS_MAX", 1)

    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)
        for name in "ab":
            partition.append(name, bytes(10))
        with pytest.raises(Overloaded):
            partition.append("c")

    run_server(body)


def test_proposal_during_delivery_does_not_overtake_queued_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("perdure.cluster.protocol.sequencer.WINDOW_RECORDS_MAX", 1)

    async def body(harness: LogServerHarness) -> None:
        partition = Partition(harness)

        def deliver(records: list[CommittedRecord[str]]) -> None:
            partition.batches.append(records)
            if records[0].context == "a":
                partition.append("c")

        partition.log = SegmentLog(
            partition.params, ME, harness.server, harness.batcher, deliver, partition.stopped.append
        )
        partition.append("a")
        partition.append("b")
        await run_loop()
        assert partition.committed == [(1, "a"), (2, "b"), (3, "c")]

    run_server(body)


def test_standalone_leader_is_confirmed_until_it_stops() -> None:
    async def body(harness: LogServerHarness) -> None:
        log = Partition(harness).log
        assert await log.confirm()
        log.abandon()
        assert not await log.confirm()

    run_server(body)


# --- In a cluster ---------------------------------------------------------------------------------


class Leader(Partition):
    """A segment log in a cluster. The test controls the local syncs and the remote responses."""

    def __init__(
        self, harness: LogServerHarness, nodeset: tuple[Member, ...] = (ME, TWO, THREE)
    ) -> None:
        harness.hold_syncs()
        self.transport = ManualTransport()
        self.batcher = LogBatcher(harness.writer, ReplicationSender(self.transport, harness.clock))
        self.batches, self.stopped = [], []
        self.problems: list[ReplicaProblem] = []
        self.log = SegmentLog(
            segment_on(*nodeset),
            ME,
            harness.server,
            self.batcher,
            self.batches.append,
            self.stopped.append,
            lambda: (TWO.node,),  # This makes node 3 the deferred replica.
        )
        self.log.on_problem = self.problems.append
        for member in nodeset:
            self.log.on_hello(member, True, None, 0)

    def ack(self, member: Member, tail: int) -> None:
        self.log.on_reply(member.node, StoreAck(*REF.key, tail))

    def refuse(self, member: Member, reason: str = "sealed") -> None:
        self.log.on_reply(member.node, StoreRefused(*REF.key, reason, 0))

    def sent(self, member: Member, kind: type) -> list[Any]:
        return [
            each for to, each in self.transport.sent if to == member.node and type(each) is kind
        ]

    def records_sent(self, member: Member) -> int:
        return sum(len(item.records) for each in self.sent(member, Stores) for item in each.items)


async def _commit_two_of_three(harness: LogServerHarness) -> Leader:
    """Returns a leader that has synced three records locally, and committed two of them."""
    leader = Leader(harness)
    for name in "abc":
        leader.append(name)
    await harness.sync()
    leader.ack(TWO, 2)
    return leader


def test_records_are_sent_before_the_local_sync_and_delivered_once_on_a_quorum() -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = Leader(harness)
        leader.append("a")
        leader.append("b")
        await run_loop()
        assert (leader.records_sent(TWO), leader.records_sent(THREE)) == (2, 0)
        leader.ack(TWO, 1)
        assert leader.committed == []
        await harness.sync()
        assert leader.committed == [(1, "a")]
        assert (leader.log.committed_lsn, leader.log.tail_lsn) == (2, 3)

    run_server(body)


def test_replicas_are_told_only_of_committed_records() -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = await _commit_two_of_three(harness)
        await asyncio.sleep(0.06)
        assert harness.server.state(REF.key).kgt == 2
        assert leader.sent(TWO, Releases) == [Releases((Release(REF, 2),))]
        assert leader.sent(ME, Releases) == []
        assert leader.log.release(to_deferred=True) is None

    run_server(body)


def test_only_replica_serves_and_trims_records_as_soon_as_they_commit() -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = Leader(harness, (ME,))
        leader.append("a")
        await run_loop()
        leader.append("b")
        assert leader.committed == []
        await harness.sync()
        assert (leader.committed, harness.server.state(REF.key).kgt) == ([(1, "a")], 1)
        leader.log.trim(9)
        assert harness.server.state(REF.key).trim == 1

    run_server(body)


@pytest.mark.parametrize(("below_lsn", "up_to"), [(0, 0), (1, 0), (2, 1), (3, 2), (4, 2)])
def test_only_committed_records_are_trimmed(below_lsn: int, up_to: int) -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = await _commit_two_of_three(harness)
        leader.log.trim(below_lsn)
        assert harness.server.state(REF.key).trim == up_to
        for member in (TWO, THREE):
            assert leader.sent(member, TrimSegment) == ([TrimSegment(REF, up_to)] if up_to else [])

    run_server(body)


def test_leader_outside_the_nodeset_stores_nothing_locally() -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = Leader(harness, (TWO,))
        leader.append("a")
        await harness.sync()
        assert (leader.committed, harness.server.state(REF.key)) == ([], None)
        leader.ack(TWO, 1)
        assert leader.committed == [(1, "a")]
        assert leader.log.release(to_deferred=False) == (Release(REF, 1), [TWO.node])

    run_server(body)


def test_remote_replicas_require_a_sender() -> None:
    async def body(harness: LogServerHarness) -> None:
        with pytest.raises(InvariantViolation, match="need a sender"):
            SegmentLog(
                segment_on(ME, TWO), ME, harness.server, harness.batcher, pytest.fail, pytest.fail
            )

    run_server(body)


@pytest.mark.parametrize("nodeset", [(ME,), (ME, TWO, THREE)])
def test_abandoned_log_writes_and_reports_nothing(nodeset: tuple[Member, ...]) -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = Leader(harness, nodeset)
        leader.append("a")
        await run_loop()
        leader.append("b")
        assert leader.log.abandon() == ["a", "b"]
        leader.transport.sent.clear()
        leader.ack(TWO, 1)
        await harness.sync()
        leader.log.on_hello(TWO, False, None, 0)
        await harness.sync()
        assert leader.committed == leader.problems == leader.transport.sent == []
        assert (leader.log.committed_lsn, harness.server.state(REF.key).local_tail) == (1, 1)
        assert leader.log.abandon() == []

    run_server(body)


@pytest.mark.parametrize(
    ("fail", "problems"),
    [
        (lambda leader: leader.log.on_down(TWO.node), []),
        (lambda leader: leader.refuse(TWO), [ReplicaSealed]),
        (lambda leader: leader.log.on_hello(TWO, False, None, 0), [ReplicaLost]),
        (
            lambda leader: leader.log.on_hello(TWO, True, None, leader.log.begin_hello(TWO.node)),
            [ReplicaLost],
        ),
    ],
    ids=["down", "sealed", "out of service", "lost its records"],
)
def test_deferred_replica_replaces_a_failed_one(
    fail: Callable[[Leader], None], problems: list[type]
) -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = await _commit_two_of_three(harness)
        fail(leader)
        await run_loop()
        assert leader.records_sent(THREE) == 3
        assert (list(map(type, leader.problems)), leader.stopped) == (problems, [])

    run_server(body)


def test_records_wait_while_the_network_is_backlogged() -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = Leader(harness)
        leader.transport.backlog_bytes = FABRIC_QUEUE_BYTES_HIGH
        assert not leader.log.has_unacked
        leader.append("a")
        assert leader.log.has_unacked
        await harness.sync()
        assert leader.log.has_unacked and leader.transport.sent == []
        leader.transport.backlog_bytes = 0
        await asyncio.sleep(0.06)
        assert leader.records_sent(TWO) == 1

    run_server(body)


def test_drain_commits_everything_and_updates_all_replicas() -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = await _commit_two_of_three(harness)
        leader.append("d")
        drains = [asyncio.ensure_future(leader.log.drain()) for _ in range(2)]
        await harness.sync()
        with pytest.raises(OutcomeUnknown):
            leader.append("late")
        for tail in (3, 4):
            assert not any(each.done() for each in drains)
            leader.ack(TWO, tail)
            await run_loop()
        assert [each.result() for each in drains] == [None, None]
        assert leader.records_sent(THREE) == 4
        assert leader.sent(TWO, Releases) == [Releases((Release(REF, 4),))]

    run_server(body)


def test_drain_returns_only_after_sending_to_deferred_replicas() -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = await _commit_two_of_three(harness)
        leader.ack(TWO, 3)
        await leader.log.drain()
        assert leader.records_sent(THREE) == 3

    run_server(body)


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_drain_fails_if_the_log_stops(is_abandoned: bool) -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = await _commit_two_of_three(harness)
        draining = asyncio.ensure_future(leader.log.drain())
        await run_loop()
        if is_abandoned:
            leader.log.abandon()
        else:
            leader.refuse(TWO)
            leader.refuse(THREE)
            assert leader.stopped == ["sealed"]
        await run_loop()
        leader.transport.sent.clear()
        await asyncio.sleep(1)
        assert isinstance(draining.exception(), OutcomeUnknown)
        assert not await asyncio.wait_for(leader.log.confirm(), 1)
        assert leader.transport.sent == []

    run_server(body)


@pytest.mark.parametrize("obstacle", [None, "local seal", "remote seal", "abandoned"])
def test_read_is_confirmed_only_by_a_quorum_while_the_log_runs(obstacle: str | None) -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = await _commit_two_of_three(harness)
        if obstacle == "local seal":
            harness.server.answer(SealSegment(REF, 2), lambda _: None)
        read = asyncio.ensure_future(leader.log.confirm())
        await run_loop()
        if obstacle == "abandoned":
            leader.log.abandon()
        leader.transport.respond(TWO, WriterConfirmed((obstacle != "remote seal",)))
        leader.transport.respond(THREE, WriterConfirmed((False,)))
        assert await read is (obstacle is None)

    run_server(body)


def test_confirmation_of_a_cancelled_read_is_ignored() -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = await _commit_two_of_three(harness)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(leader.log.confirm(), 0.01)
        leader.transport.respond(TWO, WriterConfirmed((True,)))

    run_server(body)


def test_deposed_leader_with_the_only_replica_confirms_no_read() -> None:
    async def body(world: SimulatedNodes) -> None:
        one, two = (node.running for node in world.nodes)
        await one.lead()
        await one.write(b"old")
        assert await one.log.confirm()
        await two.lead(nodeset=(two.peer.member,))
        await two.write(b"new")
        assert not await one.log.confirm()

    simulate(body, nodes=2, replication=1)


def test_stall_is_measured_from_the_last_progress() -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = Leader(harness)
        for name in "ab":
            leader.append(name)
            await harness.sync()
            await asyncio.sleep(0.6 * COMMIT_STALL_MS / 1000)
        assert leader.log.stalled_ms() == pytest.approx(1.2 * COMMIT_STALL_MS, abs=10)
        assert leader.problems[0] == Stalled(())
        for tail, stalled_ms in [(1, 100), (2, 0)]:
            leader.ack(TWO, tail)
            leader.ack(THREE, tail)
            await asyncio.sleep(0.1)
            assert leader.log.stalled_ms() == pytest.approx(stalled_ms, abs=10)

    run_server(body)


@pytest.mark.parametrize(
    ("state", "is_sent"), [("slow", True), ("stuck", False), ("starting", True), ("draining", True)]
)
def test_stuck_local_disk_holds_records_back_unless_the_leader_is_changing(
    state: str, is_sent: bool
) -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = Leader(harness)
        leader.append("a")
        await run_loop()
        leader.ack(TWO, 1)
        if state != "starting":
            leader.ack(THREE, 1)
        if state != "slow":
            await asyncio.sleep(OWN_DISK_LAG_MS_MAX / 1000 + 0.01)
        leader.append("b")
        if state == "draining":
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(leader.log.drain(), 0.001)
        await asyncio.sleep(0.06)
        assert leader.records_sent(TWO) == 1 + is_sent
        assert leader.log.stalled_ms() > 0
        for _ in range(2):
            await harness.sync()
        assert harness.server.state(REF.key).durable_tail == 2

    run_server(body)


def test_commit_completed_by_the_local_sync_counts_as_progress() -> None:
    async def body(harness: LogServerHarness) -> None:
        await asyncio.sleep(2 * COMMIT_STALL_MS / 1000)
        leader = Leader(harness)
        leader.append("a")
        leader.append("b")
        await run_loop()
        leader.ack(TWO, 1)
        await harness.sync()
        await asyncio.sleep(0.06)
        assert (leader.committed, leader.problems) == ([(1, "a")], [])

    run_server(body)


def test_commit_latency_is_sampled_for_one_urgent_record_at_a_time() -> None:
    async def body(harness: LogServerHarness) -> None:
        leader = Leader(harness)
        leader.append("deferred", is_urgent=False)
        leader.append("sampled")
        leader.append("concurrent")
        await harness.sync()
        for tail, samples in [(1, 0), (2, 1), (3, 1)]:
            leader.ack(TWO, tail)
            assert leader.batcher.commits.statistics().count == samples

    run_server(body)
