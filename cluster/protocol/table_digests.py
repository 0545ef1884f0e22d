"""Decides which replicas of a partition have the right tables, from digests in their reports.

Replicas that applied the same records have the same tables (I-16). After some records, each replica
reports a digest of its tables as of that record. If they differ, the tables that most replicas have
count, and with a tie those of the leader: clients have seen these.
"""

from collections import Counter
from collections.abc import Mapping

import msgspec

from perdure.cluster.protocol.failure_detector import FailureDetector, ReplicaReport, Role
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.segment_chain import PartitionMeta, open_segment


class TablesComparison(msgspec.Struct, frozen=True):
    """The tables of all replicas as of record ``lsn``.

    Those of the nodes in ``wrong`` differ from those in ``right``.
    """

    lsn: int
    right: tuple[NodeId, ...]
    wrong: tuple[NodeId, ...]


def compare_replicas(
    detector: FailureDetector, partition: int, meta: PartitionMeta
) -> TablesComparison | None:
    """Compares the tables of the partition's replicas that are up, as ``compare_tables`` does."""
    opened = open_segment(meta)
    leader = opened.writer.node if opened is not None else None
    return compare_tables(live_replicas(detector, partition, meta), leader)


def live_replicas(
    detector: FailureDetector, partition: int, meta: PartitionMeta
) -> dict[NodeId, ReplicaReport]:
    """Returns the reports of the partition's replicas that are up and have tables.

    If the report of a replica isn't known yet, it counts without a digest.
    """
    live: dict[NodeId, ReplicaReport] = {}
    for node in meta.replicas.current:
        writer = detector.writer(node)
        report = detector.replica_report(writer, partition) if writer is not None else None
        report = report or ReplicaReport(partition, Role.FOLLOWER, 0, 0, 0)
        if report.role is not Role.ABSENT and not detector.state(node).is_gone:
            live[node] = report
    return live


def compare_tables(
    reports: Mapping[NodeId, ReplicaReport], leader: NodeId | None
) -> TablesComparison | None:
    """Compares the digests that replicas have reported.

    Returns None until all of them have reported one as of the same record.
    """
    digests = {node: (report.digest_lsn, report.digest) for node, report in reports.items()}
    lsns = {lsn for lsn, _ in digests.values()}
    if len(lsns) != 1 or lsns == {0}:
        return None
    counts = Counter(digests.values())
    most = max(counts.values())
    candidates = sorted(digest for digest, count in counts.items() if count == most)
    preferred = digests.get(leader) if leader is not None else None
    chosen = preferred if preferred in candidates else candidates[0]
    return TablesComparison(
        lsns.pop(),
        tuple(sorted(node for node, digest in digests.items() if digest == chosen)),
        tuple(sorted(node for node, digest in digests.items() if digest != chosen)),
    )
