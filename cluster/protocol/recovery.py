"""Disaster recovery: decides which nodes to abandon, and which partitions may lose records."""

from collections.abc import Collection, Iterable

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import (
    ClusterMeta,
    Nodes,
    Partitions,
    StorageState,
    ZoneQuorum,
)
from perdure.cluster.protocol.segment_chain import PartitionMeta, open_segment
from perdure.cluster.protocol.unsafe_close import is_permanently_lost
from perdure.core.errors import MembershipRefused


def find_lost(nodes: Nodes, names: Iterable[str], present: Collection[NodeId] = ()) -> Nodes:
    """Returns the nodes to abandon, given the node or host names that an operator declared lost.

    To make recovery repeatable, this skips nodes that have already been abandoned. It also skips
    their replacements, which join under the same name as soon as the metadata is available again.
    ``present`` lists the nodes that are known to be running.

    Raises:
        MembershipRefused: A name is unknown.
    """
    lost: set[NodeId] = set()
    for name in names:
        named = {node: each for node, each in nodes.items() if name in (each.name, each.host_name)}
        members = {node: each for node, each in named.items() if not each.is_removed}
        was_given_up = any(each.is_removed and each.is_disk_lost for each in named.values())
        if not members and not was_given_up:
            known = ", ".join(sorted(each.name for each in nodes.values() if not each.is_removed))
            raise MembershipRefused(f"there is no node {name!r}. The nodes are: {known}")
        for node, value in members.items():
            is_running = node in present or value.storage is StorageState.PROVISIONING
            if not (was_given_up and is_running):
                lost.add(node)
    return {node: nodes[node] for node in sorted(lost)}


def could_commit_alone(cluster: ClusterMeta, lost: Nodes) -> bool:
    """Returns whether the ``lost`` nodes could have committed records that no survivor has."""
    storing = [each for each in lost.values() if each.storage is not StorageState.DISABLED]
    zones = {each.zone for each in storing} - {""}
    has_zones = cluster.zone_quorum is not ZoneQuorum.ON or len(zones) > 1
    return has_zones and len(storing) >= cluster.replication


def may_lose_records(nodes: Nodes, meta: PartitionMeta) -> bool:
    """Returns whether a partition's log must be closed unsafely, which may lose records.

    That is the case if the surviving disks can't prove where the log ends.
    """
    if any(is_permanently_lost(nodes, witness) for witness in meta.witnesses):
        return True
    if (opened := open_segment(meta)) is None:
        return False
    left = [each.node for each in opened.nodeset if not is_permanently_lost(nodes, each)]
    return not opened.rule.is_seal_quorum(left)


def partitions_at_risk(nodes: Nodes, partitions: Partitions) -> list[int]:
    """Returns the partitions that may lose records.

    The lost nodes must already be marked as removed in ``nodes``.

    Raises:
        MembershipRefused: All of a partition's tables were on removed nodes.
    """
    gone = {node for node, value in nodes.items() if value.is_removed}
    without_tables = [
        str(partition)
        for partition, meta in sorted(partitions.items())
        if meta.replicas.current and gone.issuperset(meta.replicas.current)
    ]
    if without_tables:
        raise MembershipRefused(
            f"no survivor has the tables of these partitions: {', '.join(without_tables)}. Recover "
            "one of the lost disks, or restore the cluster from its snapshots"
        )
    return [number for number, meta in sorted(partitions.items()) if may_lose_records(nodes, meta)]


def describe_loss(partitions: Collection[int]) -> str:
    """Returns an operator-facing warning about the data that these partitions may lose."""
    numbers = f"partition{'s' * (len(partitions) > 1)} {', '.join(map(str, partitions))}"
    return (
        "the lost nodes may have had the only copies of the latest acknowledged records of "
        f"{numbers}. These usually cover the last few milliseconds, or the whole time for which "
        "the survivors were down or cut off. Calls from that time may be lost, and their steps may "
        "run again"
    )
