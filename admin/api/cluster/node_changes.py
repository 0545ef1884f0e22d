"""Endpoints for replacing a node's disk or removing a node, step by step.

GET returns the plan, and PATCH performs the steps that are due. Clients poll with GET, so that the
audit log records only the steps that changed the cluster.
"""

from typing import TYPE_CHECKING

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.cluster.nodes import NO_SPARE, plane_of
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request
from perdure.core.errors import MetadataUnavailable

if TYPE_CHECKING:  # a single node starts faster without this import
    from perdure.cluster.control.node_changes import Progress

DISKS = parameters.text("disks", "The `disks` value from the first response, comma-separated.")
ACCEPT = parameters.flag("accept_data_loss", "Continue despite the `losses` in the plan.")
ROUTES = Routes("cluster")
_REPLACEMENT = "/perdure/nodes/{node}/replacement"
_REMOVAL = "/perdure/nodes/{node}/removal"
_ERRORS = (400, 404, 409, 503)


class NodeChange(msgspec.Struct, kw_only=True):
    """The progress of replacing a node's disk or removing a node.

    - `disks` identifies the affected disks. Pass it with every later request, so that the request
      can't affect a disk that was added in the meantime.
    - `steps` lists the next steps in a GET response, and the steps just taken in a PATCH response.
    - `losses` describes what may be lost as a result of those steps.
    - `warnings` describes the failures that the cluster won't survive afterwards.
    """

    nodes: list[str]
    disks: list[str]
    steps: list[str]
    waiting_for: list[str]
    losses: list[str]
    warnings: list[str] = []
    is_done: bool


@ROUTES.add("GET", _REPLACEMENT, permission=Permission.LOOK, query=(DISKS,), errors=_ERRORS)
async def plan_replacement(context: Context, request: Request) -> NodeChange:
    """Get the next steps in replacing the disk of a node or host."""
    return await _respond(context, request, is_removal=False)


@ROUTES.add("PATCH", _REPLACEMENT, permission=Permission.OWN, query=(DISKS, ACCEPT), errors=_ERRORS)
async def advance_replacement(context: Context, request: Request) -> NodeChange:
    """Take the next steps in replacing the disk of a node or host."""
    return await _respond(context, request, is_removal=False)


@ROUTES.add("GET", _REMOVAL, permission=Permission.LOOK, query=(DISKS, NO_SPARE), errors=_ERRORS)
async def plan_removal(context: Context, request: Request) -> NodeChange:
    """Get the next steps in draining and removing a node or host."""
    return await _respond(context, request, is_removal=True)


@ROUTES.add(
    "PATCH", _REMOVAL, permission=Permission.OWN, query=(DISKS, ACCEPT, NO_SPARE), errors=_ERRORS
)
async def advance_removal(context: Context, request: Request) -> NodeChange:
    """Take the next steps in draining and removing a node or host."""
    return await _respond(context, request, is_removal=True)


async def _respond(context: Context, request: Request, *, is_removal: bool) -> NodeChange:
    plane = plane_of(context)
    from perdure.cluster.control.node_changes import Change, NodeChanges

    is_patch, disks = request.method == "PATCH", request.get(DISKS)
    change = Change(
        name=request.parameters["node"],
        is_removal=is_removal,
        disks=disks.split(",") if disks else None,
        accepts_loss=is_patch and request.get(ACCEPT),
        accepts_no_spare=is_removal and request.get(NO_SPARE),
    )
    changes = NodeChanges(
        plane.membership, plane.detector, plane.transport, context.clock, context.entropy
    )
    try:
        progress = await (changes.advance(change) if is_patch else changes.plan(change))
    except MetadataUnavailable as failure:
        raise MetadataUnavailable(
            "this node can't reach a majority of the metadata voters: use a node that can, or "
            "start the voters that are down. If their disks are lost, run `perdure cluster recover`"
        ) from failure
    return _describe(progress, is_patch=is_patch)


def _describe(progress: "Progress", *, is_patch: bool) -> NodeChange:
    nodes = progress.seen.view.nodes
    return NodeChange(
        nodes=[nodes[node].name for node in progress.targets],
        disks=list(progress.disks),
        steps=progress.steps,
        waiting_for=progress.plan.waiting,
        losses=progress.plan.losses,
        warnings=progress.plan.warnings,
        # A node that has just removed itself won't respond to another request.
        is_done=progress.is_done or (is_patch and bool(progress.plan.remove)),
    )
