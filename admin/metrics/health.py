"""The JSON response to ``GET /health`` on the node port."""

from perdure.admin.metrics.listener_statistics import Listener
from perdure.admin.metrics.node_statistics import NodeStatistics
from perdure.admin.problems.cluster_status import ClusterStatus
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.membership import MemberState, StorageState
from perdure.core.durations import format_duration

_ROLES = ["http-ingress", "admin", "worker", "log-server", "metadata-server"]
_NAMES = {
    Listener.INGRESS: "http-ingress-server",
    Listener.ADMIN: "admin-api-server",
    Listener.NODE: "message-fabric-server",
}


def health_document(node: NodeStatistics) -> dict[str, object]:
    """Returns the health report of a running node.

    ``worker_status`` is Degraded while a partition is halted, a single node doesn't lead all of its
    partitions, or the node is isolated from its cluster. ``log_server_status`` is ReadOnly while
    the disk is full, and otherwise reflects the node's storage state in the cluster metadata.
    """
    partitions = node.runtime.partitions
    halted: list[int] = [part.partition for part in partitions if part.processor.is_halted]
    cluster = node.cluster.status if node.cluster is not None else None
    if cluster is not None:
        halted = sorted({*halted} | _broken(cluster))
    is_leading = not node.runtime.is_single_node or all(
        part.leader.is_leading for part in partitions
    )
    is_isolated = cluster is not None and cluster.is_isolated
    is_well = is_leading and not halted and not is_isolated
    return {
        "status": "FailingOver" if node.ingress.is_draining or is_isolated else "Alive",
        "node_id": f"N{node.node_id}:{node.generation}",
        "node_name": node.node_name,
        "cluster_name": node.cluster_name,
        "roles": _ROLES,
        "age": format_duration(node.age_ms),
        "admin_status": "Ready",
        "worker_status": "Ready" if is_well else "Degraded",
        "log_server_status": _log_server(node),
        "metadata_server_status": "Member" if cluster is None else _metadata(cluster),
        "halted_partitions": halted,
        "bound_addresses": [
            {"name": _NAMES[listener.name], "address": listener.address, "kind": "tcp"}
            for listener in node.listeners
        ],
        "advertised_addresses": [
            {"name": _NAMES[listener.name], "address": listener.url, "kind": "http"}
            for listener in node.listeners
        ],
    }


_STORAGE = {
    StorageState.PROVISIONING: "StartingUp",
    StorageState.READ_WRITE: "Ready",
    StorageState.READ_ONLY: "ReadOnly",
    StorageState.DATA_LOSS: "FailSafe",
    StorageState.DISABLED: "ReadOnly",
}


def _log_server(node: NodeStatistics) -> str:
    if node.runtime.is_disk_full:
        return "ReadOnly"
    if node.cluster is None:
        return "Ready"
    own = node.cluster.status.own
    return _STORAGE[own.value.storage] if own is not None else "FailSafe"


def _metadata(status: ClusterStatus) -> str:
    is_voter = status.own is not None and status.own.value.metadata is MemberState.VOTER
    return "Member" if is_voter else "Standby"


def _broken(status: ClusterStatus) -> set[int]:
    return {part.partition for part in status.partitions if part.state is ReplicaState.BROKEN}
