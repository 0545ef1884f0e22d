"""Says how a cluster gets enough nodes again for its logs and tables. Pure."""

from perdure.admin.maintenance.cluster_status import ClusterStatus
from perdure.admin.maintenance.problem_types import list_names
from perdure.cluster.protocol.membership import WorkerState


def can_replace_tables(status: ClusterStatus) -> bool:
    """True if the running nodes can hold all copies of tables, in enough zones and hosts."""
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
    """Returns the next step while too few nodes are in use.

    Nodes that are down come first, then those that can't store anything, then those that are
    being drained. If there are none of them, the cluster is too small.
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
