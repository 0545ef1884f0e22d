"""/perdure/snapshots: status of the snapshots, and taking a set now."""

import asyncio

from perdure.admin.api.cluster.snapshot_json import (
    Snapshots,
    SnapshotSet,
    SnapshotStarted,
    set_json,
)
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import given
from perdure.admin.api.http.requests import Request, Response, json_response
from perdure.admin.api.http.routes import Success
from perdure.core.errors import SnapshotsUnavailable
from perdure.node.access.permissions import Permission
from perdure.node.snapshots import snapshot_format
from perdure.node.snapshots.scheduler import NO_DESTINATION

# How long the request of an operator for a snapshot stays open. The snapshot is finished anyway.
SNAPSHOT_RESPONSE_MS = 20_000


ROUTES = Routes("node")


@ROUTES.add("GET", "/perdure/snapshots", permission=Permission.LOOK, is_filtered=True)
async def get_snapshots(context: Context, request: Request) -> Snapshots:
    """Get the snapshot destination, the restorable snapshot sets and the last failure."""
    scheduler = context.snapshotter
    if scheduler is None:
        return Snapshots(destination=None, sets=[])
    statistics = scheduler.statistics()
    return Snapshots(
        destination=statistics.destination,
        is_sound=statistics.is_sound,
        is_taking=statistics.is_taking,
        failures=statistics.failures,
        stored_bytes=statistics.stored_bytes,
        sets=[set_json(document) for document in scheduler.sets],
        fault=given(statistics.fault),
        last_failure=given(statistics.last_failure),
        writable_nodes=_writable_nodes(context),
    )


def _writable_nodes(context: Context) -> list[str]:
    plane = context.cluster.control_plane
    if plane is not None:
        return plane.writable_nodes()
    return [] if context.config.read_only else [context.config.node_name]


@ROUTES.add(
    "POST",
    "/perdure/snapshots",
    permission=Permission.RUN,
    returns=(
        Success(200, SnapshotSet, "The new snapshot set."),
        Success(202, SnapshotStarted, "The snapshots are still in progress."),
    ),
    errors=(409, 500, 503),
)
async def create_snapshots(context: Context, request: Request) -> Response:
    """Take a snapshot of all partitions now."""
    if context.snapshotter is None:
        raise SnapshotsUnavailable(NO_DESTINATION)
    taking = asyncio.ensure_future(context.snapshotter.create())
    taking.add_done_callback(_consume_failure)
    done, _ = await asyncio.wait([taking], timeout=SNAPSHOT_RESPONSE_MS / 1000)
    if not done:
        return json_response(202, SnapshotStarted(True))
    return json_response(200, set_json(taking.result()))


def _consume_failure(taking: "asyncio.Future[snapshot_format.SnapshotSet]") -> None:
    if not taking.cancelled():
        taking.exception()  # the client may be gone; the scheduler logs and counts it
