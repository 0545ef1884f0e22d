"""Runs the cluster controller against a view of the cluster that the test sets up."""

import msgspec

from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.controller import ControllerCore, Decision, View
from perdure.cluster.protocol.failure_detector import (
    AnnouncedState,
    FailureDetector,
    Gossip,
    HeartbeatCounter,
    ReplicaReport,
    Report,
    Role,
)
from perdure.cluster.protocol.log_types import NodeId, Writer
from perdure.cluster.protocol.membership import ClusterMeta, NodeMeta
from perdure.cluster.protocol.segment_chain import PartitionMeta, Replicas

ME = NodeId(1)


def writer(node: int) -> Writer:
    return Writer(NodeId(node), 1, 10 * node)


def node_ids(*nodes: int) -> tuple[NodeId, ...]:
    return tuple(NodeId(node) for node in nodes)


class ControllerHarness:
    """Node 1's view of a cluster with ``size`` nodes. ``lead`` sets the leader of a partition."""

    def __init__(self, size: int = 3, partitions: int = 0) -> None:
        self.now = 1_000_000
        ids = node_ids(*range(1, size + 1))
        self.nodes = {n: NodeMeta(f"n{n}", 1, 10 * n, f"{n:032x}") for n in ids}
        self.cluster = ClusterMeta(1, "c", "f", partitions, 2, 3)
        self.detector = FailureDetector(writer(1), ids)
        self.core = ControllerCore(ME)
        self.partitions: dict[int, PartitionMeta] = {
            p: segment_chain.empty() for p in range(partitions)
        }
        self.reports: dict[int, dict[int, ReplicaReport]] = {int(n): {} for n in ids}
        self.full_disks: set[int] = set()
        self.read_only: set[int] = set()
        self.apply_version = 1
        self.counts = dict.fromkeys(range(2, size + 1), 0)
        for node in self.counts:
            self.receive_gossip(node)

    def receive_gossip(self, node: int, intention: AnnouncedState = AnnouncedState.WELL) -> None:
        replicas = tuple(self.reports[node].values())
        report = Report(
            is_disk_unfit=node in self.full_disks,
            is_read_only=node in self.read_only,
            replicas=replicas,
            apply_version=self.apply_version,
        )
        if node == ME:
            self.detector.set_report(report)
            return
        self.counts[node] += 1
        beats = (
            HeartbeatCounter(writer(node), self.counts[node], intention),
            HeartbeatCounter(writer(1), 10**9, AnnouncedState.WELL),
        )
        self.detector.on_gossip(Gossip(beats, report))

    def place(self, partition: int, *replicas: int, following: tuple[int, ...] = ()) -> None:
        sets = Replicas(node_ids(*replicas), node_ids(*following) or None)
        self.partitions[partition] = msgspec.structs.replace(
            self.partitions.get(partition, segment_chain.empty()), replicas=sets
        )
        for node in replicas:
            self.set_report(node, ReplicaReport(partition, Role.FOLLOWER, 0, 100, 100))

    def set_report(self, node: int, report: ReplicaReport) -> None:
        self.reports[node][report.partition] = report
        self.receive_gossip(node)

    def lead(
        self, partition: int, node: int, nodeset: tuple[int, ...] = (1, 2, 3), applied: int = 100
    ) -> None:
        claimed = segment_chain.claim(self.partitions[partition], writer(node), "test")
        assert claimed.claim is not None
        members = tuple(self.nodes[n].member(n) for n in node_ids(*nodeset))
        meta = segment_chain.extend(claimed, claimed.claim, 0, members, self.cluster.replication)
        assert meta is not None
        self.partitions[partition] = meta
        self.set_report(node, ReplicaReport(partition, Role.LEADER, meta.epoch, applied, applied))

    def decide(self, after_ms: int = 0) -> list[Decision]:
        self.now += after_ms
        return self.core.decide(self.now, self.view())

    def view(self) -> View:
        return View(self.cluster, self.nodes, self.partitions, self.detector)

    def edit_node(self, node: int, **fields: object) -> None:
        self.nodes[NodeId(node)] = msgspec.structs.replace(self.nodes[NodeId(node)], **fields)
