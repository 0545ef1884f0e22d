"""Endpoints for changing the number of copies of the log and the tables, step by step.

As in ``node_changes``, GET returns the plan, and PATCH performs the steps that are due.
"""

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.cluster.nodes import plane_of
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import Count
from perdure.admin.api.http.requests import Request
from perdure.admin.problems.restart_safety import is_standalone
from perdure.core.errors import MembershipRefused
from perdure.core.limits import LOG_COPIES_MAX, TABLE_COPIES_MAX

LOG = parameters.number("log", "Copies needed to commit a record.", 1, LOG_COPIES_MAX, None)
TABLES = parameters.number(
    "tables", "Copies of each partition's tables.", 1, TABLE_COPIES_MAX, None
)
ROUTES = Routes("cluster")
_AT = "/perdure/cluster/copies"
_ERRORS = (400, 409, 503)


class CopiesChange(msgspec.Struct, kw_only=True):
    """The cluster's numbers of copies, and the progress of changing them.

    - `voters` is 0 if the metadata is stored in etcd.
    - `tolerated_failures` is the number of machines that may fail right now, whichever they are.
    - `steps` lists the next steps in a GET response, and the steps just taken in a PATCH response.
    """

    log: Count
    tables: Count
    voters: Count
    tolerated_failures: Count
    steps: list[str]
    waiting_for: list[str]
    warnings: list[str]
    is_done: bool


@ROUTES.add("GET", _AT, permission=Permission.LOOK, query=(LOG, TABLES), errors=_ERRORS)
async def plan_copies(context: Context, request: Request) -> CopiesChange:
    """Get the numbers of copies, and the next steps in changing them."""
    return await _respond(context, request)


@ROUTES.add("PATCH", _AT, permission=Permission.OWN, query=(LOG, TABLES), errors=_ERRORS)
async def advance_copies(context: Context, request: Request) -> CopiesChange:
    """Take the next steps in changing the numbers of copies."""
    return await _respond(context, request)


async def _respond(context: Context, request: Request) -> CopiesChange:
    plane = plane_of(context)
    # A single node starts faster without these imports.
    from perdure.cluster.control.node_changes import NodeChanges
    from perdure.cluster.protocol.copy_changes import Copies, tolerated_failures
    from perdure.cluster.protocol.voter_placement import voters_of

    copies = Copies(log=request.get(LOG), tables=request.get(TABLES))
    status = context.cluster.status()
    if is_standalone(status) and copies.apply(status.cluster) != status.cluster:
        raise MembershipRefused(
            "all nodes run on one machine, so more copies wouldn't protect the data"
        )
    changes = NodeChanges(
        plane.membership, plane.detector, plane.transport, context.clock, context.entropy
    )
    is_patch = request.method == "PATCH"
    progress = await (changes.advance(copies) if is_patch else changes.plan(copies))
    cluster = plane.membership.cluster
    assert cluster is not None
    return CopiesChange(
        log=cluster.replication,
        tables=cluster.partition_replicas,
        voters=len(voters_of(progress.seen.view.nodes)),
        tolerated_failures=tolerated_failures(progress.seen),
        steps=progress.steps,
        waiting_for=progress.plan.waiting,
        warnings=progress.plan.warnings,
        is_done=progress.is_done,
    )
