"""Tests a partition's log on its leader: order, window, refusals and abandoned proposals."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from tests.cluster.log.log_server_harness import ME, LogServerHarness, run_loop
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.log.segment_log import SYNC_DEFERRAL_MS_MAX, WAITING_PROPOSALS_MAX, SegmentLog
from perdure.cluster.protocol.log_messages import SealSegment
from perdure.cluster.protocol.log_types import (
    CommittedRecord,
    NodeId,
    Proposal,
    SegmentParams,
    Writer,
)
from perdure.core.errors import DiskFull, Overloaded, RecordTooLarge
from perdure.core.limits import RECORD_BYTES_MAX, WINDOW_RECORDS_MAX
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
        await run_loop(20)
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
        await run_loop(100)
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
        await run_loop(10)
        assert [name for _, name in partition.committed] == ["sequenced", "a", "b", "c"]
        for name in "xyz":
            partition.append(name, bytes(4_000))
        await run_loop(10)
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
        await run_loop(20)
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
        await run_loop(10)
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
