"""Endpoints for operating Kafka and outbox subscriptions.

They report progress, pause and seek subscriptions, and retry or drop parked records.
"""

from collections.abc import Iterator, Mapping

import msgspec
from msgspec import UNSET

from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_partition_parameter
from perdure.admin.api.http.json_types import Count, Given, Json, Time, format_time, given
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.routes import Routing
from perdure.admin.api.http.scatter import query_partitions
from perdure.admin.api.http.table_scan import store_of
from perdure.admin.api.triggers.kafka import subscription_id
from perdure.core.errors import BadRequest, NotFound
from perdure.core.ids import PartitionId, partition_of
from perdure.core.limits import MIB
from perdure.core.structured_logging import logger
from perdure.engine.commands.actions import OperatorResult
from perdure.engine.commands.commands import Invoke, ReleaseParked
from perdure.engine.sources import is_stopped
from perdure.engine.tables.ruleset import ALL_HANDLERS, Subscription
from perdure.engine.tables.sources import (
    ParkedRecord,
    SourcePartition,
    is_handler_key,
    parked_suffix,
    partition_key_of_source,
    source_partition_key,
    split_source_partition_key,
    subscription_prefix,
)
from perdure.engine.tables.table_rows import Groups
from perdure.node.sources import edits
from perdure.node.sources.calls import RecordCalls, find_callee, unpark
from perdure.node.sources.connectors import POSTGRES
from perdure.node.sources.settings import BEGINNING, END, redacted, split_sink
from perdure.node.sources.statistics import SourcePartitionStatistics
from perdure.node.sources.table_records import find_record_callee

log = logger("admin")

# The maximum number of parked records that one request lists, retries or drops.
PARKED_SHOWN_MAX = 100
# A request also stops after reading this many bytes, because outbox records are stored in full.
PARKED_READ_BYTES = 32 * MIB


_AT = "/perdure/subscriptions/{subscription}"
_SCAN_COUNT = 1_000
_TEXT_SHOWN = 1_000
AFTER = parameters.number("after", "The last record number from the previous page.", 0, 1 << 60, 0)
ROUTES = Routes("subscriptions")
_PARKED = f"{_AT}/parts/{{part}}/parked"


class SourcePartitionDetail(msgspec.Struct, kw_only=True):
    """A source partition, such as a partition of a Kafka topic.

    `position` identifies the next record; for Kafka, it is the topic ID and an offset. `records`
    counts the delivered records, `lag` the unread records, and `parked` the records that can't be
    turned into invocations. `waits_for` explains why the partition isn't being read.
    """

    part: str
    position: str
    records: Count
    parked: Count
    lag: Given[Count] = UNSET
    waits_for: str = ""
    changed_at: Time


class SubscriptionDetail(msgspec.Struct, kw_only=True):
    """A subscription and its source partitions.

    `problem` explains why nothing is being read. `missing` lists perdure partitions that were
    omitted because they have no leader.
    """

    id: str
    source: str
    sink: str
    options: dict[str, str]
    created_at: Time
    is_paused: bool
    problem: str
    parts: list[SourcePartitionDetail]
    missing: list[Count]


class SeekRequest(msgspec.Struct):
    """Where to resume reading. `to` is `beginning`, `end` or a time like `2026-01-31T12:00:00Z`."""

    to: str


class Parked(msgspec.Struct, kw_only=True):
    """A source record that was set aside because it couldn't be turned into an invocation.

    `key` and `value` are truncated to 1,000 bytes. `value` is omitted if the record was too large
    to store. If the subscription serves a whole table, `id` starts with the row's handler.
    """

    number: Count
    id: str
    reason: str
    key: Given[str] = UNSET
    value: Given[str] = UNSET
    parked_at: Time


class ParkedPage(msgspec.Struct):
    """The parked records of a source partition, oldest first."""

    records: list[Parked]


class ReleaseRequest(msgspec.Struct):
    """The parked records to retry or drop. Without `numbers`, the oldest records are selected."""

    numbers: list[int] | None = None


class RejectedRecord(msgspec.Struct):
    """A parked record that couldn't be retried, and the reason. The record remains parked."""

    number: Count
    reason: str


class Released(msgspec.Struct):
    """The result of retrying or dropping parked records.

    `count` is the number of records that were retried or dropped. `refused` lists those that
    couldn't be retried.
    """

    count: Count
    refused: list[RejectedRecord]


def _part_partition(path: Mapping[str, str], _: Mapping[str, str], count: int) -> PartitionId:
    return partition_of(partition_key_of_source(path["subscription"], path["part"]), count)


_by_source_part = Routing(_part_partition)


# --- Reading --------------------------------------------------------------------------------------


@ROUTES.add(
    "GET", _AT, permission=Permission.LOOK, routing=by_partition_parameter, errors=(400, 404)
)
async def describe_subscription(context: Context, request: Request) -> SubscriptionDetail:
    """Get a subscription and its progress in each partition of its source."""
    id = subscription_id(request)
    row = edits.find_subscription(context.rule_store.ruleset, id)
    path, viewer = f"/perdure/subscriptions/{id}", limited_viewer(request.caller)
    responses = await query_partitions(context, path, Json, request.query, viewer)
    remote = responses.results.values()
    problems = [str(each["problem"]) for each in remote]
    source_partitions = [
        source_partition
        for document in remote
        for source_partition in msgspec.convert(document["parts"], list[SourcePartitionDetail])
    ]
    source_partitions += [
        source_partition
        for partition in responses.local
        for source_partition in _source_partitions(context, partition, id, row)
    ]
    here = (each for each in context.runtime.statistics().sources.parts if not each.part)
    problems += [each.waits_for for each in here if each.subscription == id]
    return SubscriptionDetail(
        id=id,
        source=row.source,
        sink=row.sink,
        options=redacted(row.options),
        created_at=format_time(row.created_at_ms),
        is_paused=row.is_paused,
        problem=rule_problem(context, row) or next(filter(None, problems), ""),
        parts=sorted(source_partitions, key=lambda each: (len(each.part), each.part)),
        missing=responses.missing,
    )


def rule_problem(context: Context, row: Subscription) -> str:
    """Explains why a subscription's configuration prevents reading, or returns an empty string.

    The subscription is paused or being removed, or its Kafka cluster or database isn't registered.
    """
    address = edits.address_of(row.source)
    if address not in context.rule_store.ruleset.connections:
        return f"there is no {edits.kind_of(address)} {edits.name_of(address)!r}"
    if row.is_removed:
        return "it will be removed once the rows that it has delivered are deleted"
    return "it was paused" if row.is_paused else ""


def _source_partitions(
    context: Context, partition: int, id: str, row: Subscription
) -> list[SourcePartitionDetail]:
    """Returns a subscription's progress in each source partition, such as a Kafka partition.

    The result is limited to those read by ``partition``, which is a perdure partition on this node.
    """
    read_here = context.runtime.statistics().sources.parts
    statuses = {each.part: each for each in read_here if each.subscription == id}
    table, prefix = store_of(context, partition).sources, subscription_prefix(id)
    source_partitions: list[SourcePartitionDetail] = []
    for key, source_partition in table.scan(prefix, _SCAN_COUNT):
        if not key.startswith(prefix):
            break
        if is_handler_key(key):
            continue
        name = split_source_partition_key(key)[1]
        source_partitions.append(
            source_partition_json(name, source_partition, row, statuses.get(name))
        )
    return source_partitions


def source_partition_json(
    name: str,
    source_partition: SourcePartition,
    row: Subscription,
    status: SourcePartitionStatistics | None,
) -> SourcePartitionDetail:
    """Converts a source partition to its API representation.

    ``status`` is None if this node isn't reading the source partition.
    """
    waits_for = source_partition.stop_reason if is_stopped(source_partition, row) else ""
    return SourcePartitionDetail(
        part=name,
        position=source_partition.position.decode(errors="replace"),
        records=source_partition.record_count,
        parked=source_partition.parked_count,
        lag=given(status.lag if status is not None else None),
        waits_for=waits_for or (status.waits_for if status is not None else ""),
        changed_at=format_time(source_partition.changed_at_ms),
    )


@ROUTES.add(
    "GET",
    _PARKED,
    permission=Permission.READ,
    routing=_by_source_part,
    query=(AFTER,),
    errors=(400, 404),
)
async def list_parked(context: Context, request: Request) -> ParkedPage:
    """List a source partition's parked records and why they couldn't be delivered."""
    key = _find(context, request)[2]
    store = context.gateway.store(_partition_key(request))
    after = request.get(AFTER) + 1
    return ParkedPage([_parked(*each) for each in _read_parked(store.parked, key, after)])


def _read_parked(
    table: Groups[ParkedRecord], key: bytes, after: int
) -> Iterator[tuple[int, ParkedRecord]]:
    """Yields a page of ``(number, record)`` pairs for a source partition's parked records.

    Despite its name, ``after`` is inclusive. Records may be large, so they are read one at a time,
    and the page ends early once it exceeds ``PARKED_READ_BYTES``.
    """
    size = 0
    for _ in range(PARKED_SHOWN_MAX):
        rows = table.scan_from(key, parked_suffix(after), 1)
        if not rows or size > PARKED_READ_BYTES:
            return
        ((suffix, record),) = rows
        size += len(record.value or b"")
        after = int.from_bytes(suffix) + 1
        yield after - 1, record


def _parked(number: int, record: ParkedRecord) -> Parked:
    return Parked(
        number=number,
        id=record.id,
        reason=record.reason,
        key=given(_text(record.key)),
        value=given(_text(record.value)),
        parked_at=format_time(record.parked_at_ms),
    )


def _text(content: bytes | None) -> str | None:
    return None if content is None else content[:_TEXT_SHOWN].decode(errors="replace")


# --- Changing -------------------------------------------------------------------------------------


@ROUTES.add("POST", f"{_AT}/pause", permission=Permission.RUN, status=200, errors=(400, 404, 503))
async def pause_subscription(context: Context, request: Request) -> None:
    """Pause a subscription. Invocations that have started continue."""
    id = subscription_id(request)
    await context.rule_store.change(lambda ruleset: edits.pause_subscription(ruleset, id))
    _log_change(id, "paused")


@ROUTES.add("POST", f"{_AT}/resume", permission=Permission.RUN, status=200, errors=(400, 404, 503))
async def resume_subscription(context: Context, request: Request) -> None:
    """Resume a subscription, even if it stopped automatically."""
    id = subscription_id(request)
    await context.rule_store.change(lambda ruleset: edits.resume_subscription(ruleset, id))
    _log_change(id, "resumed")


@ROUTES.add(
    "POST",
    f"{_AT}/seek",
    permission=Permission.RUN,
    body=SeekRequest,
    status=200,
    errors=(400, 404, 415, 422, 503),
)
async def seek_subscription(context: Context, request: Request) -> None:
    """Move a subscription's read position. Seeking backwards redelivers records to the handler."""
    id, position = subscription_id(request), request.json(SeekRequest).to.strip()
    if edits.find_subscription(context.rule_store.ruleset, id).source.startswith(f"{POSTGRES}://"):
        raise BadRequest("an outbox doesn't support seeking: insert its rows again instead")
    to = position.lower()
    if to not in (BEGINNING, END):
        try:
            to = str(parameters.parse_time(position))
        except ValueError as error:
            raise BadRequest(f"to: {error}. You can also use {BEGINNING} or {END}") from error
    await context.rule_store.change(lambda ruleset: edits.seek(ruleset, id, to))
    _log_change(id, "moved")


@ROUTES.add(
    "POST",
    f"{_PARKED}/retry",
    permission=Permission.RUN,
    routing=_by_source_part,
    body=ReleaseRequest,
    errors=(400, 404, 415, 422, 503),
)
async def retry_parked(context: Context, request: Request) -> Released:
    """Retry delivery of parked records, up to 100 per request."""
    id, subscription, key = _find(context, request)
    source_partition, rejected = request.parameters["part"], list[RejectedRecord]()
    service, handler = split_sink(subscription.sink)
    callee = find_callee(context.registry.catalogue, service, handler)
    if callee is None and subscription.sink != ALL_HANDLERS:
        raise NotFound(f"there is no handler {service}/{handler}: register its deployment")
    calls = RecordCalls(id, subscription, source_partition, context.clock, context.entropy)
    records: list[tuple[int, Invoke | None]] = []
    for number, record in _chosen(context, request, key):
        try:
            if record.is_cut:
                raise ValueError("the record was too large to store: seek to read it again")
            target = callee or find_record_callee(context.registry.catalogue, record.id)
            records.append((number, calls.make(target, unpark(record, target.route), None)))
        except ValueError as error:
            rejected.append(RejectedRecord(number, str(error)))
    return await _release(context, request, records, rejected)


@ROUTES.add(
    "POST",
    f"{_PARKED}/drop",
    permission=Permission.RUN,
    routing=_by_source_part,
    body=ReleaseRequest,
    errors=(400, 404, 415, 422, 503),
)
async def drop_parked(context: Context, request: Request) -> Released:
    """Delete parked records, up to 100 per request."""
    key = _find(context, request)[2]
    chosen = _chosen(context, request, key)
    return await _release(context, request, [(number, None) for number, _ in chosen], [])


async def _release(
    context: Context,
    request: Request,
    records: list[tuple[int, Invoke | None]],
    rejected: list[RejectedRecord],
) -> Released:
    id, source_partition = subscription_id(request), request.parameters["part"]
    count = 0
    for number, call in records:  # one command per record, because each may be large
        command = ReleaseParked(id, source_partition, ((number, call),))
        outcome = await context.propose(command, _partition_key(request))
        count += outcome is OperatorResult.DONE
    _log_change(id, "released")
    return Released(count, rejected)


def _chosen(context: Context, request: Request, key: bytes) -> list[tuple[int, ParkedRecord]]:
    """Returns the parked records listed in the request, or the oldest ones by default."""
    table = context.gateway.store(_partition_key(request)).parked
    numbers = request.json(ReleaseRequest).numbers if request.body else None
    if numbers is None:
        return list(_read_parked(table, key, 0))
    if len(numbers) > PARKED_SHOWN_MAX or any(not 0 < each < 1 << 60 for each in numbers):
        raise BadRequest(f"numbers: expected up to {PARKED_SHOWN_MAX} parked record numbers")
    rows = ((each, table.get(key, parked_suffix(each))) for each in dict.fromkeys(numbers))
    return [(number, record) for number, record in rows if record is not None]


def _find(context: Context, request: Request) -> tuple[str, Subscription, bytes]:
    """Looks up the subscription and source partition named in the request's path.

    Returns the subscription's ID, the subscription itself, and the source partition's table key.
    """
    id, source_partition = subscription_id(request), request.parameters["part"]
    subscription = edits.find_subscription(context.rule_store.ruleset, id)
    key = source_partition_key(id, source_partition)
    if context.gateway.store(_partition_key(request)).sources.get(key) is None:
        raise NotFound(
            f"nothing has been read from partition {source_partition!r} of {subscription.source}"
        )
    return id, subscription, key


def _partition_key(request: Request) -> int:
    return partition_key_of_source(request.parameters["subscription"], request.parameters["part"])


def _log_change(id: str, verb: str) -> None:
    log.info("admin.subscription.changed", subscription=id, verb=verb)
