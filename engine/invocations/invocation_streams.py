"""Manages an invocation's streams, which its attempts write to.

Streams are created on demand and closed when the invocation ends. Creating one sets the
invocation's ``has_attachers`` flag, so that invocations without the flag can end without a scan
for streams.
"""

import msgspec

from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.limits import STREAM_AFTER_END_MS
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import LIFECYCLE
from perdure.engine.commands.stream_commands import (
    CreateStream,
    Opening,
    StreamAppend,
    StreamChanged,
    StreamResult,
)
from perdure.engine.invocations.kept_messages import KeptCommands, KeptMessages, is_plain_piece
from perdure.engine.invocations.transition_types import (
    ContinueHandover,
    Handover,
    Removal,
    RerunHandover,
    Termination,
)
from perdure.engine.streams.chunks import remove_items, scan_pages
from perdure.engine.streams.streams import create, extend, remove
from perdure.engine.tables.invocations import (
    Completed,
    Inboxed,
    Invocation,
    InvocationOutcome,
    Scheduled,
)
from perdure.engine.tables.streams import (
    JSON,
    Stream,
    StreamState,
    StreamWriter,
    chunk_suffix,
    discarded_call_suffix,
    invocation_streams,
    is_attempt_producer,
    split_stream_name,
    stream_group,
    stream_key,
)

_SCAN_COUNT = 128
OUTCOME_WORDS = {
    InvocationOutcome.SUCCEEDED: "succeeded",
    InvocationOutcome.FAILED: "failed",
    InvocationOutcome.CANCELLED: "canceled",
    InvocationOutcome.KILLED: "killed",
}
"""The invocation outcomes as they are reported to stream readers."""


def open_stream(context: ApplyContext, append: StreamAppend) -> Stream | StreamResult:
    """Finds or creates the stream that an attempt is appending to.

    Returns ``STALE_ATTEMPT`` instead if the attempt's run isn't in progress.
    """
    assert append.opens is not None
    owner = split_stream_name(append.opens.name)
    row = context.store.invocations.get(owner[0]) if owner is not None else None
    if owner is None or row is None or isinstance(row, Completed | Scheduled | Inboxed):
        return StreamResult.STALE_ATTEMPT
    accepted_lsn = row.spec.accepted_lsn
    if append.accepted_lsn not in (0, accepted_lsn):
        return StreamResult.STALE_ATTEMPT
    known = context.store.streams.get(append.stream)
    if known is not None and known.spec.accepted_lsn == accepted_lsn:
        return known
    expect_end(context, owner[0], row)
    return _create(context, append.opens, accepted_lsn, row.spec.run.number if row.spec.run else 0)


def expect_end(context: ApplyContext, target: InvocationId, row: Invocation) -> None:
    """Marks an invocation as needing cleanup when it ends.

    This sets the ``has_attachers`` flag. Without the flag, the engine skips the final scans for
    attached callers, streams and other related rows.
    """
    match row:
        case Scheduled() | Inboxed():
            changed: Invocation = msgspec.structs.replace(row, has_attachers=True)
        case _:
            progress = msgspec.structs.replace(row.progress, has_attachers=True)
            changed = msgspec.structs.replace(row, progress=progress)
    context.store.invocations.put(target, changed)


def close(end: Termination) -> None:
    """Closes an invocation's streams and sets their expiry time."""
    context, target, spec = end.context, end.id, end.spec
    kept_ms = max(STREAM_AFTER_END_MS, spec.journal_retention_ms)
    for key, stream in _streams_of(context, target):
        if stream.spec.accepted_lsn != spec.accepted_lsn:
            continue
        closed = msgspec.structs.replace(
            stream,
            spec=msgspec.structs.replace(stream.spec, expires_at_ms=context.now_ms + kept_ms),
            state=StreamState.CLOSED,
            outcome=OUTCOME_WORDS[end.outcome],
        )
        context.store.streams.put(key, closed)
        context.actions.append(StreamChanged((key,)))


def hand_over(handover: ContinueHandover) -> None:
    """Transfers a run's streams to the next run after ``continue_as_new``.

    From then on, retries and reruns can't remove what the old run has published.
    """
    context = handover.context
    for key, stream in _streams_of_run(handover):
        spec = msgspec.structs.replace(stream.spec, accepted_lsn=context.lsn)
        if context.store.apply_version >= LIFECYCLE:
            spec = msgspec.structs.replace(spec, first_run=handover.run.number, settled=stream.tail)
        context.store.streams.put(key, msgspec.structs.replace(stream, spec=spec))


def keep_retained(rerun: RerunHandover) -> None:
    """Carries an invocation's streams over to its rerun.

    Keeps the messages published by retained steps and calls, and all messages from before the last
    ``continue_as_new``. If the rerun has the same id, removes the other messages in place. If it
    has a new id, copies the kept messages to new streams.
    """
    is_in_place = rerun.new_id == rerun.id
    if not is_in_place and not rerun.row.progress.has_attachers:
        return
    commands = KeptCommands(rerun)
    for key, stream in _streams_of_run(rerun):
        if stream.state == StreamState.DELETED:
            continue
        messages = KeptMessages(rerun.context.store, commands, stream)
        if is_in_place:
            _rewind(rerun.context, key, messages)
        else:
            _copy(rerun, messages)
    if is_in_place and (calls := commands.discarded_in_flight()):
        _refuse_calls(rerun, calls)


def _rewind(context: ApplyContext, key: bytes, messages: KeptMessages) -> None:
    """Removes a stream's discarded messages, and reopens the stream for the rerun."""
    stream = remove_items(context, messages.stream, 0, messages.is_discarded)
    writers, group = context.store.stream_writers, stream_group(stream.spec.number)
    for suffix, _ in scan_pages(writers.scan_from, group, b""):
        if is_attempt_producer(suffix):  # Fence off extensions that are still in flight.
            writers.delete(group, suffix)
    spec = msgspec.structs.replace(stream.spec, accepted_lsn=context.lsn, expires_at_ms=0)
    reopened = msgspec.structs.replace(stream, spec=spec, state=StreamState.OPEN, outcome="")
    context.store.streams.put(key, reopened)
    context.actions.append(StreamChanged((key,)))


def _copy(rerun: RerunHandover, messages: KeptMessages) -> None:
    """Copies the retained messages to the new invocation's stream.

    The stream isn't forked, because a fork would keep the discarded messages in storage even after
    the original invocation has been erased.
    """
    context, source = rerun.context, messages.stream
    writers = context.store.stream_writers
    name = format_invocation_id(rerun.new_id) + source.spec.name.removeprefix(
        format_invocation_id(rerun.id)
    )
    copy: Stream | None = None
    for item in messages.kept_items():
        if copy is None:
            copy = _create(context, Opening(name, source.spec.content_type), context.lsn, 0)
        if is_plain_piece(item.chunk):  # a step of the new run may replace it
            group, suffix = stream_group(copy.spec.number), chunk_suffix(item.chunk)
            if writers.get(group, suffix) is None:
                writers.put(group, suffix, StreamWriter(0, copy.tail))
        copy = extend(context, copy, item)
    if copy is not None:
        first_run, settled = source.spec.first_run, source.spec.settled
        spec = msgspec.structs.replace(copy.spec, first_run=first_run, settled=settled)
        context.store.streams.put(stream_key(name), msgspec.structs.replace(copy, spec=spec))
        rerun.has_attachers = True


def _refuse_calls(rerun: RerunHandover, calls: list[str]) -> None:
    """Blocks discarded calls from appending to any of a rerun's streams.

    ``calls`` holds the ids of the old run's unfinished calls to the ``perdure.Streams`` service.
    They are recorded on the main stream, which is created if necessary.
    """
    context, name = rerun.context, format_invocation_id(rerun.id)
    main = context.store.streams.get(stream_key(name))
    if main is None or main.spec.accepted_lsn != context.lsn:
        main = _create(context, Opening(name, JSON), context.lsn, rerun.run.number)
        rerun.has_attachers = True
    group = stream_group(main.spec.number)
    for call in calls:
        context.store.stream_writers.put(group, discarded_call_suffix(call), StreamWriter(0, 0))


def _create(context: ApplyContext, opening: Opening, accepted_lsn: int, run: int) -> Stream:
    command = CreateStream(opening.name, opening.content_type, accepted_lsn=accepted_lsn)
    stream = create(context, command).stream
    assert stream is not None
    if context.store.apply_version >= LIFECYCLE:
        spec = msgspec.structs.replace(stream.spec, first_run=run)
        stream = msgspec.structs.replace(stream, spec=spec)
        context.store.streams.put(stream_key(opening.name), stream)
    return stream


def delete_unless_expired(removal: Removal) -> None:
    """Deletes an invocation's streams if the invocation or its journal is explicitly purged.

    If a retention period has simply run out, the streams remain until their own expiry time.
    """
    record = removal.record
    if record is not None and record.progress.has_attachers and not removal.is_expired:
        delete(removal)


def delete(removal: Removal) -> None:
    """Deletes an invocation's streams, even if the invocation itself is no longer stored."""
    drop_streams(removal.context, removal.id)


def drop_streams(context: ApplyContext, target: InvocationId) -> None:
    """Deletes an invocation's streams.

    A stream with forks is only marked as deleted, because the forks still read its items.
    """
    for key, stream in _streams_of(context, target):
        if stream.fork_count:
            context.store.streams.put(
                key, msgspec.structs.replace(stream, state=StreamState.DELETED)
            )
        else:
            remove(context, key, stream)
        context.actions.append(StreamChanged((key,)))


def _streams_of_run(handover: Handover) -> list[tuple[bytes, Stream]]:
    """Returns the old run's streams as (key, stream) pairs.

    Skips streams left behind by an earlier invocation with the same id.
    """
    row = handover.row
    streams = _streams_of(handover.context, handover.id) if row.progress.has_attachers else []
    return [(key, each) for key, each in streams if each.spec.accepted_lsn == row.spec.accepted_lsn]


def _streams_of(context: ApplyContext, target: InvocationId) -> list[tuple[bytes, Stream]]:
    prefix = invocation_streams(target)
    rows = context.store.streams.scan(prefix, _SCAN_COUNT)
    return [(key, stream) for key, stream in rows if key.startswith(prefix)]
