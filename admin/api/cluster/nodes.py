"""Endpoints for inspecting and managing the cluster, its nodes and its partitions.

These endpoints only request a change, by editing a metadata register or sending a message to a
partition's leader. The controller and the leaders then carry it out. A node that isn't part of a
cluster reports its status, but rejects changes.
"""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.cluster.cluster_json import (
    Cluster,
    NodeDetail,
    Nodes,
    Partition,
    Partitions,
    node_detail,
    node_json,
    partition_json,
)
from perdure.admin.api.cluster.status_merge import NodeReport, merged_status, own_report
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, by_partition_parameter
from perdure.admin.api.http.json_types import Count
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request, Response, json_response
from perdure.admin.api.http.routes import Success
from perdure.admin.api.http.scatter import query_other_nodes
from perdure.admin.problems.cluster_status import ClusterStatus, NodeStatus, PartitionStatus
from perdure.cluster.protocol import host_edits, segment_chain, zone_quorum
from perdure.cluster.protocol import membership as edits
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import NodeMeta, WorkerState
from perdure.cluster.protocol.node_ids import find_by_id
from perdure.cluster.protocol.segment_chain import PartitionMeta, freeze, pin
from perdure.core.errors import BadRequest, MembershipRefused, NotFound
from perdure.core.limits import FD_TICK_MS, HAND_OVER_MS

if TYPE_CHECKING:  # a single node starts faster without this import
    from perdure.cluster.control.control_plane import ControlPlane

_DIGITS_MAX = 9
_AT = "/perdure/cluster"
TO = parameters.text("to", "The node's name or number.")
NO_SPARE = parameters.flag(
    "accept_no_spare", "Continue even if restarting any remaining machine would stop writes."
)
ROUTES = Routes("cluster")
_CHANGED = (404, 409, 503)
_WITH_NODE = (400, *_CHANGED)


class NodeRemoved(msgspec.Struct):
    """The response to a successful request to remove a node. `is_removed` is always true."""

    name: str
    id: Count
    is_removed: bool


# --- Status -------------------------------------------------------------------------------------


@ROUTES.add(
    "GET", _AT, permission=Permission.LOOK, is_filtered=True, routing=by_partition_parameter
)
async def get_cluster(context: Context, request: Request) -> Cluster:
    """Get the cluster's status, including problems reported by any node, grouped by cause.

    With `partition`, return only the problems reported by that partition's leader, ungrouped.
    """
    viewer = limited_viewer(request.caller)
    if request.get(ONE_PARTITION) is not None:
        status = context.cluster.status()
        return own_report(status) if viewer is None else merged_status(status, {}, viewer=viewer)
    remote = await query_other_nodes(context, _AT, NodeReport, {})
    status = context.cluster.status()
    # A node that has been declared dead in the meantime is reported as such.
    up = {node.node for node in status.nodes if status.is_up(node)}
    unanswered = [other.node for other in remote.failed if other.node in up]
    reports = {other.node: report for other, report in remote.results.items()}
    return merged_status(status, reports, unanswered, viewer=viewer)


@ROUTES.add("GET", "/perdure/nodes", permission=Permission.LOOK, is_filtered=True)
async def list_nodes(context: Context, request: Request) -> Nodes:
    """List the cluster's nodes."""
    seen = context.cluster.status()
    return Nodes([node_json(node, seen) for node in seen.nodes])


@ROUTES.add(
    "GET", "/perdure/nodes/{node}", permission=Permission.LOOK, is_filtered=True, errors=(400, 404)
)
async def get_node(context: Context, request: Request) -> NodeDetail:
    """Get a node by name or number, including anything that blocks its removal."""
    seen = context.cluster.status()
    return node_detail(find_node(seen, request.parameters["node"]), seen)


@ROUTES.add("GET", "/perdure/partitions", permission=Permission.LOOK, is_filtered=True)
async def list_partitions(context: Context, request: Request) -> Partitions:
    """List partitions with their leaders, epochs and replicas."""
    seen = context.cluster.status()
    return Partitions([partition_json(part, seen) for part in seen.partitions])


@ROUTES.add(
    "GET",
    "/perdure/partitions/{partition}",
    permission=Permission.LOOK,
    is_filtered=True,
    errors=(404,),
)
async def get_partition(context: Context, request: Request) -> Partition:
    """Get a partition and its replicas."""
    seen = context.cluster.status()
    return partition_json(find_partition(seen, request), seen)


# --- Nodes --------------------------------------------------------------------------------------


@ROUTES.add(
    "PATCH",
    "/perdure/nodes/{node}/drain",
    permission=Permission.RUN,
    query=(NO_SPARE,),
    errors=_WITH_NODE,
)
async def drain_node(context: Context, request: Request) -> NodeDetail:
    """Drain a node, so that other nodes take over its partitions, tables and log records."""
    plane = plane_of(context)
    seen = context.cluster.status()
    status = find_node(seen, request.parameters["node"])
    node, copies = status.node, seen.cluster.replication
    if status.value.worker is WorkerState.ACTIVE:
        check_others_running(seen, [node])
        check_spare(seen, request, plane.membership.nodes, [node])

    def change(known: NodeMeta) -> NodeMeta:
        zone_quorum.check_drain(seen.cluster, plane.membership.nodes, node)
        return edits.drain({**plane.membership.nodes, node: known}, node, copies)

    drained = await _edit_node(context, node, change)
    if status.value.worker is not WorkerState.ACTIVE:
        return drained  # a repeated request must not roll back an existing drain
    await plane.membership.refresh()
    try:  # Check again after writing: of two concurrent drains, the later one sees both.
        edits.check_remaining(plane.membership.nodes, node, copies if status.value.may_store else 0)
        nodes = {**plane.membership.nodes, node: status.value}
        zone_quorum.check_drain(seen.cluster, nodes, node)
        check_spare(seen, request, nodes, [node])
    except MembershipRefused:
        await plane.membership.edit_node(node, edits.undrain)
        raise
    return drained


@ROUTES.add("PATCH", "/perdure/nodes/{node}/undrain", permission=Permission.RUN, errors=_WITH_NODE)
async def undrain_node(context: Context, request: Request) -> NodeDetail:
    """Cancel a drain, so that the node is assigned work again."""
    return await _edit_named(context, request, edits.undrain)


@ROUTES.add("PATCH", "/perdure/nodes/{node}/resume", permission=Permission.RUN, errors=_WITH_NODE)
async def resume_node(context: Context, request: Request) -> NodeDetail:
    """Allow a node that lost its log to store log records again."""
    return await _edit_named(context, request, edits.resume)


@ROUTES.add(
    "PATCH", "/perdure/nodes/{node}/mark-lost", permission=Permission.OWN, errors=_WITH_NODE
)
async def mark_lost_node(context: Context, request: Request) -> NodeDetail:
    """Mark a dead node's disk as permanently lost."""
    plane = plane_of(context)
    node = find_node(context.cluster.status(), request.parameters["node"])
    if not plane.detector.state(node.node).is_gone:
        raise MembershipRefused(
            f"node {node.value.name!r} is {node.state.value}: stop it before marking its disk as "
            "lost"
        )
    return await _edit_node(context, node.node, edits.mark_lost)


@ROUTES.add("DELETE", "/perdure/nodes/{node}", permission=Permission.OWN, errors=_WITH_NODE)
async def remove_node(context: Context, request: Request) -> NodeRemoved:
    """Permanently remove a drained node."""
    plane = plane_of(context)
    await plane.membership.refresh()  # the cached registers may be missing a recent blocker
    node = find_node(context.cluster.status(), request.parameters["node"])

    def change(known: NodeMeta) -> NodeMeta:
        nodes = {**plane.membership.nodes, node.node: known}
        removed = edits.remove(nodes, node.node, plane.membership.partitions)
        is_gone = plane.detector.state(node.node).is_gone
        host_edits.check_stopped(nodes, node.node, () if is_gone else (node.node,))
        return removed

    await plane.membership.edit_node(node.node, change)
    return NodeRemoved(node.value.name, node.node, True)


async def _edit_named(
    context: Context, request: Request, change: Callable[[NodeMeta], NodeMeta]
) -> NodeDetail:
    # This raises an error on a single node.
    plane_of(context)
    node = find_node(context.cluster.status(), request.parameters["node"])
    return await _edit_node(context, node.node, change)


async def _edit_node(
    context: Context, node: NodeId, change: Callable[[NodeMeta], NodeMeta]
) -> NodeDetail:
    await plane_of(context).membership.edit_node(node, change)
    seen = context.cluster.status()
    for status in seen.nodes:
        if status.node == node:
            return node_detail(status, seen)
    raise NotFound(f"there is no node {seen.name_of(node)!r}: it has just been removed")


# --- Partitions ---------------------------------------------------------------------------------


@ROUTES.add(
    "PATCH",
    "/perdure/partitions/{partition}/lead",
    permission=Permission.RUN,
    query=(TO,),
    returns=(
        Success(200, Partition, "The node is now the partition's leader."),
        Success(
            202, Partition, "The request was accepted, but is still in progress after ten seconds."
        ),
    ),
    errors=(400, 404, 409),
)
async def lead_partition(context: Context, request: Request) -> Response:
    """Transfer a partition's leadership to a node. Rebalancing may move it again later."""
    plane = plane_of(context)
    seen = context.cluster.status()
    part, to = find_partition(seen, request), _to(seen, request)
    if part.leader != to.node:
        plane.hand_over(part.partition, to.node)
    deadline = context.clock.monotonic() + HAND_OVER_MS / 1000
    while part.leader != to.node and context.clock.monotonic() < deadline:
        await asyncio.sleep(FD_TICK_MS / 1000)
        plane.membership.notify_partition_changed(part.partition)
        seen = context.cluster.status()
        part = find_partition(seen, request)
    return json_response(200 if part.leader == to.node else 202, partition_json(part, seen))


@ROUTES.add(
    "PATCH",
    "/perdure/partitions/{partition}/pin",
    permission=Permission.RUN,
    query=(TO,),
    errors=_WITH_NODE,
)
async def pin_partition(context: Context, request: Request) -> Partition:
    """Set a preferred leader, which leads the partition whenever it can.

    The node must be running, and must not be drained.
    """
    seen = context.cluster.status()
    to = _to(seen, request)
    name, worker = to.value.name, to.value.worker
    if not seen.is_up(to):
        state = to.state.value.replace("_", " ")
        raise MembershipRefused(f"{name} is {state}: choose a replica that is alive")
    if worker is not WorkerState.ACTIVE:
        raise MembershipRefused(f"{name} is {worker.value}: undrain it, or choose another replica")
    return await _edit_partition(context, request, lambda meta: pin(meta, to.node))


@ROUTES.add(
    "PATCH", "/perdure/partitions/{partition}/unpin", permission=Permission.RUN, errors=_CHANGED
)
async def unpin_partition(context: Context, request: Request) -> Partition:
    """Clear the preferred leader, so that any node can lead the partition."""
    return await _edit_partition(context, request, lambda meta: pin(meta, None))


@ROUTES.add(
    "PATCH", "/perdure/partitions/{partition}/freeze", permission=Permission.RUN, errors=_CHANGED
)
async def freeze_partition(context: Context, request: Request) -> Partition:
    """Exclude a partition from rebalancing, so that its leader doesn't move."""
    return await _edit_partition(context, request, lambda meta: freeze(meta, True))


@ROUTES.add(
    "PATCH", "/perdure/partitions/{partition}/unfreeze", permission=Permission.RUN, errors=_CHANGED
)
async def unfreeze_partition(context: Context, request: Request) -> Partition:
    """Include a partition in rebalancing again."""
    return await _edit_partition(context, request, lambda meta: freeze(meta, False))


async def _edit_partition(
    context: Context, request: Request, change: Callable[[PartitionMeta], PartitionMeta]
) -> Partition:
    plane = plane_of(context)
    partition = find_partition(context.cluster.status(), request).partition
    await plane.membership.edit_partition(
        partition, lambda known: change(known if known is not None else segment_chain.empty())
    )
    seen = context.cluster.status()
    return partition_json(find_partition(seen, request), seen)


# --- Lookups ------------------------------------------------------------------------------------


def plane_of(context: Context) -> "ControlPlane":
    """Returns the control plane.

    Raises:
        MembershipRefused: This is a single node, which has no control plane.
    """
    if context.cluster.control_plane is None:
        raise MembershipRefused(
            "this command requires a cluster, but this is a single node: run `perdure cluster "
            "promote` to turn it into a cluster"
        )
    return context.cluster.control_plane


def check_others_running(seen: ClusterStatus, drained: list[NodeId]) -> None:
    """Raises ``MembershipRefused`` if too few nodes are running to take over from ``drained``."""
    nodes = {each.node: each.value for each in seen.nodes}
    running = {each.node for each in seen.nodes if seen.is_up(each)}
    host_edits.check_running(seen.cluster, nodes, drained, running)


def check_spare(
    seen: ClusterStatus, request: Request, nodes: edits.Nodes, drained: list[NodeId]
) -> None:
    """Applies ``host_edits.check_spare``, unless the nodes are down or the request waives it."""
    is_running = any(seen.is_up(each) for each in seen.nodes if each.node in drained)
    if is_running and not request.get(NO_SPARE):
        host_edits.check_spare(seen.cluster, nodes, drained)


def find_node(seen: ClusterStatus, text: str) -> NodeStatus:
    """Looks up a node by name, falling back to its id.

    Raises:
        BadRequest: The id resembles the name of another node.
        NotFound: There is no such node.
    """
    for node in seen.nodes:
        if node.value.name == text:
            return node
    node_id = find_by_id({each.node: each.value for each in seen.nodes}, text, seen.removed)
    for node in seen.nodes:
        if node.node == node_id:
            return node
    names = ", ".join(node.value.name for node in seen.nodes)
    raise NotFound(f"there is no node {text!r}: the nodes are {names}")


def find_partition(seen: ClusterStatus, request: Request) -> PartitionStatus:
    """Returns the partition specified in the request's path.

    Raises:
        NotFound: The partition doesn't exist.
    """
    text = request.parameters["partition"]
    if text.isascii() and text.isdigit() and len(text) <= _DIGITS_MAX:
        for part in seen.partitions:
            if part.partition == int(text):
                return part
    raise NotFound(
        f"there is no partition {text!r}: partitions are numbered 0 to {len(seen.partitions) - 1}"
    )


def _to(seen: ClusterStatus, request: Request) -> NodeStatus:
    text = request.get(TO)
    if text is None:
        raise BadRequest("specify the node with ?to=NODE")
    return find_node(seen, text)
