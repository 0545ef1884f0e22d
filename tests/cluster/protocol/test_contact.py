"""When a node considers itself cut off from its cluster."""

import pytest

from perdure.cluster.protocol.contact import CUT_OFF_TICKS, Contact
from perdure.cluster.protocol.log_types import Member, Writer
from perdure.cluster.protocol.membership import MemberState, NodeMeta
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
