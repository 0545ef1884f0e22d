"""Tests how a node reacts when its takeover of a partition fails."""

import asyncio
import random
from unittest.mock import Mock

import pytest
from tests.cluster.protocol.leadership_harness import LeadershipHarness, P
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimClock, SimEntropy

from perdure.cluster.control.partition_leadership import (
    PartitionLeaderships,
    Replica,
    ReplicaPositions,
)
from perdure.cluster.protocol.failure_detector import Report
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.core.errors import (
    HistoryForsaken,
    MetadataConflict,
    MetadataRegressed,
    StoreAheadOfLog,
)
from perdure.core.limits import NOMINATION_GRACE_MS
from perdure.core.task_supervisor import Supervisor


@pytest.mark.parametrize(
    ("error", "state", "stops_node"),
    [
        (MetadataConflict("another node won"), ReplicaState.FOLLOWING, False),
        (StoreAheadOfLog("the log is too short"), ReplicaState.BROKEN, False),
        (HistoryForsaken("records were discarded"), ReplicaState.BROKEN, False),
        (MetadataRegressed("rolled back"), ReplicaState.CLAIMING, True),
    ],
)
def test_failed_takeover_stops_the_node_only_after_a_metadata_rollback(
    error, state, stops_node
) -> None:
    async def work(loop: SimLoop) -> None:
        harness, supervisor, replica = LeadershipHarness(), Supervisor(), Mock(Replica)
        replica.positions.return_value = ReplicaPositions(0, 0)
        replica.take_over.side_effect = error
        clock, entropy, transport = SimClock(loop), SimEntropy(random.Random(0)), Mock()
        leaderships = PartitionLeaderships(
            harness.detector, {}, transport, clock, entropy, supervisor, lambda _: replica
        )
        leaderships.on_partition(P, harness.meta)
        leaderships.on_bootstrapped(P)
        for _ in range(2):
            leaderships.tick(Report())
            await asyncio.sleep(2 * NOMINATION_GRACE_MS / 1000)
        replica.take_over.assert_awaited_once()
        assert leaderships.state(P) is state
        assert supervisor.failure is (error if stops_node else None)

    run(0, work)
