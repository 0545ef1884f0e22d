"""Metrics of background checks: metadata members, blocked takeovers, comparisons of logs."""

from msgspec.structs import replace
from tests.cli.sample_clusters import TWO, cluster, partition

from perdure.admin.metrics.maintenance_metrics import METRICS, collect_findings
from perdure.admin.problems.certificates import CertificateExpiry
from perdure.admin.problems.cluster_status import ClusterStatus, MaintenanceResults
from perdure.admin.problems.metadata_inspection import MetadataStatus
from perdure.admin.problems.verification import Verification
from perdure.cluster.log.consistency_check import LsnRange, SegmentReport
from perdure.cluster.metadata.member_status import MemberStatus
from perdure.cluster.protocol.log_types import Member
from perdure.cluster.protocol.segment_recovery import Wait

REPORT = SegmentReport(
    segment=0,
    lower=1,
    upper=100,
    answered=(),
    absent=(),
    missing=(LsnRange(7, 8),),
    under_replicated=(LsnRange(5, 9),),
    diverging=(LsnRange(1, 3), LsnRange(20, 21)),
)


def values(seen: ClusterStatus) -> dict[tuple[str, ...], object]:
    return {(each.metric.name, *each.labels): each.value for each in collect_findings(seen)}


def test_metrics_of_healthy_cluster() -> None:
    found = values(cluster())
    assert found["perdure_metadata_is_readable",] == 1
    assert found["perdure_cluster_partitions_waiting", "seal_quorum"] == 0
    assert ("perdure_log_diverging_records", "0") not in found  # nothing was compared yet


def test_metrics_of_problems() -> None:
    places = (MemberStatus(name="a", term=4), MemberStatus(name="b", failure="away"))
    verified = Verification(partition=0, began_at_ms=1, ended_at_ms=5_000, reports=(REPORT,))
    seen = replace(
        cluster(part=partition(None, waiting=Wait("repair_copies", (Member(TWO, b""),)))),
        findings=MaintenanceResults(
            MetadataStatus(members=places, failure="no quorum"),
            (verified,),
            certificates=(CertificateExpiry("cluster.tls-authority-file", "ca.pem", 7_000, -1),),
        ),
    )
    found = values(seen)
    assert {name for name, *_ in found} == {metric.name for metric in METRICS}
    assert found["perdure_metadata_is_readable",] == 0
    assert (found["perdure_metadata_places",], found["perdure_metadata_places_reached",]) == (2, 1)
    assert found["perdure_metadata_term",] == 4
    expiry = "perdure_certificate_expiry_timestamp_seconds"
    assert found[expiry, "cluster.tls-authority-file"] == 7
    assert found["perdure_cluster_partitions_waiting", "repair_copies"] == 1
    assert found["perdure_log_verified_timestamp_seconds", "0"] == 5
    assert found["perdure_log_diverging_records", "0"] == 3
    assert found["perdure_log_missing_records", "0"] == 1
    assert found["perdure_log_short_records", "0"] == 4
