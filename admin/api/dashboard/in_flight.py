"""Samples and serves per-minute counts of in-flight invocations by status.

Every node collects the counts of all partitions once a minute. Counting uses the status index, and
reads rows only for queued invocations. A node that has just started fetches the earlier samples
from other nodes.
"""

import asyncio
from collections import Counter
from itertools import islice

import msgspec
from msgspec import UNSET

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, by_partition_parameter
from perdure.admin.api.http.json_types import Count, Given
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_partitions
from perdure.admin.api.http.table_scan import store_of
from perdure.admin.api.http.totals_history import MINUTE_MS, InFlightPoint
from perdure.admin.invocation_status import PublicStatus, public_status, status_of
from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId
from perdure.core.limits import INSPECTION_ROWS_PER_ITERATION, OVERVIEW_COUNT_MAX
from perdure.core.structured_logging import logger
from perdure.engine.tables.invocations import Status, split_status_key
from perdure.engine.tables.partition_store import PartitionStore

log = logger("admin")

_AT = "/perdure/overview/history"
_IN_FLIGHT = frozenset(Status) - {Status.SCHEDULED, Status.COMPLETED}
_SHARED_SECONDS = MINUTE_MS / 2000
ROUTES = Routes("reading")


class InFlightHistory(msgspec.Struct, kw_only=True):
    """Per-minute counts of in-flight invocations by status for the last hour.

    If the request specifies a `partition`, `now` holds that partition's current counts. `points` is
    empty for callers with restricted permissions.
    """

    points: list[InFlightPoint]
    now: Given[dict[PublicStatus, Count]] = UNSET


@ROUTES.add(
    "GET", _AT, permission=Permission.LOOK, is_filtered=True, routing=by_partition_parameter
)
async def get_in_flight_history(context: Context, request: Request) -> InFlightHistory:
    """Get per-minute counts of in-flight invocations by status for the last hour."""
    if limited_viewer(request.caller) is not None:
        return InFlightHistory(points=[])
    history = InFlightHistory(points=context.totals.points(context.clock.now_ms()))
    partition = request.get(ONE_PARTITION)
    if partition is not None:
        history.now = await _shared_count(context, partition)
    return history


async def poll_forever(context: Context) -> None:
    """Records the cluster's in-flight invocation counts once a minute, until cancelled."""
    while True:
        try:
            await _record_point(context)
        except PerdureError:
            pass  # a partition has no leader, so skip this minute
        except Exception as error:  # bulkhead: a missing point must not take the node down
            log.error("admin.request.failed", cause=error, target=_AT)
        await asyncio.sleep((MINUTE_MS - context.clock.now_ms() % MINUTE_MS) / 1000)


async def _record_point(context: Context) -> None:
    """Adds the cluster's current in-flight invocation counts to this node's history.

    The counts come from the partition leaders. Each remote leader also sends its own history, from
    which this node fills in any samples that it missed.

    Raises:
        PerdureError: A partition has no leader.
    """

    async def count_local(partition: int) -> InFlightHistory:
        return InFlightHistory(points=[], now=await _shared_count(context, partition))

    parts = await query_partitions(context, _AT, InFlightHistory, {}, read_local=count_local)
    counts = Counter[PublicStatus]()
    for part in parts.results.values():
        context.totals.learn(part.points)
        counts += Counter(part.now or {})
    # Earlier points are valid even if a partition is missing, but the current sum isn't.
    parts.raise_if_missing()
    context.totals.add(context.clock.now_ms(), counts)


async def _shared_count(context: Context, partition: int) -> dict[PublicStatus, int]:
    """Counts a local partition's in-flight invocations by status.

    Every node requests these counts once a minute, so they are cached to avoid repeating the scan.
    """
    name = f"in flight {partition}"
    return await context.shared.get(name, _SHARED_SECONDS, lambda: _count(context, partition))


async def _count(context: Context, partition: int) -> dict[PublicStatus, int]:
    """Counts a partition's in-flight invocations by status.

    For each stored status, counting stops at the partition's share of ``OVERVIEW_COUNT_MAX``, as it
    does in the overview endpoint.
    """
    store = store_of(context, partition)
    count_max = max(
        OVERVIEW_COUNT_MAX // context.gateway.partition_count, INSPECTION_ROWS_PER_ITERATION
    )
    counts = Counter[PublicStatus]()
    for status in _IN_FLIGHT:
        before, left = bytes((status + 1,)), count_max
        while left > 0:
            batch_size = min(left, INSPECTION_ROWS_PER_ITERATION)
            keys = list(islice(store.statuses.keys_back(bytes((status,)), before), batch_size))
            for key in keys:
                counts[_shown_status(context, store, status, split_status_key(key)[2])] += 1
            if len(keys) < batch_size:
                break
            before, left = keys[-1], left - batch_size
            await asyncio.sleep(0)
    return dict(counts)


def _shown_status(
    context: Context, store: PartitionStore, status: Status, id: InvocationId
) -> PublicStatus:
    """Maps an invocation's stored status to the status shown to users.

    The stored statuses ``QUEUED`` and ``INVOKED`` don't say whether the invocation is failing, so
    they require an extra lookup.
    """
    if status is Status.QUEUED and (row := store.invocations.get(id)) is not None:
        return status_of(row, None)
    run = context.gateway.session_of(id) if status is Status.INVOKED else None
    return public_status(status, run.statistics() if run is not None else None)
