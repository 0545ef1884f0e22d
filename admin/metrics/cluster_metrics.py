"""Metrics for the cluster's status and for the transport between nodes.

A standalone node reports only one of these metrics, ``perdure_cluster_problems``.
"""

from collections.abc import Iterator, Sequence

from perdure.admin.metrics.metric_types import (
    Metric,
    Row,
    Sample,
    Series,
    counter,
    gauge,
    metrics_of,
    sample_each,
    sample_rows,
)
from perdure.admin.problems.cluster_status import (
    ClusterStatistics,
    ClusterStatus,
    PartitionStatus,
)
from perdure.admin.problems.failure_domains import find_domains, risks_of, up_nodes
from perdure.admin.problems.problem_types import Problem, Severity
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.trim_policy import TrimStatistics
from perdure.cluster.transport.interface import DropReason

_TAKING_OVER = (ReplicaState.CLAIMING, ReplicaState.RECOVERING, ReplicaState.CANDIDATE)


def _problems_by_severity(problems: Sequence[Problem]) -> Series:
    for severity in Severity:
        yield severity.name.lower(), sum(problem.severity is severity for problem in problems)


def _domains_down(status: ClusterStatus) -> Series:
    up = up_nodes(status)
    for domain in find_domains(status):
        yield (domain.level, domain.name), not domain.nodes & up


def _broken_links(status: ClusterStatus) -> Series:
    broken = status.broken_links
    for node in status.nodes:
        if node.node != status.seen_by:
            yield node.value.name, node.node in broken


def _domain_risks(status: ClusterStatus) -> Series:
    up = up_nodes(status)
    for domain in find_domains(status):
        risks = risks_of(status, domain, up)
        yield (domain.level, domain.name, "data_loss"), any(risk.is_data_loss for risk in risks)
        yield (domain.level, domain.name, "outage"), bool(risks)


def _replica_lags(status: ClusterStatus) -> Series:
    for part in status.partitions:
        if part.leader == status.seen_by:
            for replica in part.replicas:
                if replica.lag_records is not None and replica.node != status.seen_by:
                    yield (str(part.partition), status.name_of(replica.node)), replica.lag_records


PROBLEMS: tuple[Row[Sequence[Problem]], ...] = (
    gauge(
        "perdure_cluster_problems",
        "Problems reported by `perdure cluster status`, by severity. Alert on `critical`.",
        _problems_by_severity,
        "severity",
    ),
)

CLUSTER: tuple[Row[ClusterStatistics], ...] = (
    gauge(
        "perdure_cluster_is_controller",
        "1 if this node is the controller, which assigns leaders and replicas.",
        lambda c: c.status.controller == c.status.seen_by,
    ),
    gauge(
        "perdure_cluster_is_isolated",
        "1 while this node can't reach the other nodes, or they can't reach it. An isolated node "
        "steps down as leader of its partitions.",
        lambda c: c.status.is_isolated,
    ),
    counter(
        "perdure_cluster_identity_conflicts_total",
        "Times that a second process with this node's identity was detected. Must be 0.",
        lambda c: c.status.conflicts,
    ),
    counter(
        "perdure_cluster_pin_conflicts_total",
        "Writes that this node rejected because they came from a second writer of a log segment. "
        "Must be 0.",
        lambda c: c.status.pin_conflicts,
    ),
    counter(
        "perdure_cluster_claims_lost_total",
        "Leadership claims that this node lost to another node.",
        lambda c: c.status.claims_lost,
    ),
    gauge(
        "perdure_cluster_loop_lag_seconds",
        "Most recently measured event loop lag on this node.",
        lambda c: c.status.own.loop_lag_ms / 1000 if c.status.own else 0,
    ),
    gauge(
        "perdure_cluster_clock_error_seconds",
        "How far this node's clock is ahead of the other nodes' clocks (negative if behind). "
        "Beyond 10 seconds, other nodes take over its partitions.",
        lambda c: (c.status.own.clock_error_ms or 0) / 1000 if c.status.own else 0,
    ),
    gauge(
        "perdure_cluster_partitions_without_leader",
        "Partitions without a known leader.",
        lambda c: sum(part.leader is None for part in c.status.partitions),
    ),
    gauge(
        "perdure_cluster_partitions_taken_over",
        "Partitions that this node is taking over. A takeover should last only seconds.",
        lambda c: sum(part.state in _TAKING_OVER for part in c.status.partitions),
    ),
    gauge(
        "perdure_cluster_partitions_broken",
        "Partitions whose replica on this node is broken. Must be 0.",
        lambda c: sum(part.state is ReplicaState.BROKEN for part in c.status.partitions),
    ),
    gauge(
        "perdure_cluster_tables_differing",
        "Replicas whose tables differ from the partition's other replicas. Must be 0.",
        lambda c: sum(len(part.tables.wrong) for part in c.status.partitions if part.tables),
    ),
    counter(
        "perdure_cluster_tables_replaced_total",
        "Partitions whose tables on this node diverged and were replaced with a copy from another "
        "node. Must be 0.",
        lambda c: c.status.tables_replaced,
    ),
    gauge(
        "perdure_fabric_members",
        "Number of other nodes in the cluster.",
        lambda c: c.transport.members,
    ),
    gauge(
        "perdure_fabric_sessions",
        "Nodes that this node is connected to. Should equal `perdure_fabric_members`.",
        lambda c: c.transport.sessions_out,
    ),
    gauge(
        "perdure_fabric_link_is_broken",
        "1 if the node `peer` is running, but this node can't reach it directly.",
        lambda c: _broken_links(c.status),
        "peer",
    ),
    gauge(
        "perdure_fabric_sessions_in",
        "Incoming connections from other nodes.",
        lambda c: c.transport.sessions_in,
    ),
    gauge(
        "perdure_fabric_streams",
        "Streams between nodes, used for followers and table transfers.",
        lambda c: c.transport.streams,
    ),
    gauge(
        "perdure_fabric_asks_waiting",
        "Requests to other nodes that are awaiting a response.",
        lambda c: c.transport.requests_waiting,
    ),
    gauge(
        "perdure_fabric_queued_bytes",
        "Bytes queued for sending to other nodes.",
        lambda c: c.transport.queued_bytes,
    ),
    counter(
        "perdure_fabric_messages_sent_total",
        "Messages sent to other nodes.",
        lambda c: c.transport.messages_sent,
    ),
    counter(
        "perdure_fabric_messages_received_total",
        "Messages received from other nodes.",
        lambda c: c.transport.messages_received,
    ),
    counter(
        "perdure_fabric_sent_bytes_total",
        "Bytes sent to other nodes.",
        lambda c: c.transport.bytes_sent,
    ),
    counter(
        "perdure_fabric_received_bytes_total",
        "Bytes received from other nodes.",
        lambda c: c.transport.bytes_received,
    ),
    counter(
        "perdure_fabric_sessions_opened_total",
        "Connections opened to other nodes, including reconnections.",
        lambda c: c.transport.sessions_opened,
    ),
    counter(
        "perdure_fabric_sessions_lost_total",
        "Lost connections to other nodes.",
        lambda c: c.transport.sessions_lost,
    ),
    counter(
        "perdure_fabric_refused_total",
        "Connections between nodes that were rejected by either side.",
        lambda c: c.transport.rejected_in + c.transport.rejected_out,
    ),
    gauge(
        "perdure_fabric_refusals",
        "Nodes that currently reject this node or are rejected by it, because their secret, "
        "certificate, cluster or release differs. Must be 0.",
        lambda c: len(c.transport.refusals),
    ),
    counter(
        "perdure_fabric_slow_cut_total",
        "Connections that this node closed because the other node stopped reading.",
        lambda c: c.transport.slow_cut,
    ),
)

DOMAINS: tuple[Row[ClusterStatus], ...] = (
    gauge(
        "perdure_cluster_domain_is_down",
        "1 if this node can't reach any node of a failure domain. `level` is `zone`, or `host` for "
        "a machine with several nodes.",
        _domains_down,
        "level",
        "domain",
    ),
    gauge(
        "perdure_cluster_domain_risk",
        "1 if losing this zone or host could lose data (`impact` is `data_loss`), or would stop "
        "partitions or failover (`outage`).",
        _domain_risks,
        "level",
        "domain",
        "impact",
    ),
)

DROPS: tuple[Row[ClusterStatistics], ...] = (
    counter(
        "perdure_fabric_dropped_total",
        "One-way messages between nodes that were dropped: there was no session to the other node "
        "(`no_session`), the session ended while they were queued (`session_ended`), or this node "
        "didn't handle them (`not_handled`).",
        lambda c: ((reason, c.transport.dropped.get(reason, 0)) for reason in DropReason),
        "reason",
    ),
)

PARTITION: tuple[Row[PartitionStatus], ...] = (
    gauge(
        "perdure_cluster_partition_epoch",
        "The partition's epoch, which increases whenever the leader or the log's nodes change.",
        lambda p: p.epoch,
        "partition",
    ),
    gauge(
        "perdure_cluster_partition_segments",
        "Segments in the partition's log. Trimming removes old segments.",
        lambda p: len(p.meta.chain),
        "partition",
    ),
    gauge(
        "perdure_cluster_partition_trim_lsn",
        "First LSN retained in the partition's log.",
        lambda p: p.meta.trim_lsn,
        "partition",
    ),
    gauge(
        "perdure_cluster_partition_unsafe_closes",
        "Segments of the partition's log that operators have closed without a quorum. Each may "
        "have lost acknowledged records.",
        lambda p: len(p.meta.unsafe),
        "partition",
    ),
    gauge(
        "perdure_cluster_partition_is_leader",
        "1 if this node leads the partition.",
        lambda p: p.state is ReplicaState.LEADER,
        "partition",
    ),
)

TRIM: tuple[Row[TrimStatistics], ...] = (
    gauge(
        "perdure_cluster_partition_held_records",
        "Committed records in the partition's log. Reported by the leader.",
        lambda t: t.held_records,
        "partition",
    ),
    gauge(
        "perdure_cluster_partition_trim_floor_age_seconds",
        "Time since the trim limit of the partition's log last advanced. Reported by the leader. "
        "If `perdure_cluster_partition_held_records` is also growing, a replica or the snapshots "
        "are blocking trimming.",
        lambda t: t.floor_age_ms / 1000,
        "partition",
    ),
)

REPLICAS: tuple[Row[ClusterStatus], ...] = (
    gauge(
        "perdure_cluster_replica_lag_records",
        "Records that the leader has applied but the replica has not. Reported by the leader.",
        _replica_lags,
        "partition",
        "node",
    ),
)

METRICS: tuple[Metric, ...] = (
    *metrics_of(PROBLEMS),
    *metrics_of(CLUSTER),
    *metrics_of(DOMAINS),
    *metrics_of(DROPS),
    *metrics_of(PARTITION),
    *metrics_of(TRIM),
    *metrics_of(REPLICAS),
)

# A node may have no samples for these metrics, depending on the cluster's layout and leaders.
DOMAIN_DOWN, DOMAIN_RISK = metrics_of(DOMAINS)
(REPLICA_LAG,) = metrics_of(REPLICAS)


def collect_cluster(
    cluster: ClusterStatistics, trims: Sequence[TrimStatistics]
) -> Iterator[Sample]:
    """Yields the samples for cluster-only metrics, grouped by metric.

    Args:
        cluster: The cluster as this node sees it.
        trims: Trimming statistics of the partitions that this node leads.
    """
    status = cluster.status
    yield from sample_rows(CLUSTER, cluster)
    yield from collect_domains(status)
    yield from sample_rows(DROPS, cluster)
    yield from sample_each(PARTITION, status.partitions, lambda p: str(p.partition))
    yield from sample_each(TRIM, trims, lambda t: str(t.partition))
    yield from sample_rows(REPLICAS, status)


def collect_domains(status: ClusterStatus) -> Iterator[Sample]:
    """Yields the samples for the cluster's failure domains (zones and hosts)."""
    return sample_rows(DOMAINS, status)


def count_node_states(cluster: ClusterStatistics) -> dict[NodeState, int]:
    """Returns the number of nodes in each state."""
    counts = dict.fromkeys(NodeState, 0)
    for node in cluster.status.nodes:
        counts[node.state] += 1
    return counts
