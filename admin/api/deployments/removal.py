"""Endpoints for removing deployments, and for checking whether they are still in use.

An invocation is pinned to a deployment when it records its first step, and stays pinned until it
completes. An unpinned invocation with a running attempt also keeps the deployment in use, because
it may be about to record that step.
"""

import asyncio
from collections import Counter
from itertools import islice
from typing import Literal

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.deployments.deployments import check_services
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, by_partition_parameter
from perdure.admin.api.http.json_types import Count
from perdure.admin.api.http.requests import Request, check_deployment_id
from perdure.admin.api.http.scatter import query_partitions
from perdure.admin.api.http.table_scan import store_of
from perdure.admin.api.invocations.index_merge import START_SORT_KEY, invocation_at, sort_keys_after
from perdure.core.errors import (
    BadRequest,
    Conflict,
    DeploymentNotFound,
    NotImplementedHere,
    Unprocessable,
)
from perdure.core.ids import InvocationId
from perdure.core.limits import BATCH_DEPLOYMENTS_MAX, INSPECTION_ROWS_PER_ITERATION
from perdure.core.structured_logging import logger
from perdure.engine.tables.invocations import (
    Completed,
    Inboxed,
    Invocation,
    Invoked,
    Scheduled,
    Status,
)
from perdure.node.registry.edits import remove_deployment
from perdure.node.registry.model import Registry

log = logger("admin")

_UNFINISHED = [status for status in Status if status is not Status.COMPLETED]
FORCE = parameters.flag("force", "Remove the deployment even if it is in use.")
ROUTES = Routes("deployments")


class DeploymentUses(msgspec.Struct, kw_only=True):
    """What still depends on a deployment, and whether the deployment can be removed.

    `latest_of` lists the services whose new calls are routed to it. `pinned_invocations` is the
    number of unfinished invocations that need it.
    """

    id: str
    latest_of: list[str]
    pinned_invocations: Count
    is_removable: bool


class DeploymentBatch(msgspec.Struct):
    """A request to remove several deployments. `force` is required unless the list is empty."""

    deployment_ids: list[str]
    force: bool = False


class FailedRemoval(msgspec.Struct, kw_only=True):
    """A deployment that was not removed, and why."""

    deployment_id: str
    reason: Literal["not_found"]
    error: str


class RemovalOutcome(msgspec.Struct):
    """The result of a batch removal: which deployments were removed, and which weren't."""

    succeeded: list[str]
    failed: list[FailedRemoval]


class Uses(msgspec.Struct, frozen=True):
    """The services and invocations that still depend on a deployment.

    Attributes:
        services: The services whose new calls are routed to the deployment.
        invocations: The number of unfinished invocations that need the deployment.
    """

    services: tuple[str, ...]
    invocations: int


class _PinnedCount(msgspec.Struct):
    """The number of invocations in one partition that still need a deployment.

    This is decoded from the `DeploymentUses` response of the partition's leader.
    """

    pinned_invocations: int


async def uses_of(context: Context, deployment_id: str, partition: int | None = None) -> Uses:
    """Finds the services and invocations that still depend on a deployment.

    Invocations are counted in ``partition``, or in all partitions if it is None. Any that start
    during the scan may be missed.

    Raises:
        DeploymentNotFound: The deployment doesn't exist.
    """
    services = _latest(context.registry.registry, deployment_id)
    # Concurrent scans would each read a batch in the same iteration of the event loop.
    one_scan_at_a_time = asyncio.Lock()

    async def count_local(partition: int) -> _PinnedCount:
        async with one_scan_at_a_time:
            return _PinnedCount((await count_pinned(context, partition))[deployment_id])

    parts = await query_partitions(
        context,
        f"/perdure/deployments/{deployment_id}",
        _PinnedCount,
        {},
        partitions=None if partition is None else [partition],
        read_local=count_local,
        wait_for_leader=True,
    )
    parts.raise_if_missing()
    return Uses(services, sum(count.pinned_invocations for count in parts.results.values()))


async def count_pinned(context: Context, partition: int) -> Counter[str | None]:
    """Counts a local partition's unfinished invocations, grouped by the deployment they use."""
    counts = Counter[str | None]()
    before = START_SORT_KEY
    while True:
        # An invocation's sort key doesn't depend on its status, so it is counted exactly once.
        store = store_of(context, partition)
        sort_keys = [
            *islice(sort_keys_after(store, _UNFINISHED, before, b""), INSPECTION_ROWS_PER_ITERATION)
        ]
        for id in map(invocation_at, sort_keys):
            if (row := store.invocations.get(id)) is not None:
                counts[_needed_by(context, id, row)] += 1
        if len(sort_keys) < INSPECTION_ROWS_PER_ITERATION:
            return counts
        before = sort_keys[-1]
        await asyncio.sleep(0)


@ROUTES.add(
    "GET",
    "/perdure/deployments/{id}",
    permission=Permission.LOOK,
    is_filtered=True,
    routing=by_partition_parameter,
    errors=(400, 404),
    group="reading",
)
async def get_deployment_uses(context: Context, request: Request) -> DeploymentUses:
    """Get the services routed to a deployment, and the number of invocations that still use it."""
    deployment_id = check_deployment_id(request.parameters["id"])
    known = context.registry.registry.deployments.get(deployment_id)
    if known is not None:
        check_services(request.caller, Permission.LOOK, known.services)
    uses = await uses_of(context, deployment_id, request.get(ONE_PARTITION))
    return DeploymentUses(
        id=deployment_id,
        latest_of=list(uses.services),
        pinned_invocations=uses.invocations,
        is_removable=not uses.services and not uses.invocations,
    )


@ROUTES.add(
    "DELETE",
    "/deployments/{id}",
    permission=Permission.DEPLOY,
    query=(FORCE,),
    status=202,
    errors=(400, 404, 409),
)
async def delete_deployment(context: Context, request: Request) -> None:
    """Remove a deployment. This fails if it is still in use, unless `force` is set."""
    deployment_id = check_deployment_id(request.parameters["id"])
    is_forced = request.get(FORCE)
    if not is_forced:
        if any(each.deployment == deployment_id for each in context.processes()):
            raise Conflict(
                f"workers of {deployment_id} are still connected and would register it again: "
                "stop them first"
            )
        uses = await uses_of(context, deployment_id)
        if not uses.services and uses.invocations:
            use = "invocation still uses" if uses.invocations == 1 else "invocations still use"
            raise Conflict(
                f"{uses.invocations} in-flight {use} {deployment_id}. If you remove it anyway "
                "with force=true, its invocations retry until you cancel them, or pause "
                "them and resume them on another deployment"
            )

    def edit(registry: Registry) -> Registry:
        # Check inside the edit, so that the check and the removal are atomic.
        services = _latest(registry, deployment_id)
        if services and not is_forced:
            raise Conflict(
                f"{deployment_id} serves new calls to {', '.join(services)}: register a newer "
                "revision on another deployment first, or use force=true to remove it anyway"
            )
        return remove_deployment(registry, deployment_id)

    await context.registry.change(edit)
    log.info("admin.deployment.removed", id=deployment_id)


@ROUTES.add(
    "POST",
    "/deployments/bulk-delete",
    permission=Permission.DEPLOY,
    body=DeploymentBatch,
    errors=(400, 415, 501),
)
async def delete_deployments(context: Context, request: Request) -> RemovalOutcome:
    """Remove up to 1,000 deployments, even if they are in use."""
    try:
        body = request.json(DeploymentBatch)
    except Unprocessable as error:
        raise BadRequest(error.message) from error
    if len(body.deployment_ids) > BATCH_DEPLOYMENTS_MAX:
        raise BadRequest(f"deployment_ids: at most {BATCH_DEPLOYMENTS_MAX} are allowed per request")
    targets = list(dict.fromkeys(check_deployment_id(text) for text in body.deployment_ids))
    if targets and not body.force:
        raise NotImplementedHere(
            "removing several deployments requires `force: true` in the body, and removes them "
            "even if they are in use. To remove an unused deployment, use DELETE /deployments/{id}"
        )
    succeeded: list[str] = []

    def edit(registry: Registry) -> Registry:
        nonlocal succeeded
        succeeded = [target for target in targets if target in registry.deployments]
        for target in succeeded:
            registry = remove_deployment(registry, target)
        return registry

    if targets:
        await context.registry.change(edit)
    for target in succeeded:
        log.info("admin.deployment.removed", id=target)
    failed = [
        FailedRemoval(
            deployment_id=target, reason="not_found", error=f"there is no deployment {target}"
        )
        for target in targets
        if target not in succeeded
    ]
    return RemovalOutcome(succeeded, failed)


def _latest(registry: Registry, deployment_id: str) -> tuple[str, ...]:
    if deployment_id not in registry.deployments:
        raise DeploymentNotFound(f"there is no deployment {deployment_id}")
    return tuple(sorted(name for name, at in registry.latest.items() if at == deployment_id))


def _needed_by(context: Context, invocation: InvocationId, row: Invocation) -> str | None:
    """Returns the ID of the deployment that an unfinished invocation is pinned to or running on."""
    match row:
        case Completed():
            return None
        case Scheduled() | Inboxed():
            # A restarted invocation needs the deployment that recorded its copied steps.
            pin = row.spec.prefix.pin if row.spec.prefix is not None else None
        case _:
            pin = row.progress.pin
    if pin is not None:
        return pin.deployment_id
    run = context.gateway.session_of(invocation) if isinstance(row, Invoked) else None
    return run.last_deployment_id if run is not None and run.attempt is not None else None
