"""Endpoints for listing and changing the metadata voters."""

import asyncio

from msgspec import UNSET

from perdure.access.permissions import Permission
from perdure.admin.api.cluster.metadata_json import Voters
from perdure.admin.api.cluster.nodes import find_node, plane_of
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request, Response, json_response
from perdure.admin.api.http.routes import Success
from perdure.admin.problems.cluster_status import NodeStatus
from perdure.cluster.control.voter_moves import (
    VoterPolicy,
    check_voters,
    is_automatic,
    keep_policy,
    plan_quorum,
    read_quorum_register,
    set_policy,
)
from perdure.cluster.metadata.raft.configuration import QUORUM_KEY, Quorum, Quorums, begin_move
from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.membership import MemberState, NodeRole
from perdure.core.errors import BadRequest, MembershipRefused, MetadataUnavailable
from perdure.core.limits import FD_TICK_MS

# How long a request waits for a change of voters to complete.
QUORUM_MOVE_MS = 20_000


NAMES = parameters.text("names", "The nodes, separated by commas.")
AUTO = parameters.flag("auto", "Let the cluster choose its voters afterwards.")
ROUTES = Routes("metadata")


@ROUTES.add(
    "GET",
    "/perdure/metadata/voters",
    permission=Permission.LOOK,
    is_filtered=True,
    errors=(409, 503),
)
async def get_voters(context: Context, request: Request) -> Voters:
    """List the current metadata voters and, if a change is in progress, the new ones."""
    store = plane_of(context).membership.store
    quorums = await read_quorum_register(store)
    return _voters(context, quorums, is_auto=await is_automatic(store, quorums))


@ROUTES.add(
    "PATCH",
    "/perdure/metadata/voters",
    permission=Permission.OWN,
    query=(NAMES, AUTO),
    returns=(
        Success(200, Voters, "These nodes are now the metadata voters."),
        Success(202, Voters, "The move has started and is still in progress."),
    ),
    errors=(400, 404, 409, 503),
)
async def set_voters(context: Context, request: Request) -> Response:
    """Make the given nodes the metadata voters. Specify one, three or five running nodes.

    The voters then stay fixed, unless `auto` is true, which lets the cluster add and replace them
    as needed. With `auto`, `names` is optional.
    """
    store = plane_of(context).membership.store
    names = [name for name in (request.get(NAMES) or "").split(",") if name]
    seen, is_auto = context.cluster.status(), request.get(AUTO)
    chosen = [find_node(seen, name) for name in names]
    if not chosen and not is_auto:
        raise BadRequest("specify the nodes with ?names=NODE,NODE,NODE")
    if not _voting(context):
        raise MembershipRefused(
            "this cluster has no voters, because its metadata is stored in etcd"
        )
    known = await read_quorum_register(store)
    if not chosen:
        await set_policy(store, VoterPolicy(True, known.number))
        return json_response(200, _voters(context, known, is_auto=True))
    target = _plan(context, chosen)
    if fenced := [node.value.name for node in chosen if node.value.is_disk_lost]:
        raise MembershipRefused(
            f"the disk of node {fenced[0]!r} was marked lost: choose another node, or run "
            f"`perdure nodes replace {fenced[0]}`"
        )
    now = known.current or target  # the first quorum records neither disks nor addresses
    is_same = (now.disks, now.members) == (target.disks, target.members)
    is_move = set(target.members) != _voting(context) or not is_same
    if is_move:
        begin_move(known, target)  # validate first: a rejected request must not change the policy
        if known.following is None:
            await check_voters(store, [node.value for node in chosen])
    await set_policy(store, VoterPolicy(is_auto, known.number))
    if is_move:
        await edit_register(store, QUORUM_KEY, Quorums, lambda known: begin_move(known, target))
    return await _wait(context, store, set(target.members), is_auto=is_auto)


async def move_voters(context: Context, chosen: list[NodeStatus]) -> bool:
    """Makes the ``chosen`` nodes the metadata voters, and waits for the change to complete.

    Returns False if it is still in progress after ``QUORUM_MOVE_MS``. This doesn't affect whether
    the cluster manages its voters automatically.
    """
    store, target = plane_of(context).membership.store, _plan(context, chosen)
    known = await read_quorum_register(store)
    if known.following is None:
        await check_voters(store, [node.value for node in chosen])
    is_auto = await keep_policy(store, known)
    await edit_register(store, QUORUM_KEY, Quorums, lambda known: begin_move(known, target))
    return (await _wait(context, store, set(target.members), is_auto=is_auto)).status == 200


def _plan(context: Context, chosen: list[NodeStatus]) -> Quorum:
    for node in chosen:
        if node.state is not NodeState.ALIVE:
            raise MembershipRefused(
                f"node {node.value.name!r} is {node.state.value}: only running nodes can become "
                "metadata voters"
            )
        if node.value.is_leaving:
            raise MembershipRefused(
                f"node {node.value.name!r} is being removed: choose another node, or run `perdure "
                f"nodes undrain {node.value.name}`"
            )
        if NodeRole.METADATA not in node.value.roles:
            raise MembershipRefused(
                f"node {node.value.name!r} can't be a metadata voter: only the first engine "
                "process on a machine can"
            )
    nodes = {node.node: node.value for node in chosen}
    return plan_quorum(nodes, nodes, context.cluster.status().cluster.fingerprint, context.entropy)


async def _wait(
    context: Context, store: MetadataStore, names: set[str], *, is_auto: bool
) -> Response:
    """Waits until the metadata has moved to the nodes in ``names``.

    The response has status 200 if the move finishes in time, and 202 otherwise. Failed reads are
    retried, because a move makes the metadata unavailable for a second or two.
    """
    deadline = context.clock.monotonic() + QUORUM_MOVE_MS / 1000
    quorums = Quorums()
    while context.clock.monotonic() < deadline:
        try:
            quorums = await read_quorum_register(store)
        except MetadataUnavailable:
            continue  # no need to sleep, because the failed read has already waited
        plane_of(context).membership.notify_nodes_changed()
        if quorums.following is None and _voting(context) == names:
            return json_response(200, _voters(context, quorums, is_auto=is_auto))
        await asyncio.sleep(FD_TICK_MS / 1000)
    return json_response(202, _voters(context, quorums, is_auto=is_auto))


def _voting(context: Context) -> set[str]:
    nodes = context.cluster.status().nodes
    return {node.value.name for node in nodes if node.value.metadata is MemberState.VOTER}


def _voters(context: Context, quorums: Quorums, *, is_auto: bool) -> Voters:
    following = quorums.following
    return Voters(
        quorum=quorums.number,
        voters=sorted(_voting(context)),
        following=list(following.members) if following is not None else UNSET,
        is_automatic=is_auto and bool(_voting(context)),
    )
