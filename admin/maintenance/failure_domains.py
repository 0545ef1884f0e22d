"""The zones and hosts of a cluster: which are down, and what the loss of each would cause. Pure."""

from collections.abc import Iterator
from enum import Enum
from typing import Literal

import msgspec

from perdure.admin.maintenance.cluster_status import ClusterStatus, NodeStatus, PartitionStatus
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import MemberState, StorageState, ZoneQuorum


class Domain(msgspec.Struct, frozen=True):
    """A zone, or a host with several nodes."""

    level: Literal["zone", "host"]
    name: str
    nodes: frozenset[NodeId]

    def __str__(self) -> str:
        return f"{self.level} {self.name}"


class Impact(Enum):
    """A consequence of losing a domain."""

    RECORDS_LOST = "records_lost"
    TABLES_LOST = "tables_lost"
    PARTITIONS_STOP = "partitions_stop"
    METADATA_STOPS = "metadata_stops"

    @property
    def is_data_loss(self) -> bool:
        return self in (Impact.RECORDS_LOST, Impact.TABLES_LOST)


Risks = dict[Impact, list[int]]
"""The consequences of losing one domain, each with the affected partitions."""


def nodes_in_use(status: ClusterStatus) -> list[NodeStatus]:
    """Returns the nodes that the cluster still relies on, including those that are down."""
    return [
        node
        for node in status.nodes
        if not node.value.is_disk_lost
        and (node.value.storage is not StorageState.DISABLED or _is_voter(node))
    ]


def find_zones(status: ClusterStatus) -> list[Domain]:
    """Returns the zones, or nothing if there is only one."""
    zones = _group("zone", {node.node: node.value.zone for node in nodes_in_use(status)})
    return zones if len(zones) > 1 else []


def find_domains(status: ClusterStatus) -> list[Domain]:
    """Returns the zones, then the hosts with several nodes. A host that is a zone is left out."""
    zones = find_zones(status)
    hosts = _group("host", {node.node: node.value.host_name for node in nodes_in_use(status)})
    known = {zone.nodes for zone in zones}
    shared = [host for host in hosts if len(host.nodes) > 1 and host.nodes not in known]
    return zones + shared if len(hosts) > 1 else zones


def up_nodes(status: ClusterStatus) -> frozenset[NodeId]:
    """Returns the nodes in use that this node can reach."""
    return frozenset(node.node for node in nodes_in_use(status) if status.is_up(node))


def cut_off_domain(status: ClusterStatus) -> Domain | None:
    """Returns this node's zone or host if it reaches nothing beyond that, and is in a minority.

    The node can't tell then whether the other nodes are down or have continued without it.
    """
    up = up_nodes(status)
    if 2 * len(up) >= len(nodes_in_use(status)) and _has_majority(status, up):
        return None
    around = (each for each in find_domains(status) if status.seen_by in up and up <= each.nodes)
    return min(around, key=lambda domain: len(domain.nodes), default=None)


def last_zone(status: ClusterStatus) -> Domain | None:
    """Returns the zone that is left if writes wait because the other one of two is unreachable."""
    zones, up = find_zones(status), up_nodes(status)
    left = [zone for zone in zones if zone.nodes & up]
    is_waiting = status.cluster.zone_quorum is ZoneQuorum.ON and (len(zones), len(left)) == (2, 1)
    return left[0] if is_waiting else None


def risks_of(status: ClusterStatus, domain: Domain, up: frozenset[NodeId]) -> Risks:
    """Returns what the loss of a domain would cause while the nodes in ``up`` are running.

    Whatever has stopped already is left out, and so is data that is configured to have one copy.
    """
    found: Risks = {}
    disks = frozenset(node.node for node in status.nodes if not node.value.is_disk_lost)
    for part in status.partitions:
        impacts = set(_of_tables(status, part, domain, up, disks))
        for impact in impacts.union(_of_log(status, part, domain, up, disks)):
            found.setdefault(impact, []).append(part.partition)
    if _has_majority(status, up) and not _has_majority(status, up - domain.nodes):
        found[Impact.METADATA_STOPS] = []
    return {impact: found[impact] for impact in Impact if impact in found}


def _of_tables(
    status: ClusterStatus,
    part: PartitionStatus,
    domain: Domain,
    up: frozenset[NodeId],
    disks: frozenset[NodeId],
) -> Iterator[Impact]:
    held = disks.intersection(part.meta.replicas.current)
    if status.cluster.partition_replicas == 1 or not held & domain.nodes:
        return
    if held <= domain.nodes:
        yield Impact.TABLES_LOST
    elif held & up and held & up <= domain.nodes:
        yield Impact.PARTITIONS_STOP


def _of_log(
    status: ClusterStatus,
    part: PartitionStatus,
    domain: Domain,
    up: frozenset[NodeId],
    disks: frozenset[NodeId],
) -> Iterator[Impact]:
    if status.cluster.replication == 1:
        return
    outside = disks - domain.nodes
    saved_lsn = max((each.durable_lsn for each in part.replicas if each.node in outside), default=0)
    for segment in part.meta.chain:
        if segment.tail_lsn is not None and segment.tail_lsn - 1 <= saved_lsn:
            continue  # tables elsewhere have all of its records
        rule = segment.rule
        running = up.intersection(rule.nodes)
        if rule.is_write_quorum(domain.nodes.intersection(rule.nodes)):
            yield Impact.RECORDS_LOST
        elif (
            segment.tail_lsn is None
            and rule.is_write_quorum(running)
            and not rule.is_write_quorum(running - domain.nodes)
        ):
            yield Impact.PARTITIONS_STOP


def _has_majority(status: ClusterStatus, up: frozenset[NodeId]) -> bool:
    """True if these nodes include a majority of the voters, or the metadata is in etcd."""
    voters = {node.node for node in status.nodes if _is_voter(node)}
    return not voters or 2 * len(voters & up) > len(voters)


def _is_voter(node: NodeStatus) -> bool:
    return node.value.metadata is MemberState.VOTER


def _group(level: Literal["zone", "host"], names: dict[NodeId, str]) -> list[Domain]:
    return [
        Domain(level, name, frozenset(node for node in names if names[node] == name))
        for name in sorted(set(names.values()) - {""})
    ]
