"""Tests snapshots with failing stores, disks and clocks. The node itself must continue."""

import asyncio

import pytest
from tests.cluster.transport.fabric_harness import until
from tests.node.snapshots.scheduler_harness import SchedulerHarness, play
from tests.simulation.harness.environment.object_store import BucketFaults, SimBucket
from tests.simulation.harness.node.simulated_node import PARTITIONS

from perdure.core.errors import (
    DiskFull,
    ObjectStoreUnavailable,
    PartitionUnavailable,
    SnapshotForeign,
    SnapshotsUnavailable,
)
from perdure.core.invariant import InvariantViolation
from perdure.node.snapshots.formats.snapshot_format import latest_key
from perdure.node.snapshots.policy import SnapshotPolicy


def test_log_is_not_trimmed_with_unsound_store() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        document = await scheduler.create()
        assert scheduler.sets == [document]
        statistics = scheduler.statistics()
        assert statistics.is_sound is False
        assert statistics.fault is not None
        assert "If-None-Match" in statistics.fault
        assert [scheduler.archived_lsn(partition) for partition in range(PARTITIONS)] == [
            None
        ] * PARTITIONS

    play(body, SimBucket(ignores_conditions=True))


def test_destination_of_other_cluster_is_rejected() -> None:
    bucket = SimBucket()

    async def first(harness: SchedulerHarness) -> None:
        await (await harness.open()).create()

    async def second(harness: SchedulerHarness) -> None:
        harness.life.dice.seed(99)  # another cluster, with another fingerprint
        scheduler = await harness.open()
        before = dict(harness.bucket.objects)
        with pytest.raises(SnapshotForeign, match="separate destination"):
            await scheduler.create()
        assert harness.bucket.objects == before
        assert scheduler.statistics().is_sound is False
        assert scheduler.archived_lsn(0) is None

    play(first, bucket)
    play(second, bucket)


def test_snapshots_resume_when_store_is_back() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(SnapshotPolicy(interval_ms=None, records=1))
        harness.store.faults = BucketFaults(lost_request=1.0)
        running = asyncio.ensure_future(scheduler.run())
        await harness.work()
        await asyncio.sleep(300)
        with pytest.raises(ObjectStoreUnavailable):
            await scheduler.create()
        statistics = scheduler.statistics()
        assert statistics.failures > 1
        assert statistics.last_failure is not None
        assert statistics.is_sound is None
        assert scheduler.problem == statistics.last_failure
        harness.store.faults = BucketFaults()
        await asyncio.sleep(120)
        assert len(scheduler.sets) >= 1
        assert scheduler.statistics().is_sound is True
        assert scheduler.statistics().last_failure is None
        assert scheduler.problem is None
        running.cancel()

    play(body)


def test_failed_uploads_are_deleted() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        await harness.work()

        def go_away(key: str) -> None:
            if key in harness.pack_keys():
                harness.store.faults = BucketFaults(lost_request=1.0)

        harness.bucket.on_change = go_away
        for _ in range(5):
            harness.store.faults = BucketFaults()
            with pytest.raises(ObjectStoreUnavailable):
                await scheduler.create()
            assert len(harness.pack_keys()) == 1
        harness.bucket.on_change = lambda _key: None
        harness.store.faults = BucketFaults()
        document = await scheduler.create()
        assert harness.snapshot_ids() == {item.snapshot.id for item in document.members}
        assert len(harness.pack_keys()) == PARTITIONS

    play(body)


@pytest.mark.slow
@pytest.mark.parametrize("partition", [0, PARTITIONS - 1])
def test_incomplete_set_is_retaken_without_new_records(
    partition: int,
) -> None:
    """The store fails after it has the snapshot of ``partition``, and of all partitions before
    that."""

    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(SnapshotPolicy(interval_ms=900_000, records=None))
        await harness.work()
        await scheduler.create()
        await harness.work()

        def go_away(key: str) -> None:
            if key == latest_key(partition):
                harness.store.faults = BucketFaults(lost_request=1.0)

        harness.bucket.on_change = go_away
        running = asyncio.ensure_future(scheduler.run())
        await asyncio.sleep(1_000)
        assert scheduler.statistics().failures
        harness.bucket.on_change = lambda _key: None
        harness.store.faults = BucketFaults()
        await asyncio.sleep(60)
        assert scheduler.statistics().sets_taken == 2
        newest = {item.partition: item.snapshot.lsn for item in scheduler.sets[0].members}
        assert newest == {number: harness.latest(number).newest_lsn for number in range(PARTITIONS)}
        await asyncio.sleep(2_000)
        assert scheduler.statistics().sets_taken == 2
        running.cancel()

    play(body)


def test_no_set_with_halted_partition() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        await harness.work()
        harness.life.host.partitions[1].processor.halted = InvariantViolation("a test", {})
        with pytest.raises(PartitionUnavailable, match="halted"):
            await scheduler.create()
        assert harness.held == []
        assert harness.snapshot_ids() == set()

    play(body)


@pytest.mark.slow
def test_snapshot_fails_if_tables_cannot_be_flushed() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        await harness.accept()
        for tables in harness.node.tables:
            tables.refusals = 45  # one attempt per second
        with pytest.raises(SnapshotsUnavailable, match="flushed"):
            await scheduler.create()
        with pytest.raises(DiskFull):
            await scheduler.create()  # now the failure is known at once
        assert harness.held == []
        await asyncio.sleep(60)
        assert all(led.processor.is_flushed() for led in harness.life.host.partitions)
        await scheduler.create()

    play(body)


@pytest.mark.parametrize("is_known", [True, False])
def test_node_stops_with_unwritable_tables(is_known: bool) -> None:
    async def body(harness: SchedulerHarness) -> None:
        await harness.open()
        await harness.accept()
        for tables in harness.node.tables:
            tables.refusals = 1_000_000
        if is_known:
            await asyncio.sleep(10)
        began = harness.loop.time()
        await harness.life.host.close()
        assert harness.loop.time() - began < 10

    play(body)


@pytest.mark.parametrize("reason", ["full", "failing"])
def test_failed_copy_leaves_nothing_behind(reason: str) -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        await harness.work()
        if reason == "full":
            harness.free_bytes = 1
        else:
            harness.fail_copy = OSError(28, "no space")
        with pytest.raises(SnapshotsUnavailable, match=r"room|space"):
            await scheduler.create()
        assert harness.snapshot_ids() == set()
        assert harness.held == []
        harness.free_bytes, harness.fail_copy = 1 << 40, None
        await scheduler.create()

    play(body)


def test_rolled_back_data_directory_is_rejected() -> None:
    """An older copy of the data directory continues with other records than the lost one."""

    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        await harness.work()
        await scheduler.create()
        names = {key for key in harness.bucket.objects if key.startswith("sets/")}
        bucket = harness.bucket

        again = SchedulerHarness(harness.loop, bucket)
        scheduler = await again.open(retain=1)
        for _ in range(2):
            with pytest.raises(SnapshotForeign, match="put back"):
                await scheduler.create()
            await again.work()  # the node reaches the same LSN with another state
        assert names == {key for key in bucket.objects if key.startswith("sets/")}
        assert again.copied == []
        await again.life.host.close()

    play(body)


def test_copies_leave_the_disk_reserve_free() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        await harness.work()
        harness.free_bytes = harness.reserve_bytes + 100
        with pytest.raises(SnapshotsUnavailable, match="1024 MiB are reserved"):
            await scheduler.create()
        assert (harness.copied, harness.held) == ([], [])
        harness.free_bytes += 17 << 20
        await scheduler.create()
        assert harness.copied

    play(body)


def test_requested_set_completes_after_cancelled_request() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        request = asyncio.ensure_future(scheduler.create())
        await asyncio.sleep(0.001)
        request.cancel()
        await asyncio.sleep(60)
        assert len(scheduler.sets) == 1

    play(body)


def test_close_cancels_snapshot() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        await harness.work()
        request = asyncio.ensure_future(scheduler.create())
        await asyncio.sleep(0.004)
        await scheduler.aclose()
        with pytest.raises(asyncio.CancelledError):
            await request
        assert scheduler.sets == []
        await harness.life.host.close()

    play(body)


def test_copy_thread_releases_tables() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        await harness.work()
        harness.copy_thread.delay_ms_max = 10_000
        request = asyncio.ensure_future(scheduler.create())
        await until(lambda: harness.held)
        await scheduler.aclose()
        with pytest.raises(asyncio.CancelledError):
            await request
        assert len(harness.held) == 1  # the thread is about to read the tables
        await asyncio.sleep(60)
        assert (harness.held, harness.released_early) == ([], 0)
        await harness.life.host.close()

    play(body)
