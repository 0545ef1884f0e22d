"""Streams that belong to an invocation: its attempts write them, its end closes them.

An invocation that publishes nothing has no rows here. The first append of an attempt makes the
stream, and marks the invocation as awaited (``has_attachers``). So only the end of such invocations
looks for streams.
"""

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.labels import DEADLINE_MESSAGE
from perdure.core.limits import STREAM_AFTER_END_MS
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.stream_commands import (
    CreateStream,
    StreamAppend,
    StreamChanged,
    StreamResult,
)
from perdure.engine.streams.streams import create, remove
from perdure.engine.tables.invocations import (
    Completed,
    Inboxed,
    Invocation,
    Result,
    Scheduled,
    Spec,
    Success,
)
from perdure.engine.tables.streams import Stream, StreamState, invocation_streams, split_stream_name

_SCAN_COUNT = 128
_CONFLICT = 409


def open_stream(context: ApplyContext, append: StreamAppend) -> Stream | StreamResult:
    """Makes the stream that an attempt begins to write, or returns the existing one."""
    assert append.opens is not None
    owner = split_stream_name(append.opens.name)
    row = context.store.invocations.get(owner[0]) if owner is not None else None
    if owner is None or row is None or isinstance(row, Completed | Scheduled | Inboxed):
        return StreamResult.STALE_ATTEMPT
    accepted_lsn = row.spec.accepted_lsn
    known = context.store.streams.get(append.stream)
    if known is not None and known.spec.accepted_lsn == accepted_lsn:
        return known
    expect_end(context, owner[0], row)
    command = CreateStream(append.opens.name, append.opens.content_type, accepted_lsn=accepted_lsn)
    made = create(context, command).stream
    assert made is not None
    return made


def expect_end(context: ApplyContext, target: InvocationId, row: Invocation) -> None:
    """Marks an invocation as awaited: its end looks for callers and streams."""
    match row:
        case Scheduled() | Inboxed():
            changed: Invocation = msgspec.structs.replace(row, has_attachers=True)
        case _:
            progress = msgspec.structs.replace(row.progress, has_attachers=True)
            changed = msgspec.structs.replace(row, progress=progress)
    context.store.invocations.put(target, changed)


def close_streams(context: ApplyContext, target: InvocationId, spec: Spec, result: Result) -> None:
    """Closes the streams of an invocation that ends, and fixes how long they are kept."""
    kept_ms = max(STREAM_AFTER_END_MS, spec.journal_retention_ms)
    for key, stream in _streams_of(context, target):
        if stream.spec.accepted_lsn != spec.accepted_lsn:
            continue
        closed = msgspec.structs.replace(
            stream,
            spec=msgspec.structs.replace(stream.spec, expires_at_ms=context.now_ms + kept_ms),
            state=StreamState.CLOSED,
            outcome=outcome_of(result),
        )
        context.store.streams.put(key, closed)
        context.actions.append(StreamChanged((key,)))


def hand_over_streams(context: ApplyContext, target: InvocationId, accepted_lsn: int) -> None:
    """Passes the streams of a run on to the next one, which this record starts."""
    for key, stream in _streams_of(context, target):
        if stream.spec.accepted_lsn == accepted_lsn:
            spec = msgspec.structs.replace(stream.spec, accepted_lsn=context.lsn)
            context.store.streams.put(key, msgspec.structs.replace(stream, spec=spec))


def drop_streams(context: ApplyContext, target: InvocationId) -> None:
    """Deletes the streams of an invocation whose journal an operator deletes."""
    for key, stream in _streams_of(context, target):
        if stream.fork_count:
            context.store.streams.put(
                key, msgspec.structs.replace(stream, state=StreamState.DELETED)
            )
        else:
            remove(context, key, stream)
        context.actions.append(StreamChanged((key,)))


def outcome_of(result: Result) -> str:
    """Returns how an invocation has ended, as readers learn it."""
    if isinstance(result, Success):
        return "succeeded"
    return _WORDS.get((result.code, result.message.lower()), "failed")


_WORDS = {
    (_CONFLICT, "canceled"): "canceled",
    (_CONFLICT, "cancelled"): "canceled",
    (_CONFLICT, DEADLINE_MESSAGE): "canceled",
    (_CONFLICT, "killed"): "killed",
}


def _streams_of(context: ApplyContext, target: InvocationId) -> list[tuple[bytes, Stream]]:
    prefix = invocation_streams(target)
    rows = context.store.streams.scan(prefix, _SCAN_COUNT)
    return [(key, stream) for key, stream in rows if key.startswith(prefix)]
