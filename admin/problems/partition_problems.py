"""Detects problems with partitions and their logs."""

from collections.abc import Iterator

from perdure.admin.problems.cluster_status import ClusterStatus, PartitionStatus
from perdure.admin.problems.node_shortage import (
    can_replace_tables,
    is_log_unrecoverable,
    missing_disks,
    recover_command,
    regain_nodes,
    unavailable_nodes,
)
from perdure.admin.problems.problem_types import Problem, Severity, list_names, list_partitions
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.segment_chain import open_segment
from perdure.cluster.protocol.segment_recovery import Wait
from perdure.cluster.protocol.table_digests import TablesComparison
from perdure.cluster.protocol.unsafe_close import is_permanently_lost
from perdure.core.durations import format_duration
from perdure.core.errors import StoreUnreadable
from perdure.core.limits import REPLICA_LAG_RECORDS_MAX, REPLICA_REPAIR_MS
from perdure.node.upkeep.damaged_tables import damaged_file

# A log with this many segments causes a warning that it isn't being trimmed.
CHAIN_SEGMENTS_WARNING = 200


_WAITS = {
    "seal_quorum": "too few replicas are responding to find the end of the log",
    "repair_copies": "too few nodes are up to store copies of the last records",
    "repair_source": "they may have the only copies of some of the last records",
}


def partition_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Yields problems with the partitions' leaders, logs and tables.

    Problems that only this node can see are reported by ``replica_problems`` instead.
    """
    stuck = [part for part in status.partitions if is_log_unrecoverable(status, part)]
    if stuck:
        missing = tuple(disk for part in stuck for disk in missing_disks(status, part))
        numbers = [part.partition for part in stuck]
        yield _of_waiting(status, numbers, Wait("seal_quorum", missing))
    yield from _of_leaders(status)
    for part in status.partitions:
        if part.tables is not None and part.tables.wrong:
            yield _of_tables(status, part.partition, part.tables)
    yield from _of_unsafe(status)
    if not status.is_single_node:
        yield from _of_segments(status)
        yield from _of_replicas(status)


def replica_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Yields problems with this node's own replicas, which other nodes can't see.

    Either the replica's tables are broken, or something prevents it from taking over as leader.
    """
    waits, broken = dict[Wait, list[int]](), dict[str, list[int]]()
    for part in status.partitions:
        if part.waiting is not None and not is_log_unrecoverable(status, part):
            waits.setdefault(part.waiting, []).append(part.partition)
        if part.state is ReplicaState.BROKEN and not _is_damaged(status, part):
            broken.setdefault(part.broken_because or "", []).append(part.partition)
    yield from _of_damaged_tables(status)
    for waiting, partitions in waits.items():
        yield _of_waiting(status, partitions, waiting)
    name = status.name_of(status.seen_by)
    for reason, partitions in broken.items():
        yield Problem(
            Severity.CRITICAL,
            f"{list_partitions(partitions)} {_be(partitions)} broken on {name}: {reason}",
            "keep a copy of the data directory and report a bug, then restart the node",
            nodes=(name,),
        )


def _is_damaged(status: ClusterStatus, part: PartitionStatus) -> bool:
    """Returns whether this node's replica has an unreadable tables file that can be replaced.

    A node in a cluster repairs such damage by fetching a new copy of the tables. A standalone node
    can't do that, so the result is always False there.
    """
    reason = part.broken_because or ""
    return not status.is_single_node and reason.startswith(f"[{StoreUnreadable.code}]")


def _of_damaged_tables(status: ClusterStatus) -> Iterator[Problem]:
    """Reports partitions whose tables were damaged on this node.

    Damage may mean that the disk is failing. The report therefore remains after the tables have
    been replaced, until the operator deletes the damaged file.
    """
    damaged = [
        part
        for part in status.partitions
        if part.partition in status.damaged_tables or _is_damaged(status, part)
    ]
    if not damaged:
        return
    name, numbers = status.name_of(status.seen_by), [part.partition for part in damaged]
    what = f"the tables of {list_partitions(numbers)} were damaged on {name}"
    if any(part.state in (ReplicaState.BOOTSTRAPPING, ReplicaState.BROKEN) for part in damaged):
        yield Problem(
            Severity.WARNING,
            f"{what}, and are being copied again",
            "keep the other nodes up until the copy has finished: perdure cluster wait",
            nodes=(name,),
        )
    else:
        file = damaged_file(numbers[0] if len(numbers) == 1 else "*")
        yield Problem(
            Severity.NOTE,
            f"{what}, and have been replaced",
            f"check the disk, then delete {file} in the node's data directory",
        )


def _of_leaders(status: ClusterStatus) -> Iterator[Problem]:
    leaderless = [part for part in status.partitions if part.leader is None]
    if moving := [part.partition for part in leaderless if part.is_moving]:
        yield Problem(
            Severity.NOTE,
            f"{list_partitions(moving)} {_be(moving)} moving to a new leader: calls wait briefly",
            "no action is needed. To wait for it: perdure cluster wait",
        )
    if failed := [part.partition for part in leaderless if not part.is_moving]:
        yield Problem(
            Severity.CRITICAL,
            f"no leader is known for {list_partitions(failed)}: calls are delayed or rejected",
            "restart the node"
            if status.is_single_node
            else "a failover takes a few seconds. If this persists, check the logs of the nodes "
            f"listed by: perdure partitions describe {failed[0]}",
            caused_by=_without_tables(status, failed) + unavailable_nodes(status),
        )
    led = (part for part in status.partitions if part.leader is not None)
    if blocked := [part.partition for part in led if _is_blocked(status, part)]:
        yield Problem(
            Severity.CRITICAL,
            f"{list_partitions(blocked)} can't commit: too few of the log's nodes are up",
            regain_nodes(status),
            caused_by=unavailable_nodes(status),
        )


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


def _of_waiting(status: ClusterStatus, partitions: list[int], waiting: Wait) -> Problem:
    """Reports logs that a new leader can't recover until some missing disks return."""
    known = {node.node: node.value for node in status.nodes}
    names = status.names_of(member.node for member in waiting.members)
    awaited = status.names_of(m.node for m in waiting.members if not is_permanently_lost(known, m))
    what = (
        f"{list_partitions(partitions)} can't be recovered without "
        f"{list_names(awaited or names)}: {_WAITS[waiting.reason]}"
    )
    if awaited:
        advice = (
            f"start {list_names(awaited)} with the original disks; some of them may be enough, "
            "and no acknowledged data is lost in the meantime. If the disks are permanently lost, "
            f"run: {recover_command(status)}"
        )
    elif waiting.reason == "repair_copies":
        advice = "wait a moment: the log will continue with the remaining copies"
    else:
        advice = (
            "all these disks are permanently lost. To continue without the records that were "
            f"stored only there, run: {recover_command(status)}"
        )
    return Problem(Severity.CRITICAL, what, advice, caused_by=names)


def _of_unsafe(status: ClusterStatus) -> Iterator[Problem]:
    """Reports log segments that were closed without a quorum, or are about to be.

    A closed segment is reported until it has been trimmed from the log.
    """
    pending, closed = dict[str, list[int]](), list[Problem]()
    advice = (
        "this is shown until the log is trimmed. If you use snapshots, take one now: perdure "
        "snapshots create"
    )
    for part in status.partitions:
        opened, allowed = open_segment(part.meta), part.meta.allowed
        if allowed is not None and opened is not None and allowed.segment == opened.index:
            pending.setdefault(allowed.by, []).append(part.partition)
        for done in part.meta.unsafe:
            if part.meta.chain and done.segment >= part.meta.chain[0].index:
                what = (
                    f"partition {part.partition}: {done.by} closed log segment {done.segment} "
                    f"unsafely before record {done.tail_lsn}"
                )
                closed.append(Problem(Severity.WARNING, what, advice))
    for by, partitions in pending.items():
        yield Problem(
            Severity.WARNING,
            f"{list_partitions(partitions)}: the open log segment will be closed unsafely, as "
            f"authorized by {by}",
            "wait for the next leader to close it; if this takes too long, start more nodes",
        )
    if closed:
        what = "the log was closed without a quorum: the last acknowledged records may be lost"
        yield Problem(Severity.WARNING, what, advice, consequences=tuple(closed))


def _of_segments(status: ClusterStatus) -> Iterator[Problem]:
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
            "keep all nodes up until these records have been copied or trimmed: perdure cluster "
            "wait",
            caused_by=unavailable_nodes(status),
        )
    narrow: dict[int, list[int]] = {}
    for part in status.partitions:
        if _has_no_spare(status, part) and not _is_blocked(status, part):
            narrow.setdefault(part.meta.chain[-1].replication, []).append(part.partition)
    for copies, partitions in narrow.items():
        yield Problem(
            Severity.WARNING,
            f"{list_partitions(partitions)}: new records are stored on only {copies} nodes. If one "
            "of them fails, writes will stop",
            "before you stop another node, wait until the log uses more nodes: perdure cluster "
            "wait",
            caused_by=unavailable_nodes(status) + _starting_nodes(status),
        )


def _of_replicas(status: ClusterStatus) -> Iterator[Problem]:
    replica_count = status.cluster.partition_replicas
    few = [part.partition for part in status.partitions if _usable_replicas(part) < replica_count]
    if few:
        nodes = "no node has" if replica_count == 1 else f"fewer than {replica_count} nodes have"
        yield Problem(
            Severity.WARNING,
            f"{list_partitions(few)}: {nodes} usable tables",
            (
                "wait for the tables to be copied. A node that has been dead for "
                f"{format_duration(REPLICA_REPAIR_MS)} is replaced automatically"
            )
            if can_replace_tables(status)
            else regain_nodes(status),
            caused_by=_without_tables(status, few) or unavailable_nodes(status),
        )
    behind: dict[str, list[int]] = {}
    for part in status.partitions:
        for replica in part.replicas:
            is_following = replica.role == "follower" and not replica.is_coming
            if is_following and (replica.lag_records or 0) >= REPLICA_LAG_RECORDS_MAX:
                behind.setdefault(status.name_of(replica.node), []).append(part.partition)
    for name, partitions in sorted(behind.items()):
        yield Problem(
            Severity.WARNING,
            f"{name} is {REPLICA_LAG_RECORDS_MAX:,} or more records behind in "
            f"{list_partitions(partitions)}",
            "wait for it to catch up; if the lag grows, the node or its disk is too slow. See "
            "`perdure partitions replicas`",
            caused_by=(name,),
        )


def _be(partitions: list[int]) -> str:
    return "is" if len(partitions) == 1 else "are"


def _without_tables(status: ClusterStatus, partitions: list[int]) -> tuple[str, ...]:
    """Returns the names of the nodes whose replicas of these partitions have no usable tables."""
    return status.names_of(
        replica.node
        for part in status.partitions
        if part.partition in partitions
        for replica in part.replicas
        if not replica.has_tables and not replica.is_coming
    )


def _starting_nodes(status: ClusterStatus) -> tuple[str, ...]:
    return status.names_of(node.node for node in status.nodes if node.state is NodeState.SUSPECT)


def _is_blocked(status: ClusterStatus, part: PartitionStatus) -> bool:
    """Returns whether writes to a partition's log are blocked because too few of its nodes are up.

    A write needs a quorum of the nodes that store the log's open segment.
    """
    opened = open_segment(part.meta)
    if opened is None or status.is_single_node:
        return False
    up = {node.node for node in status.nodes if status.is_up(node)}
    return not opened.rule.is_write_quorum(up.intersection(opened.rule.nodes))


def _is_under_replicated(status: ClusterStatus, part: PartitionStatus) -> bool:
    """Returns whether any segment of a partition's log has too few copies.

    This happens after a disk is lost, or after a single node is turned into a cluster.
    """
    return any(
        segment.is_under_replicated or segment.replication < status.cluster.replication
        for segment in part.meta.chain
    )


def _has_no_spare(status: ClusterStatus, part: PartitionStatus) -> bool:
    """Returns whether a log has no spare node to write to, even though the cluster has one.

    Records are written only to the nodes of the log's open segment. If the number of usable nodes
    among them doesn't exceed the replication factor, one more failure would block writes. Always
    returns False for an unreplicated log.
    """
    opened = open_segment(part.meta)
    storing = {node.node for node in status.nodes if node.value.may_store and status.is_up(node)}
    if opened is None or opened.replication == 1 or len(storing) <= opened.replication:
        return False
    return len(storing.intersection(opened.rule.nodes)) <= opened.replication


def _is_long(part: PartitionStatus) -> bool:
    return len(part.meta.chain) >= CHAIN_SEGMENTS_WARNING


def _usable_replicas(part: PartitionStatus) -> int:
    return sum(replica.has_tables and not replica.is_coming for replica in part.replicas)
