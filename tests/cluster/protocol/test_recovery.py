"""Which nodes a recovery gives up, and what it may lose."""

import pytest
from msgspec.structs import replace

from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.log_types import NodeId, Writer
from perdure.cluster.protocol.membership import ClusterMeta, NodeMeta, StorageState, ZoneQuorum
from perdure.cluster.protocol.recovery import could_commit_alone, find_lost, partitions_at_risk
from perdure.cluster.protocol.segment_chain import Replicas, SegmentMeta, UnsafeClose
from perdure.cluster.protocol.zone_quorum import give_up, shrink_to
from perdure.core.errors import MembershipRefused

CLUSTER = ClusterMeta(1, "c", "00" * 16, 1, replication=2, partition_replicas=3)
NODES = {
    NodeId(n): NodeMeta(f"n{n}", 1, 1, f"{n:032x}", zone=zone) for n, zone in enumerate("aabb", 1)
}


def _without(*lost: int) -> dict[NodeId, NodeMeta]:
    return {node: give_up(each) if node in lost else each for node, each in NODES.items()}


def test_a_host_stands_for_its_nodes_and_unknown_names_are_refused() -> None:
    nodes = {**NODES, NodeId(5): NodeMeta("n1-p2", 1, 1, "ff" * 16, host="n1")}
    assert list(find_lost(nodes, ["n1"])) == [1, 5]
    with pytest.raises(MembershipRefused, match="there is no node 'n9'"):
        find_lost(nodes, ["n9"])


def test_repeated_recovery_spares_the_successor_of_a_lost_node() -> None:
    nodes = {**_without(1), NodeId(5): NodeMeta("n1", 1, 1, "ff" * 16)}
    assert not find_lost(nodes, ["n1"], present=[NodeId(5)])
    assert list(find_lost(nodes, ["n1"])) == [5]
    nodes[NodeId(5)] = replace(nodes[NodeId(5)], storage=StorageState.PROVISIONING)
    assert not find_lost(nodes, ["n1"])


@pytest.mark.parametrize(
    ("lost", "quorum", "expected"),
    [
        ("n1", ZoneQuorum.OFF, False),
        ("n1 n2", ZoneQuorum.OFF, True),
        ("n1 n2", ZoneQuorum.ON, False),
        ("n1 n3", ZoneQuorum.ON, True),
    ],
)
def test_lost_write_quorum(lost: str, quorum: ZoneQuorum, expected: bool) -> None:
    cluster = replace(CLUSTER, zone_quorum=quorum)
    assert could_commit_alone(cluster, find_lost(NODES, lost.split())) is expected


def test_partition_is_at_risk_without_a_seal_quorum_and_lost_without_tables() -> None:
    holders = tuple(NODES)[:3]
    nodeset = tuple(NODES[node].member(node) for node in holders)
    opened = SegmentMeta(0, 1, None, 1, Writer(NodeId(1), 1, 1), nodeset, 2)
    partitions = {7: replace(segment_chain.empty(), chain=(opened,), replicas=Replicas(holders))}
    assert partitions_at_risk(_without(1, 4), partitions) == []
    assert partitions_at_risk(_without(1, 2), partitions) == [7]
    with pytest.raises(MembershipRefused, match="no survivor has the tables"):
        partitions_at_risk(_without(1, 2, 3), partitions)


def test_second_loss_remembers_the_original_replication() -> None:
    cluster = shrink_to(replace(CLUSTER, replication=3), _without(1, 2))
    cluster = shrink_to(cluster, _without(1, 2, 3))
    assert (cluster.replication, cluster.full_replication) == (1, 3)


def test_tables_from_a_lost_later_segment_count_only_where_the_log_begins() -> None:
    close = UnsafeClose(3, 50_000, 20, 0, (), "root", 0, kept_epoch=4)
    meta = replace(segment_chain.empty(), unsafe=(close,))
    assert segment_chain.close_that_cut_off(meta, 15, 4) is None
    assert segment_chain.close_that_cut_off(meta, 15, 5) == close
    assert segment_chain.close_that_cut_off(meta, 19, 5) == close
    meta = replace(meta, unsafe=(replace(close, begins_lsn=20),))
    assert segment_chain.close_that_cut_off(meta, 19, 5) is None
