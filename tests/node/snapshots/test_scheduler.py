"""Tests when a simulated node takes sets of snapshots, and which ones it keeps."""

import asyncio
from dataclasses import replace

import msgspec
import pytest
from tests.node.snapshots.scheduler_harness import SchedulerHarness, fresh_id, ids, play
from tests.simulation.harness.node.simulated_node import PARTITIONS

from perdure.cluster.metadata.register_store import Versioned
from perdure.core.errors import SnapshotForeign, SnapshotsUnavailable
from perdure.core.limits import SNAPSHOT_GRACE_MS
from perdure.node.snapshots.formats.snapshot_format import encode, latest_key
from perdure.node.snapshots.policy import SnapshotPolicy


def test_set_has_all_partitions_and_registers() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        await harness.work()
        document = await scheduler.create()
        assert [member.partition for member in document.members] == list(range(PARTITIONS))
        assert document.registry == b"registered"
        assert document.registers == {"access": b"keys"}
        assert scheduler.sets == [document]
        statistics = scheduler.statistics()
        assert (statistics.is_sound, statistics.failures, statistics.sets_taken) == (True, 0, 1)
        assert statistics.newest_ms == document.created_ms
        for led, member in zip(harness.life.host.partitions, document.members, strict=True):
            assert scheduler.archived_lsn(member.partition) == member.snapshot.lsn
            assert member.snapshot.lsn <= led.processor.store.applied_lsn
        assert harness.snapshot_ids() == ids(document)

    play(body)


def test_unchanged_partitions_are_not_uploaded() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        first = await scheduler.create()
        harness.copied.clear()
        second = await scheduler.create()
        assert harness.copied == []
        assert harness.held == []
        assert second.members == first.members
        assert second.name != first.name

    play(body)


@pytest.mark.long
def test_sets_are_due_by_records() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(SnapshotPolicy(interval_ms=None, records=3))
        running = asyncio.ensure_future(scheduler.run())
        await asyncio.sleep(3600)
        # The leader's announcement doesn't count, and the apply version takes up to two records.
        assert scheduler.sets == []
        await harness.work()
        await asyncio.sleep(60)
        count = scheduler.statistics().sets_taken
        assert count >= 1
        await asyncio.sleep(24 * 3600)
        assert scheduler.statistics().sets_taken <= count + 1
        assert scheduler.statistics().failures == 0
        running.cancel()

    play(body)


def test_sets_are_due_by_time() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(SnapshotPolicy(interval_ms=900_000, records=None))
        running = asyncio.ensure_future(scheduler.run())
        await asyncio.sleep(10)
        assert len(scheduler.sets) == 1
        await harness.work()
        await asyncio.sleep(800)
        assert len(scheduler.sets) == 1
        await asyncio.sleep(120)
        assert len(scheduler.sets) == 2
        running.cancel()

    play(body)


@pytest.mark.parametrize(
    ("key", "sets"), [("access", 2), ("schema", 2), ("access-used/n1", 1), ("access-sessions", 1)]
)
def test_idle_node_saves_changed_registers(key: str, sets: int) -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(SnapshotPolicy(interval_ms=10_000, records=None))
        running = asyncio.ensure_future(scheduler.run())
        await asyncio.sleep(30)
        harness.registers[key] = Versioned(9, b"changed")
        await asyncio.sleep(30)
        assert scheduler.statistics().sets_taken == sets
        running.cancel()

    play(body)


@pytest.mark.slow
def test_clock_set_back_does_not_stop_snapshots() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(SnapshotPolicy(interval_ms=900_000, records=None))
        harness.life.clock.offset_ms += 365 * 24 * 3_600_000
        await harness.work()
        await scheduler.create()
        harness.life.clock.offset_ms -= 365 * 24 * 3_600_000
        running = asyncio.ensure_future(scheduler.run())
        for count in (2, 3):
            await harness.work()
            await asyncio.sleep(800)
            assert scheduler.statistics().sets_taken == count - 1
            await asyncio.sleep(120)
            assert scheduler.statistics().sets_taken == count
        running.cancel()

    play(body)


@pytest.mark.slow
@pytest.mark.parametrize("retain", [1, 2, 3])
def test_old_sets_are_deleted(retain: int) -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(retain=retain)
        running = asyncio.ensure_future(scheduler.run())
        requests = harness.node.requests
        for number in range(5):
            harness.node.requests = requests[number % len(requests) :][:1]
            await harness.work()
            await scheduler.create()
            named = [key for key in harness.bucket.objects if key.startswith("sets/")]
            assert len(named) == len(scheduler.sets) <= max(retain, 2)
            assert all(ids(document) <= harness.snapshot_ids() for document in scheduler.sets)
        await asyncio.sleep(2 * SNAPSHOT_GRACE_MS / 1000)
        kept = {
            item.id
            for partition in range(PARTITIONS)
            for item in harness.latest(partition).retained
        }
        assert harness.snapshot_ids() == kept
        running.cancel()

    play(body)


@pytest.mark.parametrize("is_single_node", [True, False])
def test_snapshot_of_later_leader_is_kept(is_single_node: bool) -> None:
    async def body(harness: SchedulerHarness) -> None:
        harness.is_single_node = is_single_node
        scheduler = await harness.open()
        await harness.work()
        document = await scheduler.create()
        lsns = {member.partition: member.snapshot.lsn for member in document.members}
        assert harness.archived == lsns
        for partition in range(PARTITIONS):
            latest = harness.latest(partition)
            ahead = msgspec.structs.replace(latest.retained[0], lsn=10_000, id="ahead")
            later = msgspec.structs.replace(
                latest, version=latest.version + 1, retained=(ahead, *latest.retained)
            )
            harness.bucket.put(latest_key(partition), encode(later), None)
        before = harness.snapshot_ids()
        request = harness.node.requests[0]
        harness.node.requests = [replace(request, command=fresh_id(request.command))]
        await harness.work()
        with pytest.raises(SnapshotForeign if is_single_node else SnapshotsUnavailable):
            await scheduler.create()
        assert scheduler.sets == [document]
        assert harness.snapshot_ids() == before  # the superseded upload was deleted

    play(body)


@pytest.mark.parametrize("retain", [2, 5])
def test_lowered_retention_is_logged(retain: int, caplog: pytest.LogCaptureFixture) -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(retain=5)
        for _ in range(5):
            await scheduler.create()
        await harness.reopen(retain=retain).create()

    play(body)
    assert ("snapshots.history.shortened" in caplog.text) == (retain == 2)


def test_idle_partition_does_not_hold_the_log() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(retain=2)
        await harness.work()
        await scheduler.create()
        first = [scheduler.archived_lsn(partition) for partition in range(PARTITIONS)]
        await harness.work()
        second = await scheduler.create()
        assert [scheduler.archived_lsn(item) for item in range(PARTITIONS)] == first
        await scheduler.create()  # without new records both sets have the same snapshots
        lsns = [member.snapshot.lsn for member in second.members]
        assert [scheduler.archived_lsn(item) for item in range(PARTITIONS)] == lsns
        assert lsns != first
        assert [harness.latest(item).archived_lsn for item in range(PARTITIONS)] == first

    play(body)


# --- Failures -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("limits", "expected"),
    [([None], 2), ([4, None], 4), ([4, None, None], 4), ([4, 2], 2), ([4, 3, None], 3)],
)
def test_limit_on_sets_is_inherited_unless_it_is_set(limits, expected) -> None:
    async def body(harness: SchedulerHarness) -> None:
        first, *later = limits
        scheduler = await harness.open(retain=first)
        for _ in range(5):
            await scheduler.create()
        for limit in later:
            scheduler = harness.reopen(retain=limit)
            await scheduler.create()
        assert len(scheduler.sets) == expected

    play(body)


def test_set_that_hangs_becomes_overdue() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(SnapshotPolicy(interval_ms=5_000, records=None))
        running = asyncio.ensure_future(scheduler.run())
        await asyncio.sleep(60)
        assert scheduler.late_sets(10_000) is None, "an idle node needs no sets"
        harness.copy_thread.hang()
        await harness.work()
        await asyncio.sleep(21)
        assert scheduler.problem is None
        assert scheduler.late_sets(10_000).lag_ms > 20_000
        harness.copy_thread.resume()
        await asyncio.sleep(10)
        assert scheduler.late_sets(10_000) is None
        running.cancel()

    play(body)
