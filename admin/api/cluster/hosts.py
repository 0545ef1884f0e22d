"""Endpoints for managing all nodes on a host at once."""

from collections.abc import Callable

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.cluster.cluster_json import NodeDetail, node_detail
from perdure.admin.api.cluster.nodes import NO_SPARE, check_others_running, check_spare, plane_of
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request
from perdure.admin.problems.cluster_status import NodeStatus
from perdure.cluster.protocol import host_edits
from perdure.cluster.protocol import membership as edits
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import NodeMeta
from perdure.core.errors import MembershipRefused, NotFound

_AT = "/perdure/hosts/{host}"
_CHANGED = (404, 409, 503)
ROUTES = Routes("cluster")

Edit = Callable[[NodeMeta], NodeMeta]


class Host(msgspec.Struct):
    """A machine and its nodes. `held_by` lists anything that blocks their removal."""

    name: str
    nodes: list[NodeDetail]
    held_by: list[str]


class HostRemoved(msgspec.Struct):
    """The machine that was removed, with the names of its nodes."""

    name: str
    nodes: list[str]
    is_removed: bool


@ROUTES.add("GET", _AT, permission=Permission.LOOK, is_filtered=True, errors=(404,))
async def get_host(context: Context, request: Request) -> Host:
    """List a host's nodes, including anything that blocks their removal."""
    return _describe(context, request)


@ROUTES.add("PATCH", f"{_AT}/drain", permission=Permission.RUN, query=(NO_SPARE,), errors=_CHANGED)
async def drain_host(context: Context, request: Request) -> Host:
    """Drain all nodes on a host, moving their work and data to other hosts."""
    await _refresh(context, request)
    membership, host = plane_of(context).membership, request.parameters["host"]
    seen = context.cluster.status()
    before = dict(membership.nodes)
    active = host_edits.check_drain(seen.cluster, before, host)
    check_others_running(seen, active)
    check_spare(seen, request, before, active)
    for node in active:
        await membership.edit_node(node, edits.begin_drain)
    await membership.refresh()
    try:  # Check again after writing: of two concurrent drains, the later one sees both.
        nodes = {**membership.nodes, **{node: before[node] for node in active}}
        host_edits.check_drain(seen.cluster, nodes, host)
        check_spare(seen, request, nodes, active)
    except MembershipRefused:
        for node in active:
            await membership.edit_node(node, edits.undrain)
        raise
    return _describe(context, request)


@ROUTES.add("PATCH", f"{_AT}/undrain", permission=Permission.RUN, errors=_CHANGED)
async def undrain_host(context: Context, request: Request) -> Host:
    """Cancel the drain of all nodes on a host."""
    await _edit_all(context, await _refresh(context, request), edits.undrain)
    return _describe(context, request)


@ROUTES.add("PATCH", f"{_AT}/resume", permission=Permission.RUN, errors=_CHANGED)
async def resume_host(context: Context, request: Request) -> Host:
    """Allow all nodes on a host to store log records again."""
    await _edit_all(context, await _refresh(context, request), edits.resume)
    return _describe(context, request)


@ROUTES.add("PATCH", f"{_AT}/mark-lost", permission=Permission.OWN, errors=_CHANGED)
async def mark_lost_host(context: Context, request: Request) -> Host:
    """Mark the disks of all nodes on a dead host as permanently lost."""
    nodes = await _refresh(context, request)
    for node in nodes:
        if not plane_of(context).detector.state(node.node).is_gone:
            raise MembershipRefused(
                f"node {node.value.name!r} of host {node.value.host_name!r} is "
                f"{node.state.value}: stop the host before marking its disks as lost"
            )
    await _edit_all(context, nodes, edits.mark_lost)
    return _describe(context, request)


@ROUTES.add("DELETE", _AT, permission=Permission.OWN, errors=_CHANGED)
async def remove_host(context: Context, request: Request) -> HostRemoved:
    """Permanently remove all nodes on a drained host."""
    nodes = await _refresh(context, request)
    plane = plane_of(context)
    membership = plane.membership

    def removal(node: NodeId) -> Edit:
        return lambda known: edits.remove(
            {**membership.nodes, node: known}, node, membership.partitions
        )

    running = [each.node for each in nodes if not plane.detector.state(each.node).is_gone]
    # Validate every removal before changing any register.
    for node in nodes:
        removal(node.node)(node.value)
    for node in nodes:
        host_edits.check_stopped(membership.nodes, node.node, running)
    for node in reversed(nodes):
        await membership.edit_node(node.node, removal(node.node))
    return HostRemoved(request.parameters["host"], [each.value.name for each in nodes], True)


async def _refresh(context: Context, request: Request) -> list[NodeStatus]:
    """Refreshes the membership and returns the host's nodes, including any that just joined."""
    await plane_of(context).membership.refresh()
    return _find(context, request)


async def _edit_all(context: Context, nodes: list[NodeStatus], edit: Edit) -> None:
    for node in nodes:
        edit(node.value)  # a dry run, so that nothing changes if any edit is rejected
    for node in nodes:
        await plane_of(context).membership.edit_node(node.node, edit)


def _find(context: Context, request: Request) -> list[NodeStatus]:
    host = request.parameters["host"]
    known = {each.node: each for each in context.cluster.status().nodes}
    node_ids = host_edits.nodes_of({node: each.value for node, each in known.items()}, host)
    if not node_ids:
        hosts = ", ".join(sorted({each.value.host_name for each in known.values()}))
        raise NotFound(f"there is no host {host!r}: the hosts are {hosts}")
    return [known[node] for node in node_ids]


def _describe(context: Context, request: Request) -> Host:
    status = context.cluster.status()
    nodes = [node_detail(node, status) for node in _find(context, request)]
    held_by = [f"{node.name}: {reason}" for node in nodes for reason in node.held_by]
    return Host(request.parameters["host"], nodes, held_by)
