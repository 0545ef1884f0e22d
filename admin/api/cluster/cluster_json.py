"""Response bodies for the status of the cluster, its nodes and its partitions.

Responses refer to nodes by name rather than by number.
"""

from typing import Annotated

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, given
from perdure.admin.problems import problem_types
from perdure.admin.problems.cluster_status import (
    ClusterStatus,
    NodeStatus,
    PartitionStatus,
    ReplicaStatus,
)
from perdure.admin.problems.failure_domains import find_zones
from perdure.admin.problems.node_problems import removal_blockers
from perdure.admin.problems.problem_types import ProblemAction, Severity, TextSpan
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.leader_zones import leader_zones

Severities = Annotated[
    str, msgspec.Meta(extra_json_schema={"enum": [each.name.lower() for each in Severity]})
]
State = Annotated[str, msgspec.Meta(extra_json_schema={"enum": [each.value for each in NodeState]})]


class Node(msgspec.Struct, kw_only=True):
    """A cluster node.

    `leads` and `holds` count the partitions that the node leads and stores, respectively.
    `clock_error_ms` is how far its clock is ahead of the other nodes' clocks. For a dead node,
    `silent_ms` is the time since it was last heard from. This is a lower bound unless
    `is_silence_exact` is true.
    """

    name: str
    id: Count
    generation: Count
    state: State
    is_controller: bool
    roles: list[str]
    storage: str
    worker: str
    metadata: str
    leads: Count
    holds: Count
    loop_lag_ms: Count
    is_disk_unfit: bool
    addresses: dict[str, str]
    zone: Given[str] = UNSET
    host: Given[str] = UNSET
    software: Given[str] = UNSET
    clock_error_ms: Given[int] = UNSET
    silent_ms: Given[Count] = UNSET
    is_silence_exact: Given[bool] = UNSET


class NodeDetail(Node, kw_only=True):
    """A node's details. `held_by` lists the reasons why the node can't be removed yet."""

    held_by: list[str]


class Nodes(msgspec.Struct):
    """The nodes of the cluster."""

    nodes: list[Node]


class Replica(msgspec.Struct, kw_only=True):
    """A partition's replica. `is_coming` is true while a new replica is copying the tables."""

    node: str
    role: str
    applied_lsn: Count
    durable_lsn: Count
    is_coming: bool
    lag_records: Given[Count] = UNSET


class Partition(msgspec.Struct, kw_only=True):
    """A partition, with its replicas and the nodes that store its log.

    - `pinned` is the preferred leader.
    - `waits_for` lists the nodes that a new leader is waiting for before it can take over, and
      `waits_because` gives the reason.
    - `is_moving` is true during a planned change of leader.
    """

    partition: Count
    leader: str | None
    epoch: Count
    replicas: list[Replica]
    segments: Count
    nodeset: list[str]
    trim_lsn: Count
    is_frozen: bool
    committed_lsn: Given[Count] = UNSET
    pinned: Given[str] = UNSET
    state: Given[str] = UNSET
    waits_for: Given[list[str]] = UNSET
    waits_because: Given[str] = UNSET
    broken_because: Given[str] = UNSET
    is_moving: Given[bool] = UNSET


class Partitions(msgspec.Struct):
    """The partitions of the cluster."""

    partitions: list[Partition]


class Consequence(msgspec.Struct):
    """A secondary problem, which clears when its cause is fixed."""

    severity: Severities
    what: str
    what_spans: Given[list[TextSpan]] = UNSET


class Problem(msgspec.Struct):
    """A problem with the cluster, its consequences, and advice for fixing it.

    - `severity` is at least as high as the severity of each consequence.
    - `node` is the node that detected the problem. It is set only if no other node can detect it.
    - `nodes` lists the nodes that the problem takes out of service.
    - `caused_by` lists the nodes whose own problems may explain this one. It is present only if the
      problems haven't been grouped by cause.
    - `what_spans` is `what`, divided into text, links and times.
    - `advice_spans` is the advice for a web page, where links and `actions` replace commands.
    """

    severity: Severities
    what: str
    advice: str
    node: Given[str] = UNSET
    consequences: Given[list[Consequence]] = UNSET
    nodes: Given[list[str]] = UNSET
    caused_by: Given[list[str]] = UNSET
    what_spans: Given[list[TextSpan]] = UNSET
    advice_spans: Given[list[TextSpan]] = UNSET
    actions: Given[list[ProblemAction]] = UNSET


class Cluster(msgspec.Struct, kw_only=True):
    """The cluster's status, as seen by the node named in `seen_by`.

    - `problems` starts with the most severe problem.
    - `zone_quorum` is `on` if records are committed in two zones. Any other value explains why they
      aren't.
    - `leader_zones` lists the zones that are currently preferred for leaders.
    - `restart_blockers` is empty when it is safe to restart a node.
    """

    name: str
    fingerprint: str
    seen_by: str
    is_single_node: bool
    replication: Count
    partition_replicas: Count
    problems: list[Problem]
    nodes: list[Node]
    partitions: list[Partition]
    controller: Given[str] = UNSET
    zone_quorum: Given[str] = UNSET
    leader_zones: Given[list[str]] = UNSET
    restart_blockers: Given[list[str]] = UNSET


def cluster_json(status: ClusterStatus) -> Cluster:
    """Converts the cluster's status to its API representation, leaving ``problems`` empty.

    The functions in ``status_merge`` fill in the problems.
    """
    cluster, controller = status.cluster, status.controller
    seen_by = status.name_of(status.seen_by)
    return Cluster(
        name=cluster.name,
        fingerprint=cluster.fingerprint,
        seen_by=seen_by,
        is_single_node=status.is_single_node,
        replication=cluster.replication,
        partition_replicas=cluster.partition_replicas,
        controller=status.name_of(controller) if controller is not None else UNSET,
        zone_quorum=status.zone_quorum.value if find_zones(status) else UNSET,
        leader_zones=[*leader_zones({node.node: node.value for node in status.nodes})] or UNSET,
        problems=[],
        nodes=[node_json(node, status) for node in status.nodes],
        partitions=[partition_json(part, status) for part in status.partitions],
    )


def problem_json(problem: problem_types.Problem, node: str | None = None) -> Problem:
    """Converts a problem to its API representation. ``node`` is the node that detected it."""
    below = [
        Consequence(each.severity.name.lower(), each.what, [*each.what_spans] or UNSET)
        for each in problem.consequences
    ]
    return Problem(
        problem.severity.name.lower(),
        problem.what,
        problem.advice,
        given(node if problem.is_of_node else None),
        below or UNSET,
        [*problem.nodes] or UNSET,
        [*problem.caused_by] or UNSET,
        [*problem.what_spans] or UNSET,
        [*problem.advice_spans] or UNSET,
        [*problem.actions] or UNSET,
    )


def node_json(node: NodeStatus, status: ClusterStatus) -> Node:
    """Returns a node's summary, as shown in node lists."""
    value, is_dead = node.value, node.state is NodeState.DEAD
    addresses = {
        "fabric": value.addresses.fabric,
        "ingress": value.addresses.ingress,
        "admin": value.addresses.admin,
    }
    return Node(
        name=value.name,
        id=node.node,
        generation=value.generation,
        state=node.state.value,
        is_controller=node.node == status.controller,
        roles=[role.value for role in value.roles],
        storage=value.storage.value,
        worker=value.worker.value,
        metadata=value.metadata.value,
        leads=node.led_count,
        holds=node.held_count,
        loop_lag_ms=node.loop_lag_ms,
        is_disk_unfit=node.is_disk_unfit,
        addresses={name: address for name, address in addresses.items() if address},
        zone=value.zone or UNSET,
        host=value.host or UNSET,
        software=value.software or UNSET,
        clock_error_ms=node.clock_error_ms if node.clock_error_ms is not None else UNSET,
        silent_ms=node.silence.duration_ms if is_dead else UNSET,
        is_silence_exact=node.silence.is_exact if is_dead else UNSET,
    )


def node_detail(node: NodeStatus, status: ClusterStatus) -> NodeDetail:
    """Returns a node's summary, plus anything that blocks its removal."""
    row = msgspec.structs.asdict(node_json(node, status))
    return NodeDetail(**row, held_by=removal_blockers(status, node))


def partition_json(part: PartitionStatus, status: ClusterStatus) -> Partition:
    meta, name_of = part.meta, status.name_of
    last = meta.chain[-1] if meta.chain else None
    pinned, waiting = meta.policy.pinned, part.waiting
    return Partition(
        partition=part.partition,
        leader=name_of(part.leader) if part.leader is not None else None,
        epoch=part.epoch,
        replicas=[_replica(replica, status) for replica in part.replicas],
        segments=len(meta.chain),
        nodeset=[name_of(member.node) for member in last.nodeset] if last else [],
        trim_lsn=meta.trim_lsn,
        is_frozen=meta.policy.is_frozen,
        committed_lsn=given(part.committed_lsn),
        pinned=name_of(pinned) if pinned is not None else UNSET,
        state=part.state.value if part.state is not None else UNSET,
        waits_for=[name_of(member.node) for member in waiting.members] if waiting else UNSET,
        waits_because=waiting.reason if waiting else UNSET,
        broken_because=given(part.broken_because),
        is_moving=part.is_moving or UNSET,
    )


def _replica(replica: ReplicaStatus, status: ClusterStatus) -> Replica:
    return Replica(
        node=status.name_of(replica.node),
        role=replica.role,
        applied_lsn=replica.applied_lsn,
        durable_lsn=replica.durable_lsn,
        is_coming=replica.is_coming,
        lag_records=given(replica.lag_records),
    )
