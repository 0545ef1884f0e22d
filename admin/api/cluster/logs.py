"""Endpoints for inspecting, verifying, sealing and closing partition logs.

A log is a chain of segments, and only the last one is open for writing. These endpoints don't edit
the chain themselves. Instead, they make a leader take over the log, and it opens the next segment.

After disk loss, too few replicas may remain for a takeover. An operator can then force the segment
closed without the lost replicas, which is called an unsafe close. This is the only case in which
these endpoints write to the metadata store.
"""

import asyncio
from typing import TYPE_CHECKING

from perdure.access.permissions import Permission
from perdure.admin.api.cluster.log_json import (
    LogDetail,
    Logs,
    LogSeal,
    LogUnsafeClose,
    LogVerification,
    log_detail,
    log_json,
    seal_json,
    unsafe_close_json,
    verification_json,
)
from perdure.admin.api.cluster.nodes import find_partition, plane_of
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request, Response, json_response
from perdure.admin.api.http.routes import Success
from perdure.admin.maintenance.log_maintenance import LogMaintenance
from perdure.admin.maintenance.recovery import replica_reports
from perdure.admin.problems.cluster_status import PartitionStatus
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.segment_chain import PartitionMeta, open_segment, unsafe_close_of
from perdure.cluster.protocol.unsafe_close import UnsafeCloseAssessment
from perdure.core.errors import BadRequest, MembershipRefused, NotFound, PartitionUnavailable
from perdure.core.limits import FD_TICK_MS, HAND_OVER_MS

if TYPE_CHECKING:
    from perdure.cluster.control.control_plane import ControlPlane

_SEGMENT_MAX = (1 << 32) - 1
_NAME_MAX = 100
SEGMENT = parameters.number("segment", "The open segment.", 0, _SEGMENT_MAX, None)
BY = parameters.text("by", "The operator's name, which is recorded with the change.")
ROUTES = Routes("logs")
_CHANGED = (404, 409, 503)


@ROUTES.add("GET", "/perdure/logs", permission=Permission.LOOK, is_filtered=True)
async def list_logs(context: Context, request: Request) -> Logs:
    """List the logs of all partitions, with their ranges and the nodes that store them."""
    seen = context.cluster.status()
    return Logs([log_json(part, seen) for part in seen.partitions])


@ROUTES.add(
    "GET", "/perdure/logs/{partition}", permission=Permission.LOOK, is_filtered=True, errors=(404,)
)
async def get_log(context: Context, request: Request) -> LogDetail:
    """Get a partition's log and its segments."""
    seen = context.cluster.status()
    return log_detail(find_partition(seen, request), seen)


@ROUTES.add(
    "POST",
    "/perdure/logs/{partition}/verify",
    permission=Permission.RUN,
    status=202,
    meaning="Verification is in progress.",
    errors=(404, 503),
)
async def verify_log(context: Context, request: Request) -> LogVerification:
    """Start checking a log's replicas for missing or mismatched records.

    If a verification is already running, its progress is returned instead.
    """

    async def reload() -> PartitionMeta:
        _, part = await _refreshed(context, request)
        return part.meta

    logs, part = await _refreshed(context, request)
    verification = logs.verify(part.partition, part.meta, reload)
    return verification_json(verification, context.cluster.status())


@ROUTES.add(
    "GET",
    "/perdure/logs/{partition}/verify",
    permission=Permission.LOOK,
    is_filtered=True,
    errors=(404, 503),
)
async def get_log_verification(context: Context, request: Request) -> LogVerification:
    """Get the progress or result of this node's most recent verification of a log."""
    seen = context.cluster.status()
    part = find_partition(seen, request)
    verification = _logs(context).verification(part.partition)
    if verification is None:
        raise NotFound(
            f"this node has not verified the replicas of partition {part.partition} since it "
            f"started: run `perdure log verify {part.partition}`"
        )
    return verification_json(verification, seen)


@ROUTES.add("PATCH", "/perdure/logs/{partition}/seal", permission=Permission.RUN, errors=_CHANGED)
async def seal_log(context: Context, request: Request) -> LogSeal:
    """Seal a log's open segment, so that the current leader can no longer write to it.

    This works even if the leader is hung. The next leader opens a new segment.
    """
    # This raises an error on a single node.
    plane_of(context)
    logs, part = await _refreshed(context, request)
    done = await logs.seal(part.partition, part.meta)
    return seal_json(part, done, context.cluster.status())


@ROUTES.add(
    "PATCH",
    "/perdure/logs/{partition}/reconfigure",
    permission=Permission.RUN,
    returns=(
        Success(200, LogDetail, "The new segment is open."),
        Success(
            202, LogDetail, "The request was accepted, but is still in progress after ten seconds."
        ),
    ),
    errors=_CHANGED,
)
async def reconfigure_log(context: Context, request: Request) -> Response:
    """Start a new log segment, letting the leader choose again which nodes store the log."""
    plane = plane_of(context)
    _, part = await _refreshed(context, request)
    opened = open_segment(part.meta)
    if part.leader is None or opened is None:
        raise MembershipRefused(f"partition {part.partition} currently has no known leader")
    plane.hand_over(part.partition, part.leader)
    before = part.meta.epoch
    deadline = context.clock.monotonic() + HAND_OVER_MS / 1000
    while not _is_reopened(part, before) and context.clock.monotonic() < deadline:
        await asyncio.sleep(FD_TICK_MS / 1000)
        plane.membership.notify_partition_changed(part.partition)
        part = find_partition(context.cluster.status(), request)
    status = 200 if _is_reopened(part, before) else 202
    return json_response(status, log_detail(part, context.cluster.status()))


@ROUTES.add(
    "GET", "/perdure/logs/{partition}/unsafe-close", permission=Permission.OWN, errors=_CHANGED
)
async def examine_unsafe_close(context: Context, request: Request) -> LogUnsafeClose:
    """Check whether a log's open segment can be forced closed after disk loss.

    The response also shows what remains of the segment.
    """
    plane = plane_of(context)
    logs, part = await _refreshed(context, request)
    examination = await _examine(plane, logs, part)
    return unsafe_close_json(part, examination, context.cluster.status())


@ROUTES.add(
    "PATCH",
    "/perdure/logs/{partition}/unsafe-close",
    permission=Permission.OWN,
    query=(SEGMENT, BY),
    returns=(
        Success(200, LogUnsafeClose, "The segment is closed, and the next one is open."),
        Success(202, LogUnsafeClose, "Accepted. The next leader will close the segment."),
    ),
    errors=(400, *_CHANGED),
)
async def close_log_unsafely(context: Context, request: Request) -> Response:
    """Force a log's open segment closed after disk loss, using the replicas that remain.

    Acknowledged records may be lost.
    """
    plane = plane_of(context)
    logs, part = await _refreshed(context, request)
    segment = request.get(SEGMENT)
    opened = open_segment(part.meta)
    if segment is None or opened is None or opened.index != segment:
        index = opened.index if opened is not None else "none"
        raise BadRequest(f"query parameter 'segment' must be the open segment, which is {index}")
    examination = await _examine(plane, logs, part)
    by = (request.get(BY) or "an operator")[:_NAME_MAX]
    await logs.unsafe_closer.allow(plane.membership, part.partition, examination, by)
    deadline = context.clock.monotonic() + HAND_OVER_MS / 1000
    while True:
        part = find_partition(context.cluster.status(), request)
        is_done = unsafe_close_of(part.meta, segment) is not None
        if is_done or context.clock.monotonic() >= deadline:
            row = unsafe_close_json(part, examination, context.cluster.status())
            return json_response(200 if is_done else 202, row)
        await asyncio.sleep(FD_TICK_MS / 1000)
        plane.membership.notify_partition_changed(part.partition)


async def _examine(
    plane: "ControlPlane", logs: LogMaintenance, part: PartitionStatus
) -> UnsafeCloseAssessment:
    reports = replica_reports(plane, part.partition).values()
    epoch = max((each.applied_epoch for each in reports if each is not None), default=0)
    nodes = plane.membership.nodes
    return await logs.unsafe_closer.examine(part.partition, part.meta, nodes, _tables(part), epoch)


def _tables(part: PartitionStatus) -> dict[NodeId, int]:
    """Returns the last LSN applied to each live node's copy of the partition's tables.

    After an earlier unsafe close, nodes without usable tables are omitted, because they may have
    applied records that the close discarded.
    """
    without = ("gone", "unknown", "absent") if part.meta.unsafe else ("gone", "unknown")
    return {item.node: item.applied_lsn for item in part.replicas if item.role not in without}


def _is_reopened(part: PartitionStatus, before: int) -> bool:
    opened = open_segment(part.meta)
    return opened is not None and opened.epoch > before and part.leader is not None


async def _refreshed(context: Context, request: Request) -> tuple[LogMaintenance, PartitionStatus]:
    """Reloads the cluster's metadata, and looks up the partition named in the request.

    Returns this node's ``LogMaintenance`` along with the partition's status.
    """
    if context.cluster.control_plane is not None:
        find_partition(context.cluster.status(), request)
        await context.cluster.control_plane.membership.refresh()
    return _logs(context), find_partition(context.cluster.status(), request)


def _logs(context: Context) -> LogMaintenance:
    if context.cluster.logs is None:
        raise PartitionUnavailable("this node's log isn't open")
    return context.cluster.logs
