"""Disaster recovery endpoints, which let a cluster continue without permanently lost nodes."""

import asyncio

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.cluster.nodes import plane_of
from perdure.admin.api.cluster.zones import give_up_nodes
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import Count
from perdure.admin.api.http.requests import Request
from perdure.admin.maintenance.recovery import RecoveryPlan, plan_recovery, reopen_logs
from perdure.admin.maintenance.recovery_backup import BackupComparison, compare_with_backup

LOST = parameters.text("lost", "The lost nodes or hosts, separated by commas.")
ACCEPT = parameters.flag("accept_data_loss", "Continue even if acknowledged records may be lost.")
IGNORE = parameters.flag(
    "ignore_snapshots", "Continue even if restoring a snapshot would lose less data."
)
ROUTES = Routes("cluster")
_AT = "/perdure/cluster/recover"
_WAIT_S = 10.0
_RETRY_S = 0.3
_COMPARE_RETRY_S = 1.0


class ClusterRecovery(msgspec.Struct):
    """A recovery plan: the nodes to remove, and the partitions that may lose records.

    `replication` is the current number of copies of each new record. `waiting_for` is empty once
    the recovery is complete. `snapshot_warning` is set if the newest snapshot set has records that
    the survivors lack, or can't be read.
    """

    removed: list[str]
    partitions_at_risk: list[Count]
    replication: Count
    waiting_for: str = ""
    snapshot_warning: str = ""


@ROUTES.add("GET", _AT, permission=Permission.OWN, query=(LOST,), errors=(400, 409, 503))
async def examine_recovery(context: Context, request: Request) -> ClusterRecovery:
    """Check whether the cluster can recover without the given nodes, and what data may be lost."""
    plan = await _plan(context, request)
    return _recovery(context, plan, await _compare(context, plan))


@ROUTES.add(
    "PATCH", _AT, permission=Permission.OWN, query=(LOST, ACCEPT, IGNORE), errors=(400, 409, 503)
)
async def recover_cluster(context: Context, request: Request) -> ClusterRecovery:
    """Permanently remove lost nodes, and reopen every log on the remaining nodes.

    Repeat the request until `waiting_for` is empty. This endpoint needs a working metadata quorum.
    If that was lost too, use `perdure cluster recover`, which restores it first.
    """
    plane, logs = plane_of(context), context.cluster.logs
    assert logs is not None
    plan = await _plan(context, request)
    plan.check_accepted(request.get(ACCEPT))
    backup = BackupComparison() if request.get(IGNORE) else await _compare(context, plan)
    backup.check()
    await give_up_nodes(context, plan.lost)
    if backup.waiting_for:  # No log is cut until all of them have been compared.
        await asyncio.sleep(_COMPARE_RETRY_S)
        return _recovery(context, plan, backup, backup.waiting_for)
    deadline = context.clock.monotonic() + _WAIT_S
    while True:
        waiting_for = await reopen_logs(plane, logs.unsafe_closer, plan, request.caller.name)
        if not waiting_for or context.clock.monotonic() >= deadline:
            return _recovery(context, plan, backup, waiting_for)
        await asyncio.sleep(_RETRY_S)


async def _plan(context: Context, request: Request) -> RecoveryPlan:
    names = [name for name in (request.get(LOST) or "").split(",") if name]
    return await plan_recovery(plane_of(context), names)


async def _compare(context: Context, plan: RecoveryPlan) -> BackupComparison:
    logs, scheduler = context.cluster.logs, context.snapshotter
    assert logs is not None
    if scheduler is None or not plan.at_risk:
        return BackupComparison()
    return await compare_with_backup(plane_of(context), logs.unsafe_closer, plan, scheduler)


def _recovery(
    context: Context, plan: RecoveryPlan, backup: BackupComparison, waiting_for: str = ""
) -> ClusterRecovery:
    cluster = plane_of(context).membership.cluster
    assert cluster is not None
    names = sorted(each.name for each in plan.lost.values())
    return ClusterRecovery(names, plan.at_risk, cluster.replication, waiting_for, backup.warning)
