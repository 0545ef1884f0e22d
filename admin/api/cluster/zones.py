"""Endpoints for configuring the zone quorum, and for continuing after the loss of a zone.

While the zone quorum is enabled, a log record is committed only once it is stored in two zones.
"""

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.cluster.nodes import plane_of
from perdure.admin.api.cluster.voters import move_voters
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import Count
from perdure.admin.api.http.requests import Request
from perdure.admin.maintenance.recovery import remove_lost
from perdure.cluster.control.presence import absent_nodes, check_silent
from perdure.cluster.protocol import zone_quorum
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.membership import ClusterMeta, MemberState, Nodes
from perdure.cluster.protocol.voter_placement import can_vote
from perdure.core.errors import BadRequest, MembershipRefused, MetadataUnavailable

ZONE = parameters.text("zone", "The surviving zone.")
ROUTES = Routes("cluster")
_AT = "/perdure/cluster/zone-quorum"
_VOTERS = 3


class ZoneQuorumChanged(msgspec.Struct):
    """The result of enabling or disabling the zone quorum.

    `state` shows whether a record must now be stored in two zones before it is committed. `zones`
    lists the zones that store the log.
    """

    state: str
    zones: list[str]


class ZoneContinued(msgspec.Struct):
    """The result of shrinking the cluster to its one surviving zone.

    `removed` lists the removed nodes, and `replication` is the number of copies of each new record.
    """

    zone: str
    removed: list[str]
    replication: Count


@ROUTES.add("PATCH", f"{_AT}/enable", permission=Permission.RUN, errors=(409, 503))
async def enable_zone_quorum(context: Context, request: Request) -> ZoneQuorumChanged:
    """Require every record to be stored in two zones before it is committed.

    This applies even if the loss of a single node could then block writes.
    """
    plane = plane_of(context)
    await plane.membership.refresh()
    changed = await plane.membership.edit_cluster(
        lambda known: zone_quorum.enable(known, plane.membership.nodes, plane.detector)
    )
    return _changed(context, changed)


@ROUTES.add("PATCH", f"{_AT}/disable", permission=Permission.OWN, errors=(409, 503))
async def disable_zone_quorum(context: Context, request: Request) -> ZoneQuorumChanged:
    """Allow commits within one zone. Losing a zone may then lose acknowledged records."""
    return _changed(context, await plane_of(context).membership.edit_cluster(zone_quorum.disable))


@ROUTES.add(
    "PATCH",
    "/perdure/cluster/continue-in-zone",
    permission=Permission.OWN,
    query=(ZONE,),
    errors=(400, 409, 503),
)
async def continue_in_zone(context: Context, request: Request) -> ZoneContinued:
    """Permanently remove all nodes outside a zone, and continue with that zone alone."""
    plane, zone = plane_of(context), request.get(ZONE)
    membership = plane.membership
    if not zone:
        raise BadRequest("specify the surviving zone with ?zone=ZONE")
    try:
        await membership.refresh()
    except MetadataUnavailable as failure:
        nodes = membership.nodes.values()
        lost = [each.name for each in nodes if not each.is_removed and each.zone != zone]
        raise MetadataUnavailable(
            "the metadata is unavailable. If its quorum was lost, run `perdure cluster recover "
            f"--lost {','.join(lost)}` on a machine in zone {zone!r}"
        ) from failure
    assert membership.cluster is not None
    plan = zone_quorum.continue_in_zone(membership.cluster, membership.nodes, zone)
    zone_quorum.check_zone_has_log(membership.nodes, membership.partitions, zone)
    names = [value.name for value in plan.removed.values()]
    await check_silent(plane.transport, absent_nodes(plan.removed))
    for node, value in plan.removed.items():
        if plane.detector.state(node) is not NodeState.DEAD:
            raise MembershipRefused(
                f"node {value.name!r} is outside zone {zone!r} and is not dead: stop it first"
            )
    await give_up_nodes(context, plan.removed)
    return ZoneContinued(zone, names, membership.cluster.replication)


async def give_up_nodes(context: Context, lost: Nodes) -> None:
    """Forcibly removes the ``lost`` nodes from the cluster.

    If any of them is a metadata voter, new voters are chosen first.
    """
    plane = plane_of(context)
    if any(plane.membership.nodes[node].metadata is MemberState.VOTER for node in lost):
        await _move_metadata(context)
    await remove_lost(plane, lost, context.clock.now_ms())


async def _move_metadata(context: Context) -> None:
    """Makes three live nodes on different hosts the metadata voters.

    If fewer than three hosts have an eligible node, a single node becomes the only voter.
    """
    running = [
        node
        for node in context.cluster.status().nodes
        if node.state is NodeState.ALIVE and can_vote(node.value)
    ]
    if not running:
        raise MembershipRefused("no running node can be a metadata voter: undrain one first")
    by_host = list({node.value.host_name: node for node in reversed(running)}.values())[::-1]
    if not await move_voters(context, by_host[: _VOTERS if len(by_host) >= _VOTERS else 1]):
        raise MetadataUnavailable("the metadata is still moving: repeat the command")


def _changed(context: Context, cluster: ClusterMeta) -> ZoneQuorumChanged:
    plane = plane_of(context)
    nodes = plane.membership.nodes
    state = zone_quorum.zone_quorum_state(cluster, nodes, plane.detector)
    return ZoneQuorumChanged(state.value, sorted(zone_quorum.storing_zones(nodes)))
