"""Endpoints for this node's disk usage and table compaction."""

import msgspec
from msgspec import UNSET

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import Count, Given, given
from perdure.admin.api.http.requests import Request

ROUTES = Routes("node")


class PartitionDisk(msgspec.Struct, kw_only=True):
    """The disk space that a partition's tables use, and the progress of compacting them.

    - `file_bytes` is the file size, of which `live_bytes` is data that is still in use.
    - `is_compacting` is true if a compaction has been requested or is running.
    - `is_migrating` is true if the tables are still in an earlier release's format. A compaction
      converts them.
    - `copied_bytes` is how much live data the compaction has copied so far.
    - `failure` explains why the tables can't be compacted.
    """

    partition: Count
    file_bytes: Count
    live_bytes: Count
    is_compacting: bool
    is_migrating: bool
    copied_bytes: Given[Count] = UNSET
    failure: Given[str] = UNSET


class Disk(msgspec.Struct, kw_only=True):
    """A node's disk usage.

    `is_full` is true while the node rejects new work in order to keep `reserve_bytes` free.
    `reclaimed_bytes` is the space freed by compactions since the node started.
    """

    node: str
    free_bytes: Count
    reserve_bytes: Count
    is_full: bool
    log_bytes: Count
    reclaimed_bytes: Count
    partitions: list[PartitionDisk]


@ROUTES.add("GET", "/perdure/disk", permission=Permission.LOOK, is_filtered=True)
async def get_disk(context: Context, request: Request) -> Disk:
    """Get this node's free space, disk reserve, table sizes and compaction progress."""
    return _disk_json(context)


@ROUTES.add("POST", "/perdure/disk/compact", permission=Permission.RUN, status=202)
async def compact_disk(context: Context, request: Request) -> Disk:
    """Start compacting this node's tables, one partition at a time."""
    context.runtime.disk_space.compact()
    return _disk_json(context)


def _disk_json(context: Context) -> Disk:
    runtime = context.runtime
    statistics = runtime.disk_space.statistics()
    compactor = statistics.compactor
    running = compactor.running
    copied = {running.partition: running.copied_bytes} if running is not None else {}
    return Disk(
        node=context.config.node_name,
        free_bytes=statistics.free_bytes,
        reserve_bytes=statistics.reserve_bytes,
        is_full=runtime.is_disk_full,
        log_bytes=runtime.writer.wal.statistics().disk_bytes,
        reclaimed_bytes=compactor.reclaimed_bytes,
        partitions=[
            PartitionDisk(
                partition=partition,
                file_bytes=usage.file_bytes,
                live_bytes=usage.live_bytes,
                is_compacting=partition in copied or partition in compactor.requested,
                is_migrating=usage.is_migrating,
                copied_bytes=given(copied.get(partition)),
                failure=given(compactor.failing.get(partition)),
            )
            for partition, usage in sorted(statistics.tables.items())
        ],
    )
