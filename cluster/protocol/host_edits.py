"""Membership changes that apply to all nodes of a host.

Each node has its own register, so such a change takes several writes. These functions validate all
nodes before the first write. The changes are idempotent, so an interrupted one can simply be
repeated.
"""

from collections.abc import Collection, Sequence

from perdure.cluster.protocol import zone_quorum
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import (
    ClusterMeta,
    Nodes,
    WorkerState,
    ZoneQuorum,
    check_remaining,
)
from perdure.cluster.protocol.nodesets import NodesetRequest, choose_nodeset, log_candidates
from perdure.core.errors import MembershipRefused


def nodes_of(nodes: Nodes, host: str) -> list[NodeId]:
    """Returns a host's nodes, except removed ones, sorted by name with shorter names first."""
    host_nodes = [
        node for node in nodes if nodes[node].host_name == host and not nodes[node].is_removed
    ]
    return sorted(host_nodes, key=lambda node: (len(nodes[node].name), nodes[node].name))


def check_drain(cluster: ClusterMeta, nodes: Nodes, host: str) -> list[NodeId]:
    """Checks that a host can be drained, and returns its active nodes.

    Raises:
        MembershipRefused: Too few hosts or zones would remain to replicate each record.
    """
    return check_drain_of(cluster, nodes, nodes_of(nodes, host))


def check_drain_of(cluster: ClusterMeta, nodes: Nodes, drained: Sequence[NodeId]) -> list[NodeId]:
    """Like ``check_drain``, but takes node ids: either one node, or all of a host's nodes."""
    active = [node for node in drained if nodes[node].worker is WorkerState.ACTIVE]
    if active:
        copies = cluster.replication if any(nodes[node].may_store for node in active) else 0
        check_remaining(nodes, active[0], copies, along_with=active if len(drained) > 1 else ())
        for last in active:
            left = {node: nodes[node] for node in nodes if node == last or node not in active}
            zone_quorum.check_drain(cluster, left, last)
    return active


def missing_for_drain(
    cluster: ClusterMeta, nodes: Nodes, drained: Collection[NodeId], running: Collection[NodeId]
) -> list[NodeId]:
    """Returns the nodes that are down, if the running ones can't commit without ``drained``.

    The list is empty if they can, or if the drain affects no running node that has its disk.
    """
    staying = {
        node: value
        for node, value in nodes.items()
        if node not in drained and value.may_store and value.worker is WorkerState.ACTIVE
    }
    down = [node for node in staying if node not in running]
    if not down or not any(node in running and not nodes[node].is_disk_lost for node in drained):
        return []
    request = NodesetRequest(
        partition=0,
        leader=NodeId(0),
        replication=cluster.replication,
        spans_zones=cluster.zone_quorum is ZoneQuorum.ON,
    )
    return [] if choose_nodeset(request, log_candidates(staying, running.__contains__)) else down


def check_running(
    cluster: ClusterMeta, nodes: Nodes, drained: Collection[NodeId], running: Collection[NodeId]
) -> None:
    """Checks that the ``running`` nodes could still commit records without ``drained``.

    Raises:
        MembershipRefused: They would need a node that is down.
    """
    if down := missing_for_drain(cluster, nodes, drained, running):
        raise MembershipRefused(
            f"with {names_of(nodes, down)} down, writes would stop without "
            f"{names_of(nodes, drained)}: check that you named the right node, or first start or "
            f"replace {names_of(nodes, down)}"
        )


def takes_last_spare(cluster: ClusterMeta, nodes: Nodes, drained: Collection[NodeId]) -> bool:
    """Returns whether, after this drain, writes would need every remaining host.

    Two copies are exempt, because the only remedy would be a single copy, which risks the data.
    """
    staying = {node: value for node, value in nodes.items() if node not in drained}
    hosts = _count_log_hosts(staying)
    return 2 < cluster.replication == hosts < _count_log_hosts(nodes)


def check_spare(cluster: ClusterMeta, nodes: Nodes, drained: Collection[NodeId]) -> None:
    """Checks that a host could still be restarted without ``drained``.

    Raises:
        MembershipRefused: The number of copies has to be lowered first.
    """
    if takes_last_spare(cluster, nodes, drained):
        copies = cluster.replication
        raise MembershipRefused(
            f"each record needs {copies} copies, and only {copies} machines would remain without "
            f"{names_of(nodes, drained)}, so restarting any of them would stop all writes: first "
            f"run `perdure cluster copies --log {(copies + 1) // 2}`, or add --accept-no-spare"
        )


def names_of(nodes: Nodes, chosen: Collection[NodeId]) -> str:
    """Returns the names of the ``chosen`` nodes, sorted and separated by commas."""
    return ", ".join(sorted(nodes[node].name for node in chosen))


def is_leaving(nodes: Nodes, host: str) -> bool:
    """Returns whether every node on the host is being removed from the cluster.

    A host's nodes share its ports, so they have to stop together.
    """
    return all(nodes[node].is_leaving for node in nodes_of(nodes, host))


def check_stopped(nodes: Nodes, node: NodeId, running: Collection[NodeId]) -> None:
    """Checks that a node on a shared host has stopped before it is removed.

    Otherwise, it would keep accepting connections on the host's ports and fail their requests.

    Raises:
        MembershipRefused: The node is still running.
    """
    value = nodes[node]
    if node in running and len(nodes_of(nodes, value.host_name)) > 1:
        raise MembershipRefused(
            f"node {value.name!r} is still running on host {value.host_name!r}: stop the host "
            "first, or restart it with fewer --engine-processes"
        )


def _count_log_hosts(nodes: Nodes) -> int:
    active = (value for value in nodes.values() if value.worker is WorkerState.ACTIVE)
    return len({value.host_name for value in active if value.may_store})
