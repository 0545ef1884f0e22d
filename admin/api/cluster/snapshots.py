"""Endpoints for listing, creating and pinning snapshot sets."""

import asyncio
from typing import TYPE_CHECKING

from perdure.access.permissions import Permission
from perdure.admin.api.cluster.snapshot_json import (
    Snapshots,
    SnapshotSet,
    SnapshotStarted,
    set_json,
)
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import given
from perdure.admin.api.http.parameters import flag
from perdure.admin.api.http.requests import Request, Response, json_response
from perdure.admin.api.http.routes import Success
from perdure.core.errors import SnapshotsUnavailable
from perdure.node.snapshots.formats import snapshot_format
from perdure.node.snapshots.status import NO_DESTINATION

if TYPE_CHECKING:
    from perdure.node.snapshots.scheduler import SnapshotScheduler

# How long a request waits for a snapshot. After that, the snapshot continues in the background.
SNAPSHOT_RESPONSE_MS = 20_000


ROUTES = Routes("node")
_PIN_AT = "/perdure/snapshots/{set}/pin"
_DRY_RUN = flag("dry_run", "Check the request without changing anything.")


@ROUTES.add("GET", "/perdure/snapshots", permission=Permission.LOOK, is_filtered=True)
async def get_snapshots(context: Context, request: Request) -> Snapshots:
    """Get the snapshot destination, the restorable snapshot sets and the last failure."""
    scheduler = context.snapshotter
    if scheduler is None:
        return Snapshots(destination=None, sets=[])
    sets = await scheduler.list_sets()
    statistics = scheduler.statistics()
    backup = statistics.backup
    return Snapshots(
        destination=statistics.destination,
        is_sound=statistics.is_sound,
        is_taking=statistics.is_taking,
        failures=statistics.failures,
        stored_bytes=statistics.stored_bytes,
        sets=[set_json(document, scheduler.pins.known) for document in sets],
        fault=given(statistics.fault),
        last_failure=given(statistics.last_failure or (backup.failure if backup else None)),
        writable_nodes=_writable_nodes(context),
        backup_lag_ms=given(backup.lag_ms if backup else None),
        set_failure=statistics.last_failure,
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
    taking = asyncio.ensure_future(_scheduler(context).create())
    taking.add_done_callback(_consume_failure)
    done, _ = await asyncio.wait([taking], timeout=SNAPSHOT_RESPONSE_MS / 1000)
    if not done:
        return json_response(202, SnapshotStarted(True))
    return json_response(200, set_json(taking.result()))


@ROUTES.add(
    "PUT", _PIN_AT, permission=Permission.RUN, query=(_DRY_RUN,), errors=(404, 409, 500, 503)
)
async def pin_snapshot_set(context: Context, request: Request) -> SnapshotSet:
    """Pin a snapshot set to protect it from deletion. The name `newest` selects the latest set."""
    pins = _scheduler(context).pins
    pin = await pins.pin(request.parameters["set"], dry_run=request.get(_DRY_RUN))
    return set_json(pin, [pin])


@ROUTES.add(
    "DELETE", _PIN_AT, permission=Permission.OWN, query=(_DRY_RUN,), errors=(404, 409, 500, 503)
)
async def unpin_snapshot_set(context: Context, request: Request) -> SnapshotSet:
    """Unpin a snapshot set, so that it can be deleted as newer sets are created."""
    pins = _scheduler(context).pins
    return set_json(await pins.unpin(request.parameters["set"], dry_run=request.get(_DRY_RUN)))


def _scheduler(context: Context) -> "SnapshotScheduler":
    if context.snapshotter is None:
        raise SnapshotsUnavailable(NO_DESTINATION)
    return context.snapshotter


def _consume_failure(taking: "asyncio.Future[snapshot_format.SnapshotSet]") -> None:
    if not taking.cancelled():
        # The client may have disconnected. The scheduler already logs and counts the failure.
        taking.exception()
