"""The lag that a node reports without continuous backup."""

import asyncio

import pytest
from tests.node.snapshots.scheduler_harness import SchedulerHarness, play
from tests.simulation.harness.environment.object_store import BucketFaults

from perdure.core.task_set import cancel_and_wait
from perdure.node.snapshots.policy import SnapshotPolicy
from perdure.node.snapshots.set_lag import SetLag
from perdure.node.upkeep.scrubber import touch_partitions


@pytest.mark.parametrize(("changed", "excess_ms"), [("tables", 2_000), ("registers", 61_000)])
def test_lag_counts_from_the_first_unsaved_change(changed: str, excess_ms: int) -> None:
    async def body(node: SchedulerHarness) -> None:
        scheduler = await node.open(SnapshotPolicy(interval_ms=30_000, records=None))
        task = asyncio.ensure_future(scheduler.run())
        await asyncio.sleep(200)
        node.store.faults = BucketFaults(lost_request=1)
        if changed == "tables":
            await touch_partitions(node.life.host.gateway)
        else:
            del node.registers["access"]
        await asyncio.sleep(150)
        assert 150_000 <= scheduler.statistics().periodic.lag_ms <= 150_000 + excess_ms
        node.store.faults = BucketFaults()
        await asyncio.sleep(100)
        assert scheduler.statistics().periodic.lag_ms == 0
        await cancel_and_wait(task)

    play(body)


def test_partition_without_a_report_counts_as_changed() -> None:
    async def body(node: SchedulerHarness) -> None:
        newest = await (await node.open()).create()
        assert SetLag(0).measure(newest, {}, newest.created_ms + 7) == 7

    play(body)
