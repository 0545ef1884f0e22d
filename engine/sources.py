"""Exactly-once ingestion from external sources, such as Kafka topics.

A single log record both starts the invocations and advances the read position. The record takes
effect only if the stored position hasn't moved since the batch was read (see F-4 in
``node/sources/DESIGN.md``). Late or duplicate proposals are therefore ignored, as are those from a
former leader.

Backpressure is based on sampling. Some invocations, the *samples*, report back when they end. Each
source partition keeps a count of its unfinished samples. The leader uses this count to estimate the
total number of unfinished invocations.
"""

from collections.abc import Sequence

import msgspec

from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import (
    Ingested,
    OperatorResult,
    SourcePartitionChanged,
    SubscriptionsChanged,
)
from perdure.engine.commands.commands import Ingest, Invoke, ReleaseParked, SourceCommand
from perdure.engine.tables.invocations import CallerSink, SinkType
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.ruleset import ALL_HANDLERS, Subscription
from perdure.engine.tables.sources import (
    ParkedRecord,
    SourcePartition,
    handler_part,
    parked_suffix,
    source_partition_address,
    source_partition_key,
    split_source_partition_address,
    subscription_prefix,
)

_SCAN_COUNT = 256


def apply_command(context: ApplyContext, command: SourceCommand) -> Ingested | OperatorResult:
    if isinstance(command, Ingest):
        return ingest(context, command)
    return release_parked(context, command)


def ingest(context: ApplyContext, command: Ingest) -> Ingested:
    """Starts invocations for a batch of source records, and advances the read position.

    Returns whether the batch was accepted. To avoid ingesting a record twice, the batch is rejected
    if the position has moved since it was read. It is also rejected if the subscription has been
    changed, removed, paused or stopped.
    """
    key, store = source_partition_key(command.subscription, command.part), context.store
    subscription = store.ruleset.subscriptions.get(command.subscription)
    row = store.sources.get(key) or SourcePartition(b"", 0)
    if (
        subscription is None
        or subscription.version != command.version
        or subscription.is_paused
        or is_stopped(row, subscription)
        or row.position != command.seen
    ):
        return Ingested(False)
    for call in command.calls:
        context.send(call.id, call)
    for number, record in enumerate(command.parked, row.parked_last + 1):
        store.parked.put(key, parked_suffix(number), record, _size(record))
    open_count = row.open_count
    if subscription.sink == ALL_HANDLERS:
        _count_by_handler(store, command)
    else:
        open_count += _count_samples(command.calls, row.era)
    store.sources.put(
        key,
        msgspec.structs.replace(
            row,
            position=command.position,
            changed_at_ms=context.now_ms,
            record_count=row.record_count + len(command.calls),
            parked_count=row.parked_count + len(command.parked),
            parked_last=row.parked_last + len(command.parked),
            seek_version=command.seek_version or row.seek_version,
            stop_version=command.version if command.stop_reason else 0,
            stop_reason=command.stop_reason,
            open_count=open_count,
        ),
        len(command.position),
    )
    return Ingested(True)


def _count_by_handler(store: PartitionStore, command: Ingest) -> None:
    """Adds a batch's calls and samples to the counts of their handlers."""
    by_handler: dict[str, list[Invoke]] = {}
    for call in command.calls:
        by_handler.setdefault(f"{call.target.service}/{call.target.handler}", []).append(call)
    for handler, calls in by_handler.items():
        key = source_partition_key(command.subscription, handler_part(command.part, handler))
        row = store.sources.get(key) or SourcePartition(b"", 0)
        changed = msgspec.structs.replace(
            row,
            record_count=row.record_count + len(calls),
            open_count=row.open_count + _count_samples(calls, row.era),
        )
        store.sources.put(key, changed, 0)


def _count_samples(calls: Sequence[Invoke], era: int) -> int:
    """Counts the calls in a batch that were sampled for backpressure in the given ``era``.

    Samples from an earlier era must not be counted, because ``end_sample`` would never subtract
    them.
    """
    return sum(call.sink is not None and call.sink.completion_id == era for call in calls)


def is_stopped(row: SourcePartition, subscription: Subscription) -> bool:
    """Returns whether reading from a source partition has been stopped.

    A stop lasts until the subscription is next changed.
    """
    return row.stop_version == subscription.version


def release_parked(context: ApplyContext, command: ReleaseParked) -> OperatorResult:
    """Retries or discards parked source records.

    A record is retried if the command supplies a call for it. Either way, the record is deleted.
    Returns ``NOT_FOUND`` if none of the records exists.
    """
    key, store = source_partition_key(command.subscription, command.part), context.store
    row = store.sources.get(key)
    if row is None:
        return OperatorResult.NOT_FOUND
    count = 0
    for number, call in command.records:
        if store.parked.get(key, parked_suffix(number)) is None:
            continue
        store.parked.delete(key, parked_suffix(number))
        count += 1
        if call is not None:
            context.send(call.id, call)
    if not count:
        return OperatorResult.NOT_FOUND
    changed = msgspec.structs.replace(row, parked_count=row.parked_count - count)
    store.sources.put(key, changed, len(row.position))
    return OperatorResult.DONE


def on_subscriptions_changed(context: ApplyContext, before: dict[str, Subscription]) -> None:
    """Deletes the read positions and parked records of removed or recreated subscriptions.

    Also tells the leader that the subscriptions have changed. ``before`` holds the previous ones.
    """
    now = context.store.ruleset.subscriptions
    for id, known in before.items():
        present = now.get(id)
        if present is None or present.created != known.created:
            _forget(context.store, id)
    context.actions.append(SubscriptionsChanged())


def _forget(store: PartitionStore, subscription: str) -> None:
    prefix = subscription_prefix(subscription)
    while rows := store.sources.scan(prefix, _SCAN_COUNT):
        for key, _ in rows:
            if not key.startswith(prefix):
                return
            store.parked.clear(key)
            store.sources.delete(key)


# --- Samples --------------------------------------------------------------------------------------


def sample_sink(subscription: str, source_partition: str, created: int, era: int) -> CallerSink:
    """Returns the address that a sampled invocation notifies on completion.

    ``created`` is the version of the cluster rules that added the subscription, and ``era`` is the
    current ``SourcePartition.era``. They let ``end_sample`` recognize outdated notifications.
    """
    return CallerSink(
        source_partition_address(subscription, source_partition),
        created,
        era,
        SinkType.SUBSCRIPTION,
    )


def end_sample(context: ApplyContext, sink: CallerSink) -> None:
    """Records that a sampled invocation has ended, so that the leader can read more records.

    Does nothing if the sample is no longer counted, because the count has been reset or the
    subscription has been removed or recreated.
    """
    key, store = split_source_partition_address(sink.caller), context.store
    row = store.sources.get(key)
    if row is None or row.era != sink.completion_id or not row.open_count:
        return
    subscription = store.ruleset.subscriptions.get(key.partition(b"\0")[0].decode())
    if subscription is not None and subscription.created == sink.accepted_lsn:
        changed = msgspec.structs.replace(row, open_count=row.open_count - 1)
        store.sources.put(key, changed, len(row.position))
        context.actions.append(SourcePartitionChanged(key))


def forget_samples(context: ApplyContext) -> None:
    """Resets all counts of unfinished samples after data loss.

    A sample's completion may have been lost, so a count might otherwise never return to zero. Each
    reset increments ``SourcePartition.era``, so that late completions are ignored.
    """
    table, lower = context.store.sources, b""
    while rows := table.scan(lower, _SCAN_COUNT):
        for key, row in rows:
            if row.open_count:
                changed = msgspec.structs.replace(row, open_count=0, era=row.era + 1)
                table.put(key, changed, len(row.position))
        lower = table.after(rows[-1][0])


def _size(record: ParkedRecord) -> int:
    return len(record.key or b"") + len(record.value or b"")
