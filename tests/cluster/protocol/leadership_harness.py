"""Drives the leadership of one partition on one of three nodes."""

import msgspec

from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.failure_detector import (
    AnnouncedState,
    FailureDetector,
    Gossip,
    HeartbeatCounter,
    ReplicaReport,
    Report,
)
from perdure.cluster.protocol.leadership import (
    Announce,
    Bootstrap,
    Effect,
    Follow,
    Lead,
    LeadershipCore,
    TakeOver,
)
from perdure.cluster.protocol.log_types import Member, NodeId, Writer
from perdure.cluster.protocol.membership import NodeMeta
from perdure.cluster.protocol.segment_chain import PartitionMeta, Replicas

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
P = 4


def make_writer(node: int, generation: int = 1) -> Writer:
    return Writer(NodeId(node), generation, 10 * node + generation)


class LeadershipHarness:
    """Node 1's view of partition 4, which has replicas on nodes 1, 2 and 3."""

    def __init__(self, replicas: tuple[int, ...] = (1, 2, 3)) -> None:
        self.now = 1_000
        self.counts = {2: 0, 3: 0}
        self.detector = FailureDetector(make_writer(1), [ONE, TWO, THREE])
        self.nodes: dict[NodeId, NodeMeta] = {}
        self.core = LeadershipCore(P, make_writer(1), self.detector, self.nodes)
        nodes = tuple(NodeId(node) for node in replicas)
        self.meta = msgspec.structs.replace(segment_chain.empty(), replicas=Replicas(nodes))
        for node in (2, 3):
            self.receive_gossip(node)

    def receive_gossip(
        self,
        node: int,
        report: ReplicaReport | None = None,
        intention: AnnouncedState = AnnouncedState.WELL,
    ) -> None:
        self.counts[node] += 1
        is_first = self.counts[node] == 1  # the first message has a report, as in FailureDetector
        node_report = None
        if report is not None or is_first:
            node_report = Report(replicas=(report,) if report is not None else ())
        beats = (
            HeartbeatCounter(make_writer(node), self.counts[node], intention),
            HeartbeatCounter(make_writer(1), 10**9, AnnouncedState.WELL),
        )
        self.detector.on_gossip(Gossip(beats, node_report))

    def end_node(self, node: int) -> None:
        self.receive_gossip(node, intention=AnnouncedState.GONE)

    def claim_for(self, writer: Writer) -> PartitionMeta:
        self.meta = segment_chain.claim(self.meta, writer, "test")
        return self.meta

    def open_segment_for(self, writer: Writer) -> PartitionMeta:
        self.claim_for(writer)
        return self.extend()

    def extend(self) -> PartitionMeta:
        assert self.meta.claim is not None
        extended = segment_chain.extend(self.meta, self.meta.claim, 0, (Member(TWO, b"S"),), 1)
        assert extended is not None
        self.meta = extended
        return extended

    def read_register(self, meta: PartitionMeta) -> list[Effect]:
        return self.core.on_register(self.now, meta)

    def wait(self, ms: int, draw: float = 0.0) -> list[Effect]:
        self.now += ms
        return self.core.tick(self.now, draw)

    def start_following(self) -> "LeadershipHarness":
        assert self.read_register(self.meta) == [Bootstrap()]
        assert self.core.on_bootstrapped() == [Follow()]
        return self

    def start_leading(self) -> "LeadershipHarness":
        self.start_following()
        assert self.core.on_nominated(self.now, self.meta.epoch) == [
            TakeOver(self.meta.epoch, "never led")
        ]
        epoch = self.take_over()
        assert self.core.on_announced(epoch) == [Lead(epoch)]
        return self

    def take_over(self) -> int:
        self.read_register(self.claim_for(make_writer(1)))
        epoch = self.meta.epoch
        assert self.core.on_claimed(epoch) == []
        self.read_register(self.extend())
        assert self.core.on_opened(epoch) == [Announce(epoch)]
        return epoch
