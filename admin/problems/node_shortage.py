"""Advice for a cluster that has too few nodes to store its logs and tables."""

from perdure.admin.problems.cluster_status import ClusterStatus, PartitionStatus
from perdure.admin.problems.failure_domains import has_majority, up_nodes
from perdure.admin.problems.problem_types import list_names
from perdure.cluster.protocol.log_types import Member
from perdure.cluster.protocol.membership import StorageState, WorkerState
from perdure.cluster.protocol.segment_chain import open_segment
from perdure.cluster.protocol.unsafe_close import is_permanently_lost

AUTO_VOTERS = (
    "the cluster chooses better voters within minutes. If an operator has pinned them, run: "
    "perdure cluster voters --auto"
)


def missing_disks(status: ClusterStatus, part: PartitionStatus) -> tuple[Member, ...]:
    """Returns the unavailable replicas of the log segment that a partition is writing to.

    A replica is unavailable if its node is down or its disk is lost.
    """
    opened = open_segment(part.meta)
    known = {node.node: node.value for node in status.nodes}
    usable = {
        node.node
        for node in status.nodes
        if status.is_up(node) and node.value.storage is not StorageState.DATA_LOSS
    }
    return tuple(
        member
        for member in (opened.nodeset if opened is not None else ())
        if member.node not in usable or is_permanently_lost(known, member)
    )


def is_log_unrecoverable(status: ClusterStatus, part: PartitionStatus) -> bool:
    """Returns whether too few disks remain for a new leader to find the end of a partition's log.

    The answer is derived from the cluster's shared metadata. Every node therefore reaches the same
    conclusion, even if it isn't the one that is trying to become the leader.
    """
    opened = open_segment(part.meta)
    if opened is None or status.is_single_node:
        return False
    missing = missing_disks(status, part)
    return not opened.rule.is_seal_quorum([m.node for m in opened.nodeset if m not in missing])


def needs_recovery(status: ClusterStatus) -> bool:
    """Returns whether any partition's log, or the metadata store, has lost its quorum.

    Failed nodes then can't simply be replaced. Unless they return, the operator has to run
    ``perdure cluster recover``.
    """
    has_lost_log = any(is_log_unrecoverable(status, part) for part in status.partitions)
    return has_lost_log or not has_majority(status, up_nodes(status))


def recover_command(status: ClusterStatus) -> str:
    """Returns the ``perdure cluster recover`` command line to suggest to the operator.

    Its ``--lost`` option names the nodes that are down or have lost their disks.
    """
    lost = (
        node.node
        for node in status.nodes
        if not status.is_up(node) or node.value.storage is StorageState.DATA_LOSS
    )
    names = ",".join(status.names_of(lost))
    return f"perdure cluster recover{' --lost ' * bool(names)}{names}"


def unavailable_nodes(status: ClusterStatus) -> tuple[str, ...]:
    """Returns the names of the nodes that are down, or can't store records or tables."""
    return status.names_of(
        node.node
        for node in status.nodes
        if not (status.is_up(node) and node.value.may_store and node.value.may_work)
    )


def can_replace_tables(status: ClusterStatus) -> bool:
    """Returns whether enough nodes, zones and hosts are up to hold every table replica."""
    replica_count = status.cluster.partition_replicas
    working = [node for node in status.nodes if node.value.worker is WorkerState.ACTIVE]
    up = [node.value for node in working if status.is_up(node)]
    kept = up + [node.value for node in working if not node.value.is_disk_lost]
    zones, all_zones = ({value.zone for value in each} for each in (up, kept))
    hosts, all_hosts = ({value.host_name for value in each} for each in (up, kept))
    has_zones = len(zones) >= min(2, replica_count, len(all_zones))
    return (
        len(up) >= replica_count and has_zones and len(hosts) >= min(replica_count, len(all_hosts))
    )


def regain_nodes(status: ClusterStatus) -> str:
    """Returns advice on how to get enough usable nodes.

    In order of preference, it suggests starting nodes that are down, fixing nodes that can't store
    records, or cancelling a drain. If none of these apply, the cluster needs another node.
    """
    working = [node for node in status.nodes if node.value.worker is WorkerState.ACTIVE]
    down = [node for node in working if not status.is_up(node) and not node.value.is_disk_lost]
    if down:
        return f"start {list_names(node.value.name for node in down)}"
    unfit = [node for node in working if not (status.is_up(node) and node.value.may_store)]
    if unfit:
        return f"see the advice for {list_names(node.value.name for node in unfit)}, or add a node"
    drained = [node for node in status.nodes if status.is_up(node) and node not in working]
    if drained:
        return f"add a node, or cancel the drain: perdure nodes undrain {drained[0].value.name}"
    return "add a node"
