"""Endpoints that summarize in-flight invocations, overall and by deployment.

Each partition's leader counts its own invocations. The result is cached for a few seconds, so the
cost doesn't depend on the number of open dashboards.
"""

import asyncio
import heapq
from collections.abc import AsyncIterator
from functools import partial
from itertools import islice

import msgspec
from msgspec import UNSET

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.admin.api.dashboard.totals import (
    CountedInvocation,
    Deadlock,
    Totals,
    TotalsAccumulator,
    merge,
)
from perdure.admin.api.deployments.deployment_json import DeploymentTotal
from perdure.admin.api.deployments.deployments import may_see_deployment
from perdure.admin.api.deployments.usage import (
    DEPLOYMENTS_AT,
    DeploymentUsage,
    DeploymentUse,
    count_uses,
)
from perdure.admin.api.deployments.worker_json import ConnectedWorker, merge_workers, show_worker
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, by_partition_parameter
from perdure.admin.api.http.json_types import Count, Time, format_time
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request, Response, json_response
from perdure.admin.api.http.scatter import query_partitions
from perdure.admin.api.http.table_scan import store_of
from perdure.admin.api.invocations.filters import is_timer, is_visible
from perdure.admin.api.invocations.reading import InvocationReader
from perdure.admin.api.invocations.redaction import visible_link, visible_objects
from perdure.admin.api.invocations.wait_graph import Link, objects_of
from perdure.admin.invocation_status import STATUSES, PublicStatus, public_status, status_of
from perdure.admin.sql.status_index import stored_statuses
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.limits import (
    DEPLOYMENTS_SHARED_MS,
    INSPECTION_ROWS_PER_ITERATION,
    OVERVIEW_COUNT_MAX,
    OVERVIEW_ROWS_MAX,
    OVERVIEW_SHARED_MS,
)
from perdure.engine.tables.invocations import (
    Inboxed,
    Invocation,
    Invoked,
    Paused,
    Queued,
    Scheduled,
    Status,
    Suspended,
    continued_at_ms,
    object_of,
    split_status_key,
)
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.session.session_statistics import SessionStatistics
from perdure.node.registry.versions import PROGRAM, VERSION, is_program

# The maximum number of lock holders that are checked for deadlocks.
_HOLDERS_MAX = 200
_OVERVIEW_AT = "/perdure/overview"
# Stored statuses that map to a user-facing status without reading the row or the session.
_CLEAR = (Status.PAUSED, Status.INBOXED, Status.SUSPENDED, Status.SCHEDULED)
# The scan order. If the row budget runs out, the last statuses are counted without details.
_ORDER = (
    *(Status.PAUSED, Status.INVOKED, Status.QUEUED, Status.INBOXED, Status.SUSPENDED),
    Status.SCHEDULED,
)
ROUTES = Routes("reading")


class Overview(Totals, kw_only=True):
    """Point-in-time totals of in-flight invocations.

    `missing` lists partitions that were not counted because no leader responded.
    """

    at: Time
    missing: list[Count]


@ROUTES.add(
    "GET",
    _OVERVIEW_AT,
    permission=Permission.LOOK,
    is_filtered=True,
    routing=by_partition_parameter,
    returns=Overview,
)
async def get_overview(context: Context, request: Request) -> Response:
    """Summarize in-flight invocations: totals by status and service, failures and long queues."""
    partition, viewer = request.get(ONE_PARTITION), limited_viewer(request.caller)
    if partition is not None:
        overview = await _count(context, partition, viewer)
        overview.processes = _connected_workers(context, viewer)
        return json_response(200, overview)
    return json_response(200, await _overview(context, OVERVIEW_SHARED_MS, viewer))


@ROUTES.add(
    "GET",
    DEPLOYMENTS_AT,
    permission=Permission.LOOK,
    is_filtered=True,
    routing=by_partition_parameter,
)
async def list_deployment_uses(context: Context, request: Request) -> DeploymentUsage:
    """List deployments with their in-flight invocations and the services routed to them.

    The counts may be capped. With `partition`, they cover only that partition and are exact.
    """
    partition = request.get(ONE_PARTITION)
    if partition is not None:
        exact = await count_uses(context, partition)
        if limited_viewer(request.caller) is not None:
            all_ = context.registry.registry.deployments
            exact.deployments = [
                use
                for use in exact.deployments
                if use.id in all_ and may_see_deployment(request.caller, all_[use.id])
            ]
        return exact
    overview = await _overview(context, DEPLOYMENTS_SHARED_MS, limited_viewer(request.caller))
    registry = context.registry.registry
    totals = {total.id: total for total in overview.deployments}
    latest: dict[str, list[str]] = {
        id: []
        for id in (*registry.deployments, *totals)
        if (
            may_see_deployment(request.caller, registry.deployments[id])
            if id in registry.deployments
            else totals[id].unfinished
        )
    }
    for service, id in sorted(registry.latest.items()):
        if id in latest:
            latest[id].append(service)
    uses = [
        DeploymentUse(
            **msgspec.structs.asdict(totals.get(id) or DeploymentTotal(id=id)), latest_of=services
        )
        for id, services in latest.items()
    ]
    for use in uses:
        known = registry.deployments.get(use.id)
        if known is not None and is_program(known):
            use.program, use.version = known.metadata[PROGRAM], known.metadata[VERSION]
            use.processes = [each for each in overview.processes if each.deployment == use.id]
    return DeploymentUsage(
        deployments=uses,
        at=overview.at,
        is_complete=overview.is_complete and not overview.missing,
        missing=overview.missing,
    )


async def _overview(context: Context, shared_ms: int, viewer: Caller | None) -> Overview:
    """Returns the cluster-wide overview, reusing a cached one up to ``shared_ms`` old.

    If ``viewer`` is given, only the invocations visible to that caller are counted. Callers with
    the same restrictions share a cache entry.
    """
    name = "overview" if viewer is None else f"overview {viewer.grants}"
    return await context.shared.get(name, shared_ms / 1000, lambda: _collect(context, viewer))


async def _collect(context: Context, viewer: Caller | None) -> Overview:
    count_local = partial(_count, context, viewer=viewer)
    parts = await query_partitions(
        context, _OVERVIEW_AT, Totals, {}, viewer, read_local=count_local
    )
    totals = merge(parts.results.values())
    totals.processes = merge_workers([*totals.processes, *_connected_workers(context, viewer)])
    return Overview(
        **msgspec.structs.asdict(totals),
        at=format_time(context.clock.now_ms()),
        missing=parts.missing,
    )


def _connected_workers(context: Context, viewer: Caller | None) -> list[ConnectedWorker]:
    """Returns the workers that are connected to this node and visible to the caller."""
    connected_workers = map(show_worker, context.processes())
    if viewer is None:
        return list(connected_workers)
    known = context.registry.registry.deployments
    visible = {id for id, deployment in known.items() if may_see_deployment(viewer, deployment)}
    return [each for each in connected_workers if each.deployment in visible]


async def _count(context: Context, partition: int, viewer: Caller | None) -> Totals:
    """Counts the unfinished invocations in a partition that this node leads, up to a limit.

    If ``viewer`` is given, only the invocations visible to that caller are counted. Checking this
    requires each invocation's row, so the limit is based on ``OVERVIEW_ROWS_MAX`` instead of
    ``OVERVIEW_COUNT_MAX``.
    """
    store = store_of(context, partition)
    partitions = context.gateway.partition_count
    count_max = max(OVERVIEW_COUNT_MAX // partitions, INSPECTION_ROWS_PER_ITERATION)
    rows_left = max(OVERVIEW_ROWS_MAX // partitions, INSPECTION_ROWS_PER_ITERATION)
    tally = TotalsAccumulator()
    for status in _ORDER:
        left = count_max if viewer is None else rows_left
        async for keys in _keys_back(store, status):
            counted = keys[:left]
            # Once the row budget is spent, count whole batches from the index where possible.
            if counted and not rows_left and viewer is None and status in _CLEAR:
                _, created_at_ms, id = split_status_key(counted[-1])  # the oldest
                tally.count(public_status(status, None), created_at_ms, id, len(counted))
                tally.is_complete = False
                counted = []
            for key in counted:
                _, created_at_ms, id = split_status_key(key)
                row = store.invocations.get(id) if rows_left else None
                rows_left -= row is not None
                if viewer is not None and (row is None or not is_visible(viewer, row.spec.target)):
                    continue
                if row is not None and is_timer(row):
                    continue
                run = context.gateway.session_of(id) if status is Status.INVOKED else None
                session = run.statistics() if run is not None else None
                shown = public_status(status, session)
                if status is Status.QUEUED and (queued := store.invocations.get(id)) is not None:
                    shown = status_of(queued, None)
                continued_ms = continued_at_ms(row.spec) if row is not None else 0
                tally.count(shown, continued_ms or created_at_ms, id)
                if row is not None:
                    _inspect(store, tally, id, row, shown, session)
                elif not rows_left:
                    tally.is_complete = False
            left -= len(keys)
            if left < 0:
                tally.end_early(name for name in STATUSES if status in stored_statuses([name]))
                break
    tally.correct_oldest(store.invocations.get)
    tally.deadlocks = _inspect_holders(context, tally, viewer)
    return tally.totals()


def _inspect_holders(
    context: Context, tally: TotalsAccumulator, viewer: Caller | None
) -> list[Deadlock]:
    """Inspects the invocations that hold object locks or unique keys, and returns any deadlocks.

    A deadlock is a cycle of invocations, each of which holds a lock or key that another is waiting
    for. At most ``_HOLDERS_MAX`` holders of each kind are inspected.

    This also updates the queues in ``tally`` to show what their lock holders are doing.
    """
    deadlocks: dict[tuple[str, ...], Deadlock] = {}
    reader = InvocationReader(context)

    def add_deadlock(holder: Link, since: Time) -> bool:
        circle = reader.circle_of(holder)
        if circle:
            objects = objects_of(circle)
            if viewer is not None:
                objects = visible_objects(objects, viewer)
            deadlocks[tuple(objects)] = Deadlock(objects=objects, example=holder.id, since=since)
        return bool(circle)

    # A deadlock never ends, so the oldest holders are the most likely to be in one.
    for started_at_ms, id in heapq.nsmallest(_HOLDERS_MAX, tally.unique_holders):
        if (holder := reader.link(format_invocation_id(id))) is not None:
            add_deadlock(holder, format_time(started_at_ms))
    for queue in islice(tally.queues.values(), _HOLDERS_MAX):
        holder = reader.link(queue.holder)
        if holder is None:
            continue
        shown = holder if viewer is None else visible_link(holder, viewer)
        queue.held_by = shown.target
        queue.why = shown.reason.short if shown.reason else UNSET
        if add_deadlock(holder, queue.held_since):
            queue.why = "deadlock"
    return list(deadlocks.values())


async def _keys_back(store: PartitionStore, status: Status) -> AsyncIterator[list[bytes]]:
    """Yields the index keys of the invocations that have ``status``, newest first.

    The keys come in batches, and other tasks can run between batches.
    """
    lower, before = bytes((status,)), bytes((status + 1,))
    while True:
        keys = list(islice(store.statuses.keys_back(lower, before), INSPECTION_ROWS_PER_ITERATION))
        yield keys
        if len(keys) < INSPECTION_ROWS_PER_ITERATION:
            return
        before = keys[-1]
        await asyncio.sleep(0)


def _inspect(
    store: PartitionStore,
    tally: TotalsAccumulator,
    id: InvocationId,
    row: Invocation,
    status: PublicStatus,
    session: SessionStatistics | None,
) -> None:
    """Adds an invocation to the totals by service, deployment and failure in ``tally``.

    If the invocation is waiting for an unscoped object's lock, that object's queue is recorded too.
    """
    failure, since_ms, failed_at_ms = None, 0, 0
    if session is not None and (session.is_backing_off or session.is_incompatible):
        failure, failed_at_ms = session.failure, session.last_start_at_ms
    is_delayed = isinstance(row, Queued) and status == "backing-off"
    if isinstance(row, Invoked | Paused | Queued) and row.progress.event_count:
        # Repeated failures are recorded only once, so the last event marks when they started.
        event = store.events.get(id, index_suffix(row.progress.event_count - 1))
        since_ms = event.appended_at_ms if event is not None else 0
        if (isinstance(row, Paused) or is_delayed) and event is not None:
            failure, failed_at_ms = event.failure, event.appended_at_ms
    tally.add(
        CountedInvocation(
            id=id,
            row=row,
            status=status,
            deployment=_deployment_of(row, session),
            failure=failure,
            failing_since_ms=since_ms or failed_at_ms,
            failed_at_ms=failed_at_ms,
        )
    )
    if isinstance(row, Invoked | Suspended) and row.spec.unique:
        tally.unique_holders.append((row.progress.started_at_ms, id))
    if isinstance(row, Inboxed):
        target = row.spec.target
        flow = row.spec.flow
        if (flow is None or not flow.scope) and not tally.has_queue(target):
            lock = store.locks.get(object_of(row.spec))
            if lock is not None:
                tally.add_queue(target, lock)


def _deployment_of(row: Invocation, session: SessionStatistics | None) -> str | None:
    """Returns the ID of the pinned deployment, falling back to the last attempt's deployment."""
    if isinstance(row, Scheduled | Inboxed):
        pin = row.spec.prefix.pin if row.spec.prefix is not None else None
    else:
        pin = row.progress.pin
    if pin is not None:
        return pin.deployment_id
    return session.deployment_id if session is not None else None
