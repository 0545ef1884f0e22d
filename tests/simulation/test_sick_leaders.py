"""A leader that is alive but can't take snapshots doesn't block the cluster's snapshot sets."""

import asyncio
from collections.abc import Callable
from functools import partial

import pytest
from msgspec.structs import replace
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.cluster_snapshots import ClusterWithSnapshots
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.object_store import BucketFaults
from tests.simulation.harness.leadership.large_cluster import simulate

from perdure.core.errors import PerdureError
from perdure.node.snapshots.sets.cluster_barrier import SnapshotBarrier


class UnscheduledCluster(ClusterWithSnapshots):
    """A cluster with a reliable object store, in which only the test takes snapshots."""

    def on_opened(self, life: ClusterLife) -> None:
        _set_store_faults(life.host._snapshot_barrier, BucketFaults())


def _set_store_faults(barrier: SnapshotBarrier, faults: BucketFaults) -> None:
    barrier._writer.ports.repository._ports.store.faults = faults


def _lose_store(barrier: SnapshotBarrier) -> None:
    _set_store_faults(barrier, BucketFaults(lost_request=1.0))


def _lack_space(barrier: SnapshotBarrier) -> None:
    barrier._writer.ports = replace(barrier._writer.ports, free_bytes=lambda: 0)


def _respond_slowly(barrier: SnapshotBarrier, seconds: float = 5.5) -> None:
    async def delayed(step, *arguments):
        await asyncio.sleep(seconds)
        return await step(*arguments)

    barrier.step = partial(delayed, barrier.step)


def _keep_uploading(barrier: SnapshotBarrier) -> None:
    barrier._writer.is_busy = True


def _take_sets(afflict: Callable[[SnapshotBarrier], None]) -> list[tuple[bool, bool]]:
    """Returns, for each of four sets, whether the afflicted node led and whether the set failed."""
    outcomes = []

    async def main(loop: SimLoop) -> None:
        world = UnscheduledCluster(loop, 1, ("kill",))
        await world.start()
        controller, victim, _ = hosts = [life.host for life in world.lives()]
        await world.until(lambda: all(h.plane.leaderships.led() for h in hosts), "all nodes lead")
        afflict(victim._snapshot_barrier)
        coordinator = controller.snapshot_coordinator()
        for _ in range(4):
            await asyncio.sleep(3)
            is_leading = bool(victim.plane.leaderships.led())
            try:
                await coordinator.take(frozenset(), lambda freeze: freeze())
            except PerdureError:
                outcomes.append((is_leading, True))
            else:
                outcomes.append((is_leading, False))
        for life in world.lives():
            await life.machine.end("kill")

    run(1, main)
    return outcomes


@pytest.mark.slow
@pytest.mark.parametrize("afflict", [_lose_store, _lack_space, _respond_slowly])
def test_sick_leader_is_replaced_after_three_failed_sets(afflict) -> None:
    assert _take_sets(afflict) == [(True, True)] * 3 + [(False, False)]


@pytest.mark.slow
def test_leader_that_needs_the_longer_pause_is_not_replaced() -> None:
    assert _take_sets(partial(_respond_slowly, seconds=1.5)) == [(True, False)] * 4


def test_leader_with_a_long_upload_is_not_replaced() -> None:
    assert _take_sets(_keep_uploading) == [(True, True)] * 4


@pytest.mark.long
def test_thirty_nodes_tolerate_a_broken_link_and_a_sick_leader() -> None:
    outcome = simulate(nodes=30, partitions=60)
    assert outcome.report_age_ms_max < 1_500
    assert (outcome.false_alarms, outcome.needless_takeovers) == (0, 0)
    assert outcome.snapshot_s is not None
    assert outcome.failover_s < 5
