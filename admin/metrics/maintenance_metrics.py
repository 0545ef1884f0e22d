"""Metrics from background checks of metadata members, takeovers, logs and certificates."""

from collections.abc import Iterator

from perdure.admin.metrics.metric_types import (
    Row,
    Sample,
    Series,
    gauge,
    metrics_of,
    sample_each,
    sample_rows,
)
from perdure.admin.problems.cluster_status import ClusterStatus
from perdure.admin.problems.metadata_inspection import MetadataStatus
from perdure.admin.problems.verification import Verification

_WAIT_REASONS = ("seal_quorum", "repair_copies", "repair_source")


def _waiting_partitions(status: ClusterStatus) -> Series:
    reasons = [part.waiting.reason for part in status.partitions if part.waiting is not None]
    return ((reason, reasons.count(reason)) for reason in _WAIT_REASONS)


STATUS: tuple[Row[ClusterStatus], ...] = (
    gauge(
        "perdure_cluster_partitions_waiting",
        "Partitions that this node can't take over yet, by reason: too few replicas respond to "
        "find the end of the log (`seal_quorum`), too few nodes can store copies of the last "
        "records (`repair_copies`), or no replica with the last records responds "
        "(`repair_source`). Should last only seconds.",
        _waiting_partitions,
        "reason",
    ),
    gauge(
        "perdure_certificate_expiry_timestamp_seconds",
        "Unix time at which a certificate file on this node expires, by setting. If a file "
        "contains several CA certificates, the latest expiry is reported.",
        lambda s: ((file.setting, file.expires_at_ms / 1000) for file in s.findings.certificates),
        "setting",
    ),
)

METADATA: tuple[Row[MetadataStatus], ...] = (
    gauge(
        "perdure_metadata_is_readable",
        "1 while this node can read the cluster's metadata, which failover requires.",
        lambda m: m.failure is None,
    ),
    gauge(
        "perdure_metadata_places",
        "Members of the metadata quorum, or etcd servers.",
        lambda m: len(m.members),
    ),
    gauge(
        "perdure_metadata_places_reached",
        "Metadata members that respond to this node. Should equal `perdure_metadata_places`.",
        lambda m: m.reached_count,
    ),
    gauge(
        "perdure_metadata_term",
        "Raft term of the metadata. It increases with each election, and should rarely change.",
        lambda m: m.term,
    ),
    gauge(
        "perdure_metadata_registers",
        "Registers in the metadata.",
        lambda m: m.register_count or 0,
    ),
)

LOGS: tuple[Row[Verification], ...] = (
    gauge(
        "perdure_log_verified_timestamp_seconds",
        "Unix time at which this node last verified the replicas of the partition's log.",
        lambda v: (v.ended_at_ms or 0) / 1000,
        "partition",
    ),
    gauge(
        "perdure_log_diverging_records",
        "Records that differed between replicas in the last verification. Must be 0.",
        lambda v: v.count("diverging"),
        "partition",
    ),
    gauge(
        "perdure_log_missing_records",
        "Records that were missing from all responding replicas in the last verification. Records "
        "already applied to all tables are counted only after half an hour.",
        lambda v: v.count("missing"),
        "partition",
    ),
    gauge(
        "perdure_log_short_records",
        "Records that were under-replicated among the responding replicas in the last "
        "verification.",
        lambda v: v.count("under_replicated"),
        "partition",
    ),
)

METRICS = (*metrics_of(STATUS), *metrics_of(METADATA), *metrics_of(LOGS))


def collect_findings(status: ClusterStatus) -> Iterator[Sample]:
    """Yields the samples of all maintenance metrics, grouped by metric."""
    yield from sample_rows(STATUS, status)
    yield from sample_rows(METADATA, status.findings.metadata)
    yield from sample_each(LOGS, status.findings.verified, lambda v: str(v.partition))
