"""Failure domain analysis: which zones and hosts are down, and the impact of losing each one."""

from collections.abc import Iterable, Iterator
from enum import Enum
from typing import Literal

import msgspec

from perdure.admin.problems.cluster_status import (
    ClusterStatus,
    NodeStatus,
    PartitionStatus,
    ReplicaStatus,
)
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import (
    ClusterMeta,
    MemberState,
    Nodes,
    StorageState,
    ZoneQuorum,
)
from perdure.cluster.protocol.unsafe_close import is_permanently_lost

Level = Literal["zone", "host"]


class Domain(msgspec.Struct, frozen=True):
    """A failure domain: either a zone, or a host that runs several nodes."""

    level: Level
    name: str
    nodes: frozenset[NodeId]

    def __str__(self) -> str:
        return f"{self.level} {self.name}"


class Impact(Enum):
    """A kind of outage or data loss that the failure of a zone or host would cause."""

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
    """Returns the cluster's zones, or an empty list if there is only one."""
    zones = _group("zone", {node.node: node.value.zone for node in nodes_in_use(status)})
    return zones if len(zones) > 1 else []


def find_domains(status: ClusterStatus) -> list[Domain]:
    """Returns the cluster's failure domains: its zones, then the hosts that run several nodes.

    A host is left out if it is the only host, or if it has exactly the same nodes as a zone.
    """
    zones = find_zones(status)
    hosts = _group("host", {node.node: node.value.host_name for node in nodes_in_use(status)})
    known = {zone.nodes for zone in zones}
    shared = [host for host in hosts if len(host.nodes) > 1 and host.nodes not in known]
    return zones + shared if len(hosts) > 1 else zones


def count_domains(nodes: Iterable[NodeStatus], level: Level) -> int:
    """Returns the number of distinct zones or hosts among ``nodes``."""
    return len({n.value.zone if level == "zone" else n.value.host_name for n in nodes} - {""})


def up_nodes(status: ClusterStatus) -> frozenset[NodeId]:
    """Returns the IDs of the nodes that are in use and reachable from this node."""
    return frozenset(node.node for node in nodes_in_use(status) if status.is_up(node))


def down_domains(status: ClusterStatus) -> list[Domain]:
    """Returns the failure domains (see ``find_domains``) whose nodes are all down."""
    up = up_nodes(status)
    return [domain for domain in find_domains(status) if not domain.nodes & up]


def cut_off_domain(status: ClusterStatus) -> Domain | None:
    """Returns this node's zone or host if it appears to be cut off from the rest of the cluster.

    A zone or host appears to be cut off if both of the following are true:

    - This node can't reach any node outside it.
    - The reachable nodes are a minority, counted by nodes, metadata voters, zones or hosts.

    This node then can't tell whether the others are down or have continued without it.
    """
    up, nodes = up_nodes(status), nodes_in_use(status)
    around = (each for each in find_domains(status) if status.seen_by in up and up <= each.nodes)
    own = min(around, key=lambda domain: len(domain.nodes), default=None)
    if own is None:
        return None
    is_one_of_many = count_domains(nodes, own.level) > 2
    is_minority = is_one_of_many or 2 * len(up) < len(nodes) or not has_majority(status, up)
    return own if is_minority else None


def last_zone(status: ClusterStatus) -> Domain | None:
    """Returns the surviving zone if writes are blocked because one of two zones is down."""
    zones, up = find_zones(status), up_nodes(status)
    left = [zone for zone in zones if zone.nodes & up]
    is_waiting = status.cluster.zone_quorum is ZoneQuorum.ON and (len(zones), len(left)) == (2, 1)
    return left[0] if is_waiting else None


def risks_of(status: ClusterStatus, domain: Domain, up: frozenset[NodeId]) -> Risks:
    """Predicts the outages and data loss that would result from losing ``domain``.

    ``up`` contains the nodes that are running beforehand. The result leaves out outages that have
    already begun, and data that is configured to have only one copy.
    """
    loss = _Loss(status.cluster, {node.node: node.value for node in status.nodes}, domain.nodes, up)
    risks: Risks = {}
    for part in status.partitions:
        for impact in {*loss.of_tables(part), *loss.of_log(part)}:
            risks.setdefault(impact, []).append(part.partition)
    if has_majority(status, up) and not has_majority(status, up - domain.nodes):
        risks[Impact.METADATA_STOPS] = []
    return {impact: risks[impact] for impact in Impact if impact in risks}


class _Loss(msgspec.Struct, frozen=True):
    """A what-if scenario in which the ``lost`` nodes and their disks are gone.

    ``up`` contains the nodes that are running before the loss.
    """

    cluster: ClusterMeta
    nodes: Nodes
    lost: frozenset[NodeId]
    up: frozenset[NodeId]

    def of_tables(self, part: PartitionStatus) -> Iterator[Impact]:
        held = {each.node for each in self._with_tables(part) if not each.is_coming}
        if self.cluster.partition_replicas == self.cluster.replication == 1 or not held:
            return
        if held <= self.lost:
            yield Impact.TABLES_LOST
        elif held & self.up and held & self.up <= self.lost:
            yield Impact.PARTITIONS_STOP

    def of_log(self, part: PartitionStatus) -> Iterator[Impact]:
        if self.cluster.replication == 1:
            return
        outside = (each for each in self._with_tables(part) if each.node not in self.lost)
        saved_lsn = max((each.durable_lsn for each in outside), default=0)
        for segment in part.meta.chain:
            if segment.tail_lsn is not None and segment.tail_lsn - 1 <= saved_lsn:
                continue  # all of its records are already in tables on surviving nodes
            rule = segment.rule
            disks = {m.node for m in segment.nodeset if not is_permanently_lost(self.nodes, m)}
            running = disks & self.up
            # A record that was committed with a disk that is now lost has fewer copies left.
            if disks & self.lost and not rule.is_seal_quorum(disks - self.lost):
                yield Impact.RECORDS_LOST
            elif (
                segment.tail_lsn is None
                and rule.is_write_quorum(running)
                and not rule.is_write_quorum(running - self.lost)
            ):
                yield Impact.PARTITIONS_STOP

    def _with_tables(self, part: PartitionStatus) -> Iterator[ReplicaStatus]:
        for replica in part.replicas:
            known = self.nodes.get(replica.node)
            if known is not None and not known.is_disk_lost and replica.role != "absent":
                yield replica


def has_majority(status: ClusterStatus, up: frozenset[NodeId]) -> bool:
    """Returns whether ``up`` includes a majority of the metadata voters. Always true with etcd."""
    voters = {node.node for node in status.nodes if _is_voter(node)}
    return not voters or 2 * len(voters & up) > len(voters)


def _is_voter(node: NodeStatus) -> bool:
    return node.value.metadata is MemberState.VOTER


def _group(level: Level, names: dict[NodeId, str]) -> list[Domain]:
    return [
        Domain(level, name, frozenset(node for node in names if names[node] == name))
        for name in sorted(set(names.values()) - {""})
    ]
