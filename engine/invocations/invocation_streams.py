"""Streams that belong to an invocation: its attempts write them, its end closes them.

An invocation that publishes nothing has no rows here. The first append of an attempt makes the
stream, and marks the invocation as awaited (``has_attachers``). So only the end of such invocations
looks for streams.
"""

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.limits import STREAM_AFTER_END_MS
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.stream_commands import (
    CreateStream,
    StreamAppend,
    StreamChanged,
    StreamResult,
)
from perdure.engine.invocations.transition_types import (
    Handover,
    Removal,
    RerunHandover,
    Termination,
)
from perdure.engine.streams.streams import create, remove
from perdure.engine.tables.invocations import (
    Completed,
    Inboxed,
    Invocation,
    InvocationOutcome,
    Scheduled,
)
from perdure.engine.tables.streams import Stream, StreamState, invocation_streams, split_stream_name

_SCAN_COUNT = 128
OUTCOME_WORDS = {
    InvocationOutcome.SUCCEEDED: "succeeded",
    InvocationOutcome.FAILED: "failed",
    InvocationOutcome.CANCELLED: "canceled",
    InvocationOutcome.KILLED: "killed",
}
"""How a stream's readers learn its invocation's outcome."""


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


def close(end: Termination) -> None:
    """Closes the streams of an invocation that ends, and fixes how long they are kept."""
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


def hand_over(handover: Handover) -> None:
    """Passes the open streams of a run on to the next one."""
    context = handover.context
    for key, stream in _streams_of(context, handover.id) if handover.has_attachers else ():
        if stream.spec.accepted_lsn == handover.row.spec.accepted_lsn:
            spec = msgspec.structs.replace(stream.spec, accepted_lsn=context.lsn)
            context.store.streams.put(key, msgspec.structs.replace(stream, spec=spec))


def keep_retained(rerun: RerunHandover) -> None:
    """Passes on the messages that the kept commands have published."""
    if not isinstance(rerun.row, Completed):
        hand_over(rerun)


def delete_unless_expired(removal: Removal) -> None:
    """Deletes the streams in a purge. Otherwise they have their own retention."""
    record = removal.record
    if record is not None and record.progress.has_attachers and not removal.is_expired:
        delete(removal)


def delete(removal: Removal) -> None:
    """Deletes the streams, which may have outlived the invocation's record."""
    drop_streams(removal.context, removal.id)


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


def _streams_of(context: ApplyContext, target: InvocationId) -> list[tuple[bytes, Stream]]:
    prefix = invocation_streams(target)
    rows = context.store.streams.scan(prefix, _SCAN_COUNT)
    return [(key, stream) for key, stream in rows if key.startswith(prefix)]
