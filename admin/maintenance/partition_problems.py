"""Finds the problems of partitions and their logs. Pure."""

from collections.abc import Iterator

from perdure.admin.maintenance.cluster_status import ClusterStatus, PartitionStatus
from perdure.admin.maintenance.failure_domains import cut_off_domain, last_zone
from perdure.admin.maintenance.node_shortage import can_replace_tables, regain_nodes
from perdure.admin.maintenance.problem_types import Problem, Severity, list_names, list_partitions
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.segment_chain import open_segment
from perdure.cluster.protocol.segment_recovery import Wait
from perdure.cluster.protocol.table_digests import TablesComparison
from perdure.cluster.protocol.unsafe_close import is_permanently_lost
from perdure.core.durations import format_duration
from perdure.core.errors import HistoryForsaken
from perdure.core.limits import REPLICA_LAG_RECORDS_MAX, REPLICA_REPAIR_MS

# With this many segments in a partition's log, operators are warned that it isn't trimmed.
CHAIN_SEGMENTS_WARNING = 200


_WAITS = {
    "seal_quorum": "too few replicas are responding to find the end of its log",
    "repair_copies": "too few nodes are up to store copies of its last records",
    "repair_source": "they may have the only copies of some of its last records",
}


def partition_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Finds partitions without a leader or with broken tables, and logs with too few copies."""
    leaderless = [part.partition for part in status.partitions if part.leader is None]
    if leaderless:
        yield Problem(
            Severity.CRITICAL,
            f"no leader is known for {list_partitions(leaderless)}: calls are delayed or rejected",
            "restart the node"
            if status.is_single_node
            else (
                "a failover takes a few seconds. If this persists, start the nodes that are down "
                "and check the status on other nodes: the next leader reports what it is waiting "
                "for"
            ),
        )
    for part in status.partitions:
        if part.waiting is not None:
            yield _of_waiting(status, part.partition, part.waiting)
        if part.state is ReplicaState.BROKEN:
            name, reason = status.name_of(status.seen_by), part.broken_because or ""
            is_forsaken = reason.startswith(f"[{HistoryForsaken.code}]")
            yield Problem(
                Severity.CRITICAL,
                f"partition {part.partition} is broken on {name}: {reason}",
                (
                    "wipe this node's data directory and start it again: it will copy its "
                    "tables from the other nodes"
                )
                if is_forsaken
                else "keep a copy of the data directory and report a bug, then restart the node",
            )
        if part.tables is not None and part.tables.wrong:
            yield _of_tables(status, part.partition, part.tables)
        yield from _of_unsafe(part)
    if not status.is_single_node:
        yield from _of_copies(status)


def _of_tables(status: ClusterStatus, partition: int, comparison: TablesComparison) -> Problem:
    wrong, right = (
        list_names(map(status.name_of, nodes)) for nodes in (comparison.wrong, comparison.right)
    )
    return Problem(
        Severity.WARNING,
        f"partition {partition}: the tables of {wrong} differ from those of {right}, as of record "
        f"{comparison.lsn}",
        "wait until they are replaced by a copy, and report this with the nodes' logs: either a "
        "disk or memory is faulty, or perdure has a bug",
    )


def _of_waiting(status: ClusterStatus, partition: int, waiting: Wait) -> Problem:
    """Reports a takeover that waits for disks.

    An unsafe close is refused while a disk may return, and where the log can be recovered as soon
    as lost disks are marked. So its command is shown only when nothing else is left.
    """
    known = {node.node: node.value for node in status.nodes}
    awaited = [
        status.name_of(member.node)
        for member in waiting.members
        if not is_permanently_lost(known, member)
    ]
    names = awaited or [status.name_of(member.node) for member in waiting.members]
    what = (
        f"partition {partition} can't be recovered without {list_names(names)}: "
        f"{_WAITS[waiting.reason]}"
    )
    if awaited and (cut_off_domain(status) or last_zone(status)):
        advice = (
            "see the advice about the unreachable nodes. No acknowledged data is lost in the "
            "meantime"
        )
    elif awaited:
        advice = (
            f"start {list_names(awaited)} with the original disks; some of them may be enough, "
            "and no acknowledged data is lost in the meantime. If a disk is permanently lost, "
            "stop its node, then run: "
            f"{'; '.join(f'perdure nodes mark-lost {name}' for name in awaited)}"
        )
    elif waiting.reason == "repair_copies":
        advice = "wait a moment: the log will continue with the remaining copies"
    else:
        advice = (
            "all these disks are permanently lost. To continue without the records that were "
            f"stored only there, run: perdure log unsafe-close {partition}"
        )
    return Problem(Severity.CRITICAL, what, advice)


def _of_unsafe(part: PartitionStatus) -> Iterator[Problem]:
    """Reports segments that are closed without a quorum, until the log is trimmed after them."""
    opened = open_segment(part.meta)
    allowed = part.meta.allowed
    if allowed is not None and opened is not None and allowed.segment == opened.index:
        yield Problem(
            Severity.WARNING,
            f"partition {part.partition}: log segment {allowed.segment} will be closed unsafely, "
            f"as authorized by {allowed.by}",
            "wait for the next leader to close it; if this takes too long, start more nodes",
        )
    for done in part.meta.unsafe:
        if part.meta.chain and done.segment >= part.meta.chain[0].index:
            yield Problem(
                Severity.WARNING,
                f"partition {part.partition}: {done.by} closed log segment {done.segment} unsafely "
                f"before record {done.tail_lsn}: later acknowledged records are lost",
                "take snapshots: perdure snapshots create. If a node that was down reports a "
                "broken partition, wipe its data directory. This is shown until the log is trimmed",
            )


def _of_copies(status: ClusterStatus) -> Iterator[Problem]:
    long = [part.partition for part in status.partitions if _is_long(part)]
    if long:
        yield Problem(
            Severity.WARNING,
            f"{list_partitions(long)}: the log has {CHAIN_SEGMENTS_WARNING} segments or more",
            "the log isn't being trimmed, or the leader changes too often: check for replicas "
            "that are down or behind, check the snapshots, and see perdure_cluster_partition_epoch",
        )
    short = [part.partition for part in status.partitions if _is_under_replicated(status, part)]
    if short:
        yield Problem(
            Severity.WARNING,
            f"{list_partitions(short)}: some log records have fewer copies than configured",
            "keep all nodes up until the next trim has removed these records. With snapshots "
            "enabled, that happens worker.trim-delay after the next snapshot",
        )
    narrow: dict[int, list[int]] = {}
    for part in status.partitions:
        if _has_no_spare(status, part):
            narrow.setdefault(part.meta.chain[-1].replication, []).append(part.partition)
    for copies, partitions in narrow.items():
        yield Problem(
            Severity.WARNING,
            f"{list_partitions(partitions)}: new records are stored on only {copies} nodes: if "
            "one of them fails, writes will stop",
            "wait until the log uses more nodes before you stop or replace a node. A node that is "
            f"down is replaced after {format_duration(REPLICA_REPAIR_MS)}",
        )
    replica_count = status.cluster.partition_replicas
    few = [part.partition for part in status.partitions if _usable_replicas(part) < replica_count]
    if few:
        yield Problem(
            Severity.WARNING,
            f"{list_partitions(few)}: fewer than {replica_count} nodes have usable tables",
            (
                "wait for the tables to be copied. A node that has been dead for "
                f"{format_duration(REPLICA_REPAIR_MS)} is replaced automatically"
            )
            if can_replace_tables(status)
            else regain_nodes(status),
        )
    down = {node.node for node in status.nodes if not status.is_up(node)}  # reported already
    for part in status.partitions:
        for replica in part.replicas:
            is_following = not replica.is_coming and replica.node not in down
            if (replica.lag_records or 0) >= REPLICA_LAG_RECORDS_MAX and is_following:
                yield Problem(
                    Severity.WARNING,
                    f"{status.name_of(replica.node)} is {replica.lag_records} records behind in "
                    f"partition {part.partition}",
                    "wait for it to catch up; if the lag grows, the node or its disk is too slow",
                )


def _is_under_replicated(status: ClusterStatus, part: PartitionStatus) -> bool:
    """True after a disk was lost, or for the old log of a promoted single node."""
    return any(
        segment.is_under_replicated or segment.replication < status.cluster.replication
        for segment in part.meta.chain
    )


def _has_no_spare(status: ClusterStatus, part: PartitionStatus) -> bool:
    """True if the log needs all nodes that it uses, although more are available."""
    opened = open_segment(part.meta)
    storing = {node.node for node in status.nodes if node.value.may_store and status.is_up(node)}
    if opened is None or opened.replication == 1 or len(storing) <= opened.replication:
        return False
    return len(storing.intersection(opened.rule.nodes)) <= opened.replication


def _is_long(part: PartitionStatus) -> bool:
    return len(part.meta.chain) >= CHAIN_SEGMENTS_WARNING


def _usable_replicas(part: PartitionStatus) -> int:
    return sum(
        replica.role in ("leader", "candidate", "follower") and not replica.is_coming
        for replica in part.replicas
    )
