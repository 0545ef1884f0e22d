"""The zone quorum: decides when commits require two zones, and how to continue after losing one.

The functions take the cluster and node registers, and either return updated values or raise
``MembershipRefused``. The setting affects only new segments, because each segment retains the rule
that it was opened with.
"""

from collections.abc import Collection
from enum import StrEnum

import msgspec
from msgspec.structs import replace

from perdure.cluster.protocol.failure_detector import FailureDetector
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import (
    ZONE_QUORUM_FORMAT_VERSION,
    ClusterMeta,
    MemberState,
    NodeMeta,
    Nodes,
    Partitions,
    StorageState,
    WorkerState,
    ZoneQuorum,
    lose_storage,
)
from perdure.cluster.protocol.nodesets import (
    LogCandidate,
    NodesetRequest,
    Tolerance,
    choose_nodeset,
    log_candidates,
    rate,
)
from perdure.cluster.protocol.quorum_math import QuorumRule
from perdure.cluster.protocol.segment_chain import open_segment
from perdure.cluster.protocol.unsafe_close import is_permanently_lost
from perdure.core.errors import MembershipRefused


class ZoneQuorumState(StrEnum):
    """Whether records are committed in two zones, and if not, why."""

    ON = "on"
    DISABLED = "disabled"  # by an operator
    SINGLE_COPY = "single_copy"  # a replication of 1 is exempt
    SINGLE_ZONE = "single_zone"
    AWAITS_OPT_IN = "awaits_opt_in"  # the loss of one node would stop writes
    AWAITS_NODES = "awaits_nodes"  # it turns on when more nodes are up
    READY = "ready"  # the controller is about to turn it on


class Continuation(msgspec.Struct, frozen=True):
    """The register updates that let a cluster continue in a single zone.

    The caller must write the node registers in ``removed`` before it writes ``cluster``.
    """

    removed: dict[NodeId, NodeMeta]
    cluster: ClusterMeta


def zone_quorum_state(
    cluster: ClusterMeta, nodes: Nodes, detector: FailureDetector
) -> ZoneQuorumState:
    """Returns whether commits require two zones and, if not, why, as seen from this node."""
    if cluster.zone_quorum is ZoneQuorum.ON:
        return ZoneQuorumState.ON
    if cluster.zone_quorum is ZoneQuorum.OFF:
        return ZoneQuorumState.DISABLED
    if len(storing_zones(nodes)) < 2:
        return ZoneQuorumState.SINGLE_ZONE
    if cluster.replication == 1:
        return ZoneQuorumState.SINGLE_COPY
    members = (node for node, value in nodes.items() if not value.is_removed)
    have_all_started = all(map(detector.has_reported, members))
    if have_all_started and _survives_one_failure(cluster, _staying(nodes, detector.alive())):
        return ZoneQuorumState.READY
    if _survives_one_failure(cluster, _staying(nodes, nodes)):
        return ZoneQuorumState.AWAITS_NODES
    return ZoneQuorumState.AWAITS_OPT_IN


def storing_zones(nodes: Nodes) -> set[str]:
    """Returns the zones with a node that may store new segments and isn't being drained."""
    return {value.zone for value in nodes.values() if value.zone and _is_staying(value)}


def advance(cluster: ClusterMeta, nodes: Nodes, detector: FailureDetector) -> ClusterMeta | None:
    """Returns cluster settings with stronger replication, if the nodes can now support it.

    If the number of copies was lowered for lack of nodes, it is restored once enough nodes are
    running. Otherwise, the zone quorum is enabled once the cluster is ready for it. Returns None if
    no change is due.
    """
    if cluster.full_replication:
        running = sum(each.is_alive for each in _staying(nodes, detector.alive()))
        if running < cluster.full_replication:
            return None
        return replace(cluster, replication=cluster.full_replication, full_replication=0)
    if zone_quorum_state(cluster, nodes, detector) is ZoneQuorumState.READY:
        return _turn_on(cluster)
    return None


def enable(cluster: ClusterMeta, nodes: Nodes, detector: FailureDetector) -> ClusterMeta:
    """Turns the zone quorum on, even if a single node failure would then stop writes.

    Raises:
        MembershipRefused: The cluster would be unable to commit.
    """
    if cluster.zone_quorum is ZoneQuorum.ON:
        return cluster
    if cluster.replication == 1:
        raise MembershipRefused(
            "the cluster stores one copy of each record, so a record can't be in two zones"
        )
    if _choose(cluster, _staying(nodes, detector.alive())) is None:
        raise MembershipRefused(
            f"the zone quorum needs {cluster.replication} running nodes in at least two zones: "
            "start the nodes that are down, or set cluster.zone"
        )
    return _turn_on(cluster)


def disable(cluster: ClusterMeta) -> ClusterMeta:
    """Turns the zone quorum off, so that new segments can commit within a single zone.

    It stays off until an operator enables it again.
    """
    return replace(cluster, zone_quorum=ZoneQuorum.OFF, continued_in="")


def check_drain(cluster: ClusterMeta, nodes: Nodes, node: NodeId) -> None:
    """Checks that records could still be stored in two zones after draining ``node``.

    Raises:
        MembershipRefused: The zone quorum is on, and only one zone would be left.
    """
    others = {other: value for other, value in nodes.items() if other != node}
    is_needed = len(storing_zones(others)) < min(2, len(storing_zones(nodes)))
    if cluster.zone_quorum is ZoneQuorum.ON and is_needed:
        raise MembershipRefused(
            f"without node {nodes[node].name!r}, only one zone has writable storage, but each "
            "record must be stored in two zones: add a node in another zone first, or run `perdure "
            "cluster zone-quorum disable`"
        )


def continue_in_zone(
    cluster: ClusterMeta, nodes: Nodes, zone: str, now_ms: int = 0
) -> Continuation:
    """Returns the metadata updates that let ``zone`` continue alone after losing the other zone.

    All nodes outside the zone are removed rather than marked lost, so that the survivors reject
    their connections. The zone quorum is re-enabled automatically once a second zone has enough
    nodes. The operation is idempotent.

    Raises:
        MembershipRefused: The zone may lack acknowledged records.
    """
    members = {node: value for node, value in nodes.items() if not value.is_removed}
    outside = {node: value for node, value in members.items() if value.zone != zone}
    storing = sum(value.zone == zone and value.may_store for value in members.values())
    if not storing:
        zones = ", ".join(sorted(storing_zones(nodes))) or "none"
        raise MembershipRefused(f"no node in zone {zone!r} stores the log. The zones are: {zones}")
    if cluster.continued_in == zone and not outside:
        return Continuation({}, cluster)
    if cluster.zone_quorum is not ZoneQuorum.ON:
        raise MembershipRefused(
            f"the zone quorum is not enabled, so zone {zone!r} may lack acknowledged records: "
            "mark lost disks with `perdure nodes mark-lost`, then follow `perdure cluster status`"
        )
    others = {value.zone for value in outside.values() if value.zone and not value.is_disk_lost}
    # Two other zones could have formed a write quorum without this one.
    if len(others) > 1:
        raise MembershipRefused(
            f"acknowledged records may exist only in zones {', '.join(sorted(others))}: start the "
            "nodes of one of them. If they are all lost, run `perdure cluster zone-quorum disable` "
            "and `perdure nodes mark-lost`, then follow `perdure cluster status`"
        )
    removed = {node: give_up(value, now_ms) for node, value in outside.items()}
    return Continuation(removed, shrink_to(cluster, {**nodes, **removed}))


def shrink_to(cluster: ClusterMeta, nodes: Nodes) -> ClusterMeta:
    """Relaxes the zone quorum and replication as needed for the remaining nodes to commit.

    ``advance`` restores both settings once there are enough nodes again.
    """
    storing = [value for value in nodes.values() if value.may_store]
    zones = {value.zone for value in storing} - {""}
    if cluster.zone_quorum is ZoneQuorum.ON and len(zones) < 2:
        cluster = replace(cluster, zone_quorum=ZoneQuorum.AUTO, continued_in="".join(zones))
    if 0 < len(storing) < cluster.replication:
        full = cluster.full_replication or cluster.replication
        cluster = replace(cluster, replication=len(storing), full_replication=full)
    return cluster


def check_zone_has_log(nodes: Nodes, partitions: Partitions, zone: str) -> None:
    """Checks that the zone's disks hold every record committed to the open segments.

    Raises:
        MembershipRefused: A segment was opened without the zone quorum, or with other zones.
    """
    for partition, meta in sorted(partitions.items()):
        if (opened := open_segment(meta)) is None:
            continue
        disks = [member for member in opened.nodeset if not is_permanently_lost(nodes, member)]
        if not opened.rule.is_seal_quorum([m.node for m in disks if nodes[m.node].zone == zone]):
            raise MembershipRefused(
                f"partition {partition} may have acknowledged records that zone {zone!r} lacks: "
                "start a node in another zone. If they are all lost, run `perdure cluster "
                "zone-quorum disable` and `perdure nodes mark-lost`, then follow `perdure cluster "
                "status`"
            )


def give_up(value: NodeMeta, now_ms: int = 0) -> NodeMeta:
    """Returns a node's metadata after a forced removal, which skips the drain.

    The node's disk is marked as lost.
    """
    return replace(
        lose_storage(value, value.storage_uuid),
        storage=StorageState.DISABLED,
        worker=WorkerState.DISABLED,
        metadata=MemberState.STANDBY,
        is_removed=True,
        removed_at_ms=value.removed_at_ms or now_ms,
    )


def _turn_on(cluster: ClusterMeta) -> ClusterMeta:
    version = max(cluster.format, ZONE_QUORUM_FORMAT_VERSION)
    return replace(cluster, format=version, zone_quorum=ZoneQuorum.ON, continued_in="")


def _is_staying(value: NodeMeta) -> bool:
    return value.may_store and value.worker is WorkerState.ACTIVE


def _staying(nodes: Nodes, alive: Collection[NodeId]) -> list[LogCandidate]:
    staying = {node: value for node, value in nodes.items() if _is_staying(value)}
    return log_candidates(staying, alive.__contains__)


def _choose(cluster: ClusterMeta, candidates: list[LogCandidate]) -> QuorumRule | None:
    request = NodesetRequest(
        partition=0, leader=NodeId(0), replication=cluster.replication, spans_zones=True
    )
    return choose_nodeset(request, candidates)


def _survives_one_failure(cluster: ClusterMeta, candidates: list[LogCandidate]) -> bool:
    """Returns whether the zone quorum would tolerate the loss of any one node.

    If the cluster has a spare host, it must tolerate the loss of any one host as well.
    """
    rule = _choose(cluster, candidates)
    has_spare_host = len({each.host_key for each in candidates}) > cluster.replication
    required = Tolerance.HOST if has_spare_host else Tolerance.NODE
    return rule is not None and rate(rule, candidates, ()).tolerance_now >= required
