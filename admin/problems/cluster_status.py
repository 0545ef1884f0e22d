"""One node's view of the cluster's status, for operators and metrics.

The status combines local state with registers that may be a few seconds old, and gossip that may be
a second old. Dead nodes are shown with their last known values. The cluster never bases its own
decisions on this status.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

import perdure
from perdure.admin.problems.certificates import CertificateExpiry, CertificateFault
from perdure.admin.problems.handler_problems import HandlerFindings
from perdure.admin.problems.metadata_inspection import MetadataStatus
from perdure.admin.problems.pending_features import HeldBack, find_held, find_held_back
from perdure.admin.problems.problem_types import Failing
from perdure.admin.problems.verification import Verification
from perdure.cluster.control.controller import view
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.controller import View, acting_leader, controller
from perdure.cluster.protocol.failure_detector import BackupSettings, NodeState, Report, Role
from perdure.cluster.protocol.leadership import LeadershipCore, ReplicaState
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import (
    CLUSTER_FORMAT_VERSION,
    Addresses,
    ClusterMeta,
    MemberState,
    NodeMeta,
)
from perdure.cluster.protocol.segment_chain import PartitionMeta, Replicas
from perdure.cluster.protocol.segment_recovery import Wait
from perdure.cluster.protocol.table_digests import TablesComparison, compare_replicas
from perdure.cluster.protocol.zone_quorum import ZoneQuorumState, zone_quorum_state
from perdure.cluster.transport.interface import Rejection, TransportStatistics
from perdure.core.invariant import invariant
from perdure.core.limits import HAND_OVER_MS
from perdure.node.runtime.base import PartitionStatistics, Runtime, partition_statistics
from perdure.node.runtime.identity import Identity
from perdure.node.runtime.modes import as_cluster
from perdure.node.snapshots.status import BackupStatistics, PeriodicStatistics

if TYPE_CHECKING:  # a single node starts faster without this import
    from perdure.cluster.control.control_plane import ControlPlane

NODE_NUMBER = re.compile(r"\bnode (\d{1,9})\b(?![.-]\w)")


class ReplicaStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The last known status of one of a partition's replicas."""

    node: NodeId
    # "unknown" until the replica reports its role, and "gone" if its node is dead.
    role: str
    applied_lsn: int
    durable_lsn: int
    # How many records the replica is behind the leader, or None if there is no leader.
    lag_records: int | None
    # True while the replica is being added.
    is_coming: bool = False

    @property
    def has_tables(self) -> bool:
        """True if the replica is running as a leader, candidate or follower.

        Such a replica is able to lead the partition once it has caught up.
        """
        return self.role in ("leader", "candidate", "follower")


class PartitionStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A partition's leader and replicas, as seen by the reporting node."""

    partition: int
    leader: NodeId | None
    epoch: int
    meta: PartitionMeta
    replicas: tuple[ReplicaStatus, ...]
    # Known only if this node leads the partition.
    committed_lsn: int | None = None
    # The state of this node's replica, if it has one.
    state: ReplicaState | None = None
    broken_because: str | None = None
    # The nodes that a takeover by this node is waiting for.
    waiting: Wait | None = None
    # The latest comparison of the replicas' tables.
    tables: TablesComparison | None = None
    # True while a planned leader change is in progress and not yet overdue.
    is_moving: bool = False


class Silence(msgspec.Struct, frozen=True, order=True):
    """The time since a dead node was last heard from."""

    duration_ms: int = 0
    # False if the duration is a lower bound, because the node was down when the observer started.
    is_exact: bool = True


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one cluster member."""

    node: NodeId
    value: NodeMeta
    state: NodeState
    loop_lag_ms: int
    is_disk_unfit: bool
    # The number of partitions that the node leads.
    led_count: int
    # The number of partitions whose tables the node stores.
    held_count: int
    # How far the node's clock is ahead of the other clocks, or None if unknown.
    clock_error_ms: int | None = None
    is_clock_wrong: bool = False
    # Meaningful only for a dead node.
    silence: Silence = Silence()
    backup_settings: BackupSettings | None = None


class MaintenanceResults(msgspec.Struct, frozen=True):
    """What this node's health checks found, such as expiring certificates or failing snapshots."""

    metadata: MetadataStatus = msgspec.field(default_factory=MetadataStatus)
    verified: tuple[Verification, ...] = ()
    # None if snapshots are working or aren't configured.
    snapshot_failure: str | None = None
    certificates: tuple[CertificateExpiry, ...] = ()
    # Certificate files that this node can't use.
    certificate_faults: tuple[CertificateFault, ...] = ()
    # Ports that accept remote requests without credentials.
    exposed_ports: tuple[str, ...] = ()
    # The remaining lifetime, in milliseconds, of each API key that expires soon.
    expiring_keys: dict[str, int] = {}
    # The digest of each node's access file, by node name. Empty if this node has no such file.
    access_files: dict[str, bytes] = {}
    # Request counts for addresses that keep sending invalid credentials.
    refused: dict[str, int] = {}
    # Findings about the programs whose workers connect to this node.
    handlers: HandlerFindings = HandlerFindings()
    # Failures by component. See ``component_problems``.
    failing: Mapping[str, Failing] = {}
    # None unless continuous backup has fallen behind.
    late_backup: BackupStatistics | None = None
    # True if snapshots fail because the destination belongs to another cluster or copy.
    has_snapshot_conflict: bool = False
    # None unless a snapshot set is overdue.
    late_sets: PeriodicStatistics | None = None
    is_set_required_for_trimming: bool = False
    # How much more disk space should be free for snapshot sets.
    snapshot_shortfall_bytes: int = 0
    # True while new work is still accepted, but the free space is close to the reserve.
    is_disk_low: bool = False
    # The partitions in whose tables a single node has found damage.
    unreadable: tuple[int, ...] = ()


class ClusterStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of the whole cluster, as seen by node ``seen_by``."""

    cluster: ClusterMeta
    seen_by: NodeId
    controller: NodeId | None
    nodes: tuple[NodeStatus, ...]
    partitions: tuple[PartitionStatus, ...]
    is_single_node: bool = False
    # True if this node can't reach the other nodes, or they can't reach it.
    is_isolated: bool = False
    # The number of heartbeats from a second process with this node's identity.
    conflicts: int = 0
    # Rejected connections between this node and its peers, in either direction.
    refusals: tuple[Rejection, ...] = ()
    # The running nodes that this node reaches only through others, or not at all.
    relayed: frozenset[NodeId] = frozenset()
    unreachable: frozenset[NodeId] = frozenset()
    # The number of takeovers that this node lost to a faster node.
    claims_lost: int = 0
    # The number of writes rejected because they came from a second writer of a log segment.
    pin_conflicts: int = 0
    # How far the nodes' clocks differ, or 0 if a majority of them agree.
    clocks_apart_ms: int = 0
    # The number of partitions whose local tables were replaced because they had diverged.
    tables_replaced: int = 0
    # Features that are waiting for other nodes to be upgraded.
    held_back: tuple[HeldBack, ...] = ()
    # Partitions whose damaged table file this node has set aside.
    damaged_tables: frozenset[int] = frozenset()
    # The names of former members.
    removed: Mapping[NodeId, str] = {}
    zone_quorum: ZoneQuorumState = ZoneQuorumState.SINGLE_ZONE
    findings: MaintenanceResults = msgspec.field(default_factory=MaintenanceResults)

    @property
    def own(self) -> NodeStatus | None:
        """The node that produced this status, or None if it has been removed from the cluster."""
        return next((node for node in self.nodes if node.node == self.seen_by), None)

    @property
    def broken_links(self) -> frozenset[NodeId]:
        """The running nodes that this node can't reach directly, except for rejected peers."""
        return self.relayed | (self.unreachable - {each.node for each in self.refusals})

    def is_up(self, node: NodeStatus) -> bool:
        """Returns whether a node is up. The reporting node counts as up even when isolated."""
        return node.node == self.seen_by or not node.state.is_gone

    def name_of(self, node: NodeId) -> str:
        """Returns the name of a current or former member of the cluster.

        If the node is unknown, the result is a placeholder such as "node 3".
        """
        for known in self.nodes:
            if known.node == node:
                return known.value.name
        return self.removed.get(node, f"node {node}")

    def with_names(self, message: str) -> str:
        """Replaces references such as "node 3" in ``message`` with node names.

        The log and the transport identify nodes only by number.
        """
        return NODE_NUMBER.sub(lambda match: self.name_of(NodeId(int(match[1]))), message)

    def names_of(self, nodes: Iterable[NodeId]) -> tuple[str, ...]:
        """Returns the names of the nodes, in alphabetical order."""
        return tuple(sorted(set(map(self.name_of, nodes))))


def read_cluster_status(
    runtime: Runtime,
    addresses: Addresses,
    findings: MaintenanceResults | None = None,
) -> ClusterStatus:
    """Returns this node's current view of the cluster's nodes and partitions.

    A standalone node is reported as a one-node cluster. It doesn't record its own addresses in the
    metadata store, so the caller passes them as ``addresses``.
    """
    own = {int(part.partition): part for part in map(partition_statistics, runtime.partitions)}
    cluster = as_cluster(runtime)
    if cluster is None:
        seen = single_node_status(
            runtime.identity, own, runtime.metas, addresses, runtime.is_disk_unfit
        )
    else:
        # Leaders raise the apply version only once all nodes have reported support for it. A node
        # without tables can't see whether that has happened.
        older_nodes = cluster.plane.older_nodes if own else cluster.older_nodes
        seen = replace(
            clustered_status(cluster.plane, own, cluster.blocked_takeovers()),
            damaged_tables=cluster.damaged_tables.partitions(),
            tables_replaced=cluster.table_comparer.replaced_count,
            held_back=find_held_back(_apply_version(runtime), older_nodes),
        )
    if held_version := runtime.upgrade.held_version:
        members = [node.value for node in seen.nodes]
        seen = replace(seen, held_back=find_held(held_version, members))
    return replace(
        seen,
        findings=findings or MaintenanceResults(),
        pin_conflicts=runtime.log_server.pin_conflicts,
    )


def _shown_state(state: NodeState, report: Report) -> NodeState:
    """Returns a node's state for operators, to whom it is stopping from the signal onwards."""
    return NodeState.STOPPING if state is NodeState.ALIVE and report.is_stopping else state


def _apply_version(runtime: Runtime) -> int:
    """Returns the highest apply version (state machine version) used by a partition on this node.

    A partition switches to a version only once all nodes support it, so the whole cluster supports
    the result.
    """
    stores = (local.processor.store for local in runtime.partitions)
    return max((store.apply_version for store in stores), default=1)


def clustered_status(
    plane: "ControlPlane",
    own: Mapping[int, PartitionStatistics],
    waiting: Mapping[int, Wait] | None = None,
) -> ClusterStatus:
    """Builds the cluster status from what this node's control plane knows.

    Args:
        own: The statistics of this node's partitions, by partition number.
        waiting: For each partition that this node can't take over yet, what it is waiting for.
    """
    seen = view(plane.membership, plane.detector)
    invariant(seen is not None, "a started node has read the cluster's register")
    assert seen is not None
    partitions = tuple(
        replace(
            _partition(seen, partition, plane.leaderships.core(partition), own.get(partition)),
            waiting=(waiting or {}).get(partition),
            is_moving=_is_moving(seen, partition, plane.outages.leaderless_ms(partition)),
        )
        for partition in sorted(seen.partitions)
    )
    led = Counter(part.leader for part in partitions if part.leader is not None)
    held = Counter(node for meta in seen.partitions.values() for node in meta.replicas.current)
    detector, clocks = plane.detector, plane.detector.clocks
    reports = {node: detector.report_of(node) for node in plane.membership.members()}
    nodes = tuple(
        NodeStatus(
            node=node,
            value=plane.membership.nodes[node],
            state=_shown_state(detector.state(node), report),
            loop_lag_ms=report.loop_lag_ms,
            is_disk_unfit=report.is_disk_unfit,
            led_count=led[node],
            held_count=held[node],
            clock_error_ms=clocks.error_ms(node),
            is_clock_wrong=clocks.is_wrong(node),
            silence=Silence(plane.outages.silent_ms(node), plane.outages.has_heard(node)),
            backup_settings=report.backup_settings,
        )
        for node, report in reports.items()
    )
    transport = plane.transport.statistics()
    return ClusterStatus(
        cluster=seen.cluster,
        seen_by=plane.membership.me.node,
        controller=controller(seen),
        nodes=nodes,
        partitions=partitions,
        is_isolated=detector.is_isolated,
        conflicts=detector.conflicts,
        refusals=transport.refusals,
        relayed=frozenset(n for n in transport.relayed if detector.state(n) is not NodeState.DEAD),
        unreachable=frozenset(detector.unreachable()),
        claims_lost=plane.leaderships.claims_lost,
        clocks_apart_ms=clocks.apart_ms,
        removed={node: value.name for node, value in seen.nodes.items() if value.is_removed},
        zone_quorum=zone_quorum_state(seen.cluster, seen.nodes, detector),
    )


def single_node_status(
    identity: Identity,
    own: Mapping[int, PartitionStatistics],
    metas: Mapping[int, PartitionMeta],
    addresses: Addresses,
    is_disk_unfit: bool,
) -> ClusterStatus:
    """Returns the status of a standalone node, represented as a one-node cluster."""
    me = NodeId(identity.node_id)
    value = NodeMeta(
        name=identity.node,
        generation=identity.generation,
        incarnation=identity.incarnation,
        storage_uuid=identity.storage_uuid.hex(),
        addresses=addresses,
        metadata=MemberState.VOTER,
        software=perdure.__version__,
    )
    partitions = tuple(
        _single_node_partition(part, me, metas[number]) for number, part in sorted(own.items())
    )
    led = sum(part.leader is not None for part in partitions)
    node = NodeStatus(
        node=me,
        value=value,
        state=NodeState.ALIVE,
        loop_lag_ms=0,
        is_disk_unfit=is_disk_unfit,
        led_count=led,
        held_count=len(partitions),
    )
    cluster = ClusterMeta(
        format=CLUSTER_FORMAT_VERSION,
        name=identity.cluster,
        fingerprint=identity.fingerprint.hex(),
        partition_count=identity.partition_count,
    )
    return ClusterStatus(
        cluster=cluster,
        seen_by=me,
        controller=me,
        nodes=(node,),
        partitions=partitions,
        is_single_node=True,
    )


def _partition(
    seen: View,
    partition: int,
    leadership: LeadershipCore | None,
    own: PartitionStatistics | None,
) -> PartitionStatus:
    meta = seen.partitions[partition]
    report = acting_leader(seen, partition)
    leads = report is not None and report.role is Role.LEADER
    opened = segment_chain.open_segment(meta)
    leader = opened.writer.node if leads and opened is not None else None
    newest = report.applied_lsn if leads and report is not None else None
    is_own = leader == seen.detector.me.node and own is not None
    return PartitionStatus(
        partition=partition,
        leader=leader,
        epoch=meta.epoch,
        meta=meta,
        replicas=tuple(
            _replica(seen, partition, node, newest, is_coming=node not in meta.replicas.current)
            for node in meta.replicas.all_nodes
        ),
        committed_lsn=own.leader.log.committed_lsn - 1 if is_own and own is not None else None,
        state=leadership.state if leadership is not None else None,
        broken_because=leadership.broken_reason if leadership is not None else None,
        tables=compare_replicas(seen.detector, partition, meta),
    )


def _is_moving(seen: View, partition: int, leaderless_ms: int) -> bool:
    """Returns whether a partition is briefly without a leader because of a planned handover."""
    report = acting_leader(seen, partition)
    opened = segment_chain.open_segment(seen.partitions[partition])
    if opened is None or (report is not None and report.role is Role.LEADER):
        return False
    detector = seen.detector
    has_failed = detector.is_gone(opened.writer) and not detector.has_left(opened.writer)
    is_cut_off = detector.is_isolated or not detector.hears_majority
    return not has_failed and not is_cut_off and leaderless_ms < HAND_OVER_MS


def _replica(
    seen: View, partition: int, node: NodeId, newest: int | None, *, is_coming: bool
) -> ReplicaStatus:
    writer = seen.detector.writer(node)
    report = seen.detector.replica_report(writer, partition) if writer is not None else None
    # An isolated node reports itself as failing over, but its own replicas are still present.
    is_gone = seen.detector.state(node).is_gone and node != seen.detector.me.node
    if report is None:
        return ReplicaStatus(
            node=node,
            role="gone" if is_gone else "unknown",
            applied_lsn=0,
            durable_lsn=0,
            lag_records=None,
            is_coming=is_coming,
        )
    return ReplicaStatus(
        node=node,
        role="gone" if is_gone else report.role.name.lower(),
        applied_lsn=report.applied_lsn,
        durable_lsn=report.durable_lsn,
        lag_records=max(0, newest - report.applied_lsn) if newest is not None else None,
        is_coming=is_coming,
    )


def _single_node_partition(
    own: PartitionStatistics, me: NodeId, meta: PartitionMeta
) -> PartitionStatus:
    leads = own.leader.is_leading and not own.processor.is_halted
    replica = ReplicaStatus(
        node=me,
        role="leader" if leads else "absent",
        applied_lsn=own.processor.applied_lsn,
        durable_lsn=own.processor.durable_lsn,
        lag_records=0 if leads else None,
    )
    return PartitionStatus(
        partition=own.partition,
        leader=me if leads else None,
        epoch=meta.epoch,
        meta=msgspec.structs.replace(meta, replicas=Replicas((me,))),
        replicas=(replica,),
        committed_lsn=own.leader.log.committed_lsn - 1,
        state=ReplicaState.LEADER if leads else ReplicaState.BROKEN,
        broken_because="it halted on an internal error: see this node's log"
        if own.processor.is_halted
        else None,
    )


class ClusterStatistics(msgspec.Struct, frozen=True):
    """The cluster status and transport statistics, from which cluster metrics are derived."""

    status: ClusterStatus
    transport: TransportStatistics
