"""When a node considers itself cut off from its cluster."""

import pytest
from msgspec.structs import replace

from perdure.cluster.protocol.contact import CUT_OFF_TICKS, Contact, is_flapping
from perdure.cluster.protocol.failure_detector import FailureDetector, NodeState, SendGossip
from perdure.cluster.protocol.log_types import Member, Writer
from perdure.cluster.protocol.membership import MemberState, NodeMeta
from perdure.cluster.protocol.route_stability import ROUTE_MEMORY_TICKS
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta


def _cluster(hosts: str, voters: str, nodesets: str):
    """Builds registers from a letter for each node's host, and digits for node ids."""
    nodes = {}
    for node, host in enumerate(hosts, 1):
        state = MemberState.VOTER if str(node) in voters else MemberState.STANDBY
        nodes[node] = NodeMeta(f"n{node}", 1, 1, "", host=host, metadata=state)
    partitions = {}
    for partition, nodeset in enumerate(nodesets.split()):
        members = tuple(Member(int(node), b"") for node in nodeset)
        segment = SegmentMeta(0, 1, None, 1, Writer(1, 1, 1), members, 2)
        partitions[partition] = PartitionMeta(1, None, 1, (segment,))
    return nodes, partitions


@pytest.mark.parametrize(
    ("hosts", "voters", "nodesets", "reachable", "is_cut_off"),
    [
        pytest.param("abc", "123", "123", {3}, True, id="alone"),
        pytest.param("abc", "", "123", {3}, True, id="alone with etcd"),
        pytest.param("abc", "1", "123", {1}, True, id="only voter alone"),
        pytest.param("aaabc", "", "145 245", {1, 2, 3}, True, id="large machine alone"),
        pytest.param("abcde", "123", "123 234 345", {4, 5}, True, id="smaller side"),
        pytest.param("abcde", "123", "123", {3, 4, 5}, True, id="spare nodes"),
        pytest.param("abc", "123", "123", {1, 2}, False, id="one node down"),
        pytest.param("abcde", "123", "123 234 345", {3, 4, 5}, False, id="voters down"),
        pytest.param("abcde", "123", "345", {1, 2, 3}, False, id="only partition down"),
        pytest.param("abcde", "123", "123", {1, 2}, False, id="minority that serves"),
    ],
)
def test_only_a_minority_that_cannot_serve_is_cut_off(
    hosts, voters, nodesets, reachable, is_cut_off
) -> None:
    contact = Contact()
    for _ in range(CUT_OFF_TICKS):
        assert not contact.is_cut_off
        contact.tick(*_cluster(hosts, voters, nodesets), reachable)
    assert contact.is_cut_off is is_cut_off


def test_brief_contact_neither_hides_nor_ends_an_outage() -> None:
    contact, cluster = Contact(), _cluster("abc", "123", "123")
    for reachable in [{1}, {1}, {1, 2}] * 100:
        contact.tick(*cluster, reachable)
    assert contact.is_cut_off
    for _ in range(CUT_OFF_TICKS):
        contact.tick(*cluster, {1, 2})
    assert not contact.is_cut_off


class _Gossipers:
    """Three failure detectors that exchange gossip. The ``old`` ones gossip like release 0.7.0."""

    def __init__(self, nodesets: str = "123", old=()) -> None:
        self.detectors = {}
        self._cluster = _cluster("abc", "123", nodesets)
        self._old = old
        self._in_transit = []
        for node in (1, 2, 3):
            self.start(node, generation=1)
        self.run(4)

    def start(self, node: int, generation: int) -> None:
        self.detectors[node] = FailureDetector(Writer(node, generation, 1), (1, 2, 3))
        self._in_transit = [(by, sent) for by, sent in self._in_transit if sent.to != node]

    def run(self, ticks: int, flapping: str = "", frozen=()) -> set[int]:
        """Returns the nodes that gave up. The ``flapping`` links deliver on every sixth tick."""
        gave_up = set()
        for tick in range(1, ticks + 1):
            for node, detector in self.detectors.items():
                if node in frozen:
                    continue
                detector.is_flapping = is_flapping(*self._cluster, detector)
                if detector.is_flapping:
                    gave_up.add(node)
                effects = detector.tick(tick)
                self._in_transit += [(node, e) for e in effects if isinstance(e, SendGossip)]
            self._deliver(flapping.split() if tick % 6 else (), frozen)
        return gave_up

    def _deliver(self, broken, frozen) -> None:
        messages, self._in_transit = self._in_transit, []
        for sender, sent in messages:
            if f"{sender}>{sent.to}" in broken or sent.to in frozen:
                self._in_transit.append((sender, sent))
            elif sender in self._old:
                self.detectors[sent.to].on_gossip(replace(sent.gossip, echo=0, unstable=()))
            else:
                self.detectors[sent.to].on_gossip(sent.gossip)


@pytest.mark.parametrize("links", ["1>2 1>3", "2>1 3>1", "1>2 3>1"])
def test_node_fails_over_until_its_routes_are_stable(links: str) -> None:
    cluster = _Gossipers()
    assert cluster.run(30, links) == {1}
    cluster.run(ROUTE_MEMORY_TICKS // 2)
    assert cluster.detectors[2].state(1) is NodeState.FAILING_OVER
    cluster.run(2 * ROUTE_MEMORY_TICKS)
    assert cluster.detectors[2].state(1) is NodeState.ALIVE


def test_one_stable_route_to_the_majority_is_enough() -> None:
    assert not _Gossipers().run(60, "1>2 2>1")


def test_node_keeps_serving_if_the_others_cannot_replace_it() -> None:
    assert not _Gossipers().run(60, "1>2 2>1 1>3 3>1 2>3 3>2")
    assert not _Gossipers().run(60, "1>2", frozen={3})
    assert not _Gossipers(nodesets="123 12").run(60, "1>2 1>3")


@pytest.mark.parametrize("frozen", [{1}, {2, 3}])
def test_stalled_processes_are_not_mistaken_for_flapping_routes(frozen) -> None:
    cluster = _Gossipers()
    for _ in range(5):
        assert not cluster.run(10, frozen=frozen)
        assert not cluster.run(3)


def test_rolling_restart_leaves_no_route_unstable() -> None:
    cluster = _Gossipers()
    for node in (1, 2, 3):
        assert not cluster.run(20, frozen={node})
        cluster.start(node, generation=2)
        assert not cluster.run(3)
        assert not any(detector.unstable() for detector in cluster.detectors.values())


def test_peers_that_send_no_echoes_have_stable_routes() -> None:
    cluster = _Gossipers(old={2, 3})
    assert not cluster.run(60)
    assert not cluster.detectors[1].unstable()
