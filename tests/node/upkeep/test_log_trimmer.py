"""Tests when and how far a leader trims its replica's log and the partition's chain."""

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.environment.ports import SimClock

from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.failure_detector import NodeState, ReplicaReport, Role
from perdure.cluster.protocol.log_types import Writer
from perdure.cluster.protocol.membership import ClusterMeta, NodeMeta
from perdure.cluster.protocol.segment_chain import PartitionMeta, Replicas
from perdure.cluster.protocol.trim_policy import DEAD_REPLICA_LAG_MS_MAX, DurabilityMode, TrimPolicy
from perdure.core.errors import MetadataUnavailable
from perdure.core.limits import DEAD_REPLICA_LAG_BYTES_MAX, TRIM_NEW_REPLICA_MS
from perdure.node.upkeep.log_trimmer import (
    TRIM_CHECK_MS,
    WITHOUT_SNAPSHOTS,
    LogTrimmer,
    TrimmerPorts,
)

P = 4
IMMEDIATELY = replace(WITHOUT_SNAPSHOTS, delay_ms=0)
DELAY_ROUNDS = TRIM_NEW_REPLICA_MS // TRIM_CHECK_MS


def _register(**changes) -> PartitionMeta:
    """Returns a register whose closed segment holds records 1 to 50."""
    meta = replace(segment_chain.empty(), replicas=Replicas((1, 2, 3)))
    for tail_offset in (0, 50):
        meta = segment_chain.claim(meta, Writer(1, 1, 1), "test")
        meta = segment_chain.extend(meta, meta.claim, tail_offset, (), 2)
    return replace(meta, **changes)


class Node:
    """Stands in for the control plane and the replica of a partition's leader.

    All three replicas have applied 100 records, but flushed fewer.
    """

    def __init__(self, loop: SimLoop) -> None:
        self.loop, self.clock = loop, SimClock(loop)
        self.policy = IMMEDIATELY
        self.cluster = ClusterMeta(1, "test", "00", 8, replication=2, partition_replicas=3)
        self.nodes = {n: NodeMeta(f"n{n}", 1, 1, f"0{n}") for n in (1, 2, 3, 4)}
        self.partitions = {P: _register()}  # cached, unlike ``stored``
        self.stored = _register()
        self.terms = [(P, 2)]
        self.flushed = {1: 90, 2: 70, 3: 20}
        self.dead = set()
        self.committed_lsn, self.archived_lsn, self.log_bytes = 100, None, 0
        self.is_disk_full = self.is_urgent = self.is_metadata_down = False
        self.trimmed_below, self.edits = [], []
        self.trimmer = None
        self._recycled = asyncio.Queue()

    def run_rounds(self, count: int = 1) -> list[int]:
        """Runs the trimmer, and returns the first retained LSN of each trim so far."""
        if self.trimmer is None:
            self.trimmer = LogTrimmer(self._ports())
            self._task = self.loop.create_task(
                self.trimmer.run(lambda: self._recycled.put_nowait(None))
            )
        for _ in range(count):
            self.loop.run_until_complete(asyncio.wait_for(self._recycled.get(), 60))
        return self.trimmed_below

    def _ports(self) -> TrimmerPorts:
        return TrimmerPorts(
            plane=SimpleNamespace(membership=self, detector=self, leaderships=self),
            replicas={P: self},
            clock=self.clock,
            policy=self.policy,
            archived_lsn=lambda _: self.archived_lsn,
            log_bytes=lambda: self.log_bytes,
            is_disk_full=lambda: self.is_disk_full,
            is_urgent=lambda _: self.is_urgent,
        )

    def led(self):
        return self.terms

    def state(self, node):
        return NodeState.DEAD if node in self.dead else NodeState.ALIVE

    def writer(self, node):
        return Writer(node, 1, 1) if node in self.flushed else None

    def replica_report(self, writer, partition):
        return ReplicaReport(partition, Role.FOLLOWER, 2, 100, self.flushed[writer.node])

    def trim(self, below_lsn) -> None:
        self.trimmed_below.append(below_lsn)

    async def edit_partition(self, partition, change) -> None:
        if self.is_metadata_down:
            raise MetadataUnavailable("no quorum")
        self.edits.append(change(self.stored))


@pytest.fixture
def node() -> Iterator[Node]:
    node = Node(SimLoop(0))
    yield node
    node.loop.discard()


JOINING = {"partitions": {P: _register(replicas=Replicas((1, 2, 3), (1, 2, 4)))}}
SNAPSHOTS = {"policy": replace(IMMEDIATELY, mode=DurabilityMode.BALANCED)}
TRIMS = {
    "only flushed records": ({}, [21]),
    "only committed records": ({"committed_lsn": 15}, [16]),
    "only archived records": ({**SNAPSHOTS, "archived_lsn": 10}, [11]),
    "no snapshot yet": (SNAPSHOTS, []),
    "not the leader": ({"terms": []}, []),
    "under-replicated": ({"partitions": {P: _register(replicas=Replicas((1, 2)))}}, []),
    "joining replica without a report": (JOINING, []),
    "joining replica": ({**JOINING, "flushed": {1: 90, 2: 70, 3: 20, 4: 5}}, [6]),
    "one record left to trim": ({"partitions": {P: _register(trim_lsn=20)}}, [21]),
    "already trimmed": ({"partitions": {P: _register(trim_lsn=21)}}, []),
    "dead replica": ({"dead": {3}}, [21]),
    "dead replica, long log": ({"dead": {3}, "log_bytes": DEAD_REPLICA_LAG_BYTES_MAX + 1}, [71]),
    "dead replica, full disk": ({"dead": {3}, "is_disk_full": True}, [71]),
    "two dead replicas, full disk": ({"dead": {2, 3}, "is_disk_full": True}, [71]),
    "slow replica, full disk": ({"is_disk_full": True}, [21]),
}


@pytest.mark.parametrize(("changes", "trimmed_below"), TRIMS.values(), ids=TRIMS)
def test_log_retains_every_record_that_is_still_needed(node, changes, trimmed_below) -> None:
    vars(node).update(changes)
    assert node.run_rounds(2) == trimmed_below


def test_log_waits_for_a_replica_in_a_second_zone(node) -> None:
    node.nodes = {n: replace(value, zone="b" if n == 4 else "a") for n, value in node.nodes.items()}
    assert node.run_rounds() == []


@pytest.mark.parametrize(("flushed", "first_lsns"), [(49, []), (50, [51]), (59, [51]), (60, [61])])
def test_segment_leaves_the_chain_only_with_its_last_record(node, flushed, first_lsns) -> None:
    meta = segment_chain.claim(node.stored, Writer(1, 1, 1), "test")
    node.stored = node.partitions[P] = segment_chain.extend(meta, meta.claim, 10, (), 2)
    node.flushed[3] = flushed
    node.run_rounds()
    assert [each.chain[0].base_lsn for each in node.edits] == first_lsns


def test_trim_preserves_a_concurrent_claim(node) -> None:
    node.flushed[3], node.stored = 50, segment_chain.claim(node.stored, Writer(2, 1, 1), "test")
    node.run_rounds()
    assert node.edits == [replace(node.stored, trim_lsn=51, chain=node.stored.chain[1:])]


@pytest.mark.parametrize("stored", [None, segment_chain.trim_prefix(_register(), 51)])
def test_register_is_not_written_if_it_has_nothing_to_trim(node, stored) -> None:
    node.flushed[3], node.stored = 50, stored
    node.run_rounds()
    assert node.edits == [None]


def test_trimming_survives_a_metadata_outage(node) -> None:
    node.flushed[3], node.is_metadata_down = 50, True
    node.run_rounds()
    node.flushed[3], node.is_metadata_down = 60, False
    assert node.run_rounds() == [51, 61]
    assert [each.trim_lsn for each in node.edits] == [51]


def test_delay_restarts_with_each_epoch(node) -> None:
    node.policy = WITHOUT_SNAPSHOTS
    assert node.run_rounds(DELAY_ROUNDS) == []
    node.terms = [(P, 3)]
    assert node.run_rounds(DELAY_ROUNDS) == []
    assert node.run_rounds() == [21]
    assert [(each.partition, each.held_records) for each in node.trimmer.statistics()] == [(P, 80)]


def test_erasure_shortens_a_delay_that_has_already_started(node) -> None:
    node.policy = TrimPolicy(mode=DurabilityMode.REPLICAS)
    assert node.run_rounds(2 * DELAY_ROUNDS) == []
    node.is_urgent = True
    assert node.run_rounds() == [21]


@pytest.mark.parametrize(("dead_in_between", "trimmed_below"), [({3}, [21, 71]), (set(), [21])])
def test_only_an_uninterrupted_outage_ends_the_wait_for_a_replica(
    node, dead_in_between, trimmed_below
) -> None:
    for dead in ({3}, dead_in_between, {3}):
        node.dead = dead
        node.run_rounds()
        node.clock.spent += DEAD_REPLICA_LAG_MS_MAX / 1000 / 2
    assert node.trimmed_below == trimmed_below
