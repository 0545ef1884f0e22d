"""An endpoint that reports the progress and lag of all Kafka and outbox subscriptions."""

import asyncio

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_partition_parameter
from perdure.admin.api.http.json_types import Count, Given, Time, format_time
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_partitions
from perdure.admin.api.http.table_scan import store_of
from perdure.admin.api.triggers.subscriptions import (
    SourcePartitionDetail,
    rule_problem,
    source_partition_json,
)
from perdure.engine.tables.sources import is_handler_key, parked_suffix, split_source_partition_key
from perdure.node.sources.settings import split_sink

_AT = "/perdure/sources"
_ROWS_PER_ITERATION = 500
_WAITING_SHOWN = 20
ROUTES = Routes("subscriptions")


class WaitingSourcePartition(msgspec.Struct):
    """A source partition that isn't being read, and why."""

    part: str
    waits_for: str


class SourceProgress(msgspec.Struct, kw_only=True):
    """A subscription, with totals over its source partitions.

    `records` counts the delivered records, `lag` the unread records, and `parked` the records that
    can't be turned into invocations. `problem` explains why nothing is being read. `waiting` lists
    up to 20 blocked partitions. `parked_part` is the partition with the oldest parked record, and
    `parked_at` is when that record was parked.
    """

    id: str
    source: str
    sink: str
    is_paused: bool
    problem: str
    records: Count = 0
    parked: Count = 0
    lag: Given[Count] = UNSET
    waiting: list[WaitingSourcePartition] = []
    parked_part: Given[str] = UNSET
    parked_at: Given[Time] = UNSET

    def add(self, other: "SourceProgress") -> None:
        """Adds ``other``, which covers different source partitions, to these totals."""
        self.problem = self.problem or other.problem
        self.records += other.records
        self.parked += other.parked
        if other.lag is not UNSET:
            self.lag = other.lag + (0 if self.lag is UNSET else self.lag)
        self.waiting = [*self.waiting, *other.waiting][:_WAITING_SHOWN]
        is_older = other.parked_at and (not self.parked_at or other.parked_at < self.parked_at)
        if is_older or self.parked_part is UNSET:
            self.parked_part, self.parked_at = other.parked_part, other.parked_at


class Sources(msgspec.Struct, kw_only=True):
    """All Kafka and outbox subscriptions, with their progress.

    `missing` lists perdure partitions that are left out of the totals because they have no leader.
    """

    subscriptions: list[SourceProgress]
    missing: list[Count]


@ROUTES.add(
    "GET",
    _AT,
    permission=Permission.LOOK,
    is_filtered=True,
    routing=by_partition_parameter,
    id="list_event_sources",
)
async def list_sources(context: Context, request: Request) -> Sources:
    """List Kafka and outbox subscriptions with their progress and lag."""
    progress = {
        id: SourceProgress(
            id=id,
            source=row.source,
            sink=row.sink,
            is_paused=row.is_paused,
            problem=rule_problem(context, row),
        )
        for id, row in sorted(context.rule_store.ruleset.subscriptions.items())
        if request.caller.may(Permission.LOOK, *split_sink(row.sink))
    }

    viewer = limited_viewer(request.caller)
    parts = await query_partitions(context, _AT, Sources, request.query, viewer)
    rows = [row for page in parts.results.values() for row in page.subscriptions]
    for partition in parts.local:
        rows += await _read(context, partition, progress)
    for row in rows:
        if row.id in progress:
            progress[row.id].add(row)
    return Sources(subscriptions=[*progress.values()], missing=parts.missing)


async def _read(
    context: Context, partition: int, known: dict[str, SourceProgress]
) -> list[SourceProgress]:
    """Returns the progress of the subscriptions that one of this node's partitions reads.

    There is one entry for each source partition, such as a partition of a Kafka topic. If a
    subscription isn't being read at all, an extra entry explains why.

    ``known`` holds the subscriptions that the caller may see, by ID. All others are skipped.
    """
    store = store_of(context, partition)
    table, lower = store.sources, b""
    rows = context.rule_store.ruleset.subscriptions
    read_here = context.runtime.statistics().sources.parts
    statuses = {(each.subscription, each.part): each for each in read_here}
    # A status without a source partition explains why the subscription isn't being read at all.
    progress = [
        replace(known[id], problem=status.waits_for)
        for (id, part), status in statuses.items()
        if id in known and not part
    ]
    while parts := table.scan(lower, _ROWS_PER_ITERATION):
        for key, part in parts:
            id, name = split_source_partition_key(key)
            if id in known and id in rows and not is_handler_key(key):
                shown = source_partition_json(name, part, rows[id], statuses.get((id, name)))
                oldest = store.parked.scan_from(key, parked_suffix(0), 1) if shown.parked else []
                parked_at = format_time(oldest[0][1].parked_at_ms) if oldest else UNSET
                progress.append(_progress(known[id], shown, parked_at))
        lower = table.after(parts[-1][0])
        await asyncio.sleep(0)
    return progress


def _progress(
    known: SourceProgress, part: SourcePartitionDetail, parked_at: Given[Time]
) -> SourceProgress:
    return replace(
        known,
        records=part.records,
        parked=part.parked,
        lag=part.lag,
        waiting=[WaitingSourcePartition(part.part, part.waits_for)] if part.waits_for else [],
        parked_part=part.part if part.parked else UNSET,
        parked_at=parked_at,
    )
