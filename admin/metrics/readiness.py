"""The readiness check, which decides whether a node has caught up with its cluster.

A rolling update stops the next node as soon as this one reports that it is ready. By then, this
node must be able to take over, with its own copies of the metadata, log and tables.
"""

from collections.abc import Iterator

from perdure.admin.problems.cluster_status import ClusterStatus, PartitionStatus
from perdure.admin.problems.problem_types import list_partitions
from perdure.cluster.protocol.membership import MemberState, StorageState
from perdure.core.limits import REPLICA_LAG_RECORDS_MAX

_HAS_TABLES = ("leader", "candidate", "follower")


def readiness_blockers(status: ClusterStatus, targets: dict[int, int]) -> Iterator[str]:
    """Yields the reasons why this node isn't ready, given its view of the cluster in ``status``.

    In each partition, the node has to reach the LSN that the leader had applied when this check
    first saw it. A small lag alone doesn't make the node ready, because even a few missing records
    may be large.

    ``targets`` remembers these LSNs by partition. It is updated in place, so pass the same
    dictionary on every call.
    """
    own = status.own
    if own is None:
        yield "the node was removed from the cluster"
        return
    members = {member.name: member for member in status.findings.metadata.members}
    if own.value.metadata is MemberState.VOTER:
        member = members.get(own.value.name)
        if member is None or member.failure is not None or not member.has_leader:
            yield "its metadata member has no leader yet"
    if own.value.storage is StorageState.PROVISIONING:
        yield "it doesn't store log records yet"
    behind = [part.partition for part in status.partitions if _is_behind(status, part, targets)]
    if behind:
        yield f"its tables for {list_partitions(behind)} are not up to date yet"


def _is_behind(status: ClusterStatus, part: PartitionStatus, targets: dict[int, int]) -> bool:
    replicas = {replica.node: replica for replica in part.replicas}
    own = replicas.get(status.seen_by)
    if own is None or own.is_coming:
        return False
    if own.role not in _HAS_TABLES:
        return True
    if part.leader is None or part.leader not in replicas:
        # A live replica that hasn't reported yet may turn out to be the leader.
        return any(replica.role == "unknown" and not replica.is_coming for replica in part.replicas)
    newest = replicas[part.leader].applied_lsn
    target = targets[part.partition] = min(targets.get(part.partition, newest), newest)
    return own.applied_lsn < target or (own.lag_records or 0) >= REPLICA_LAG_RECORDS_MAX
