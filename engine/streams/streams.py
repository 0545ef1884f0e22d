"""Applies the commands that create, append to, close and delete streams.

Positions are contiguous: each item starts where the previous one ends. Any change to existing
content adds a break at or before the first changed position. Breaks are stored as ``StreamRewrite``
structs.
"""

from collections.abc import Callable

import msgspec

from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import LIFECYCLE
from perdure.engine.commands.stream_commands import (
    CreateStream,
    DeleteStream,
    Extension,
    ForkStream,
    Producer,
    Publish,
    Published,
    ReleaseFork,
    StreamAppend,
    StreamChanged,
    StreamOutcome,
    StreamResult,
    TrimStream,
)
from perdure.engine.streams.chunks import (
    claim_chunk,
    is_outdated,
    knows_writers,
    next_break,
    note_loss,
)
from perdure.engine.tables.streams import (
    CALL_CHUNK,
    CALL_EDITION,
    FREE_STREAM_COUNT,
    ITEM_OVERHEAD_BYTES,
    STREAM_COUNTER,
    Stream,
    StreamItem,
    StreamSpec,
    StreamState,
    StreamWriter,
    discarded_call_suffix,
    invocation_streams,
    media_type,
    position_suffix,
    producer_suffix,
    split_stream_name,
    stream_group,
    stream_key,
    stream_partition_key,
)

OpenStream = Callable[[ApplyContext, StreamAppend], Stream | StreamResult]


def create(context: ApplyContext, command: CreateStream) -> StreamOutcome:
    """Creates a stream, unless it already exists.

    Replaces a stream left over from an earlier invocation with the same id.

    A fork stays in the ``FORKING`` state until its source stream, which may be in another
    partition, has responded.
    """
    store = context.store
    key = stream_key(command.name)
    known = store.streams.get(key)
    if known is not None:
        if known.spec.accepted_lsn == command.accepted_lsn:
            return _compare(known, command)
        remove(context, key, known)  # It belongs to an earlier invocation with the same id.
    number = (store.sequences.get(STREAM_COUNTER) or 0) + 1
    store.sequences.put(STREAM_COUNTER, number)
    if command.accepted_lsn == 0:
        _count_free(context, 1)
    spec = StreamSpec(
        command.name,
        number,
        command.content_type,
        context.now_ms,
        command.lifetime_ms,
        command.expires_at_ms,
        origin=command.origin,
        accepted_lsn=command.accepted_lsn,
    )
    state = StreamState.CLOSED if command.is_closed else StreamState.OPEN
    stream = Stream(
        spec,
        breaks=(next_break(context, (), 0),),
        first=0,
        tail=0,
        size=0,
        written_at_ms=context.now_ms,
        state=state,
        lost_epoch=store.lost_epoch,
    )
    if command.origin is not None:
        if command.count:  # Park the item at position 0 until the inherited length is known.
            item, group = StreamItem(command.payload, command.count), stream_group(number)
            store.stream_items.put(group, position_suffix(0), item, len(item.payload))
        stream = msgspec.structs.replace(stream, state=StreamState.FORKING)
        store.streams.put(key, stream)
        message = ForkStream(command.name, number, command.origin, command.content_type)
        source = stream_partition_key(command.origin.source)
        context.send_by_key(source, message)
        return StreamOutcome(StreamResult.FORKING, stream)
    if command.count:
        stream = extend(context, stream, StreamItem(command.payload, command.count))
    store.streams.put(key, stream)
    context.actions.append(StreamChanged((key,)))
    return StreamOutcome(StreamResult.DONE, stream)


def _compare(known: Stream, command: CreateStream) -> StreamOutcome:
    """Returns the outcome of trying to create a stream that already exists.

    Creation is idempotent, so it fails only if the settings differ or the stream is marked as
    deleted.
    """
    if known.state == StreamState.DELETED:
        return StreamOutcome(StreamResult.TAKEN, known)
    spec = known.spec
    expiry = (command.lifetime_ms, command.expires_at_ms)
    is_same = (
        spec.origin == command.origin
        and media_type(command.content_type) in ("", media_type(spec.content_type))
        and ((spec.lifetime_ms, spec.expires_at_ms) == expiry or (spec.origin and not any(expiry)))
        and (known.state == StreamState.CLOSED or not command.is_closed)
    )
    if not is_same:
        return StreamOutcome(StreamResult.TAKEN, known)
    is_forking = known.state == StreamState.FORKING
    return StreamOutcome(StreamResult.FORKING if is_forking else StreamResult.EXISTS, known)


def publish(context: ApplyContext, command: Publish, open_stream: OpenStream) -> Published:
    """Applies a batch of appends and extensions, each of which succeeds or fails independently.

    ``open_stream`` is passed in to avoid a circular import of ``invocation_streams``.
    """
    changed: dict[bytes, None] = {}
    outcomes: list[StreamOutcome] = []
    for append in command.appends:
        outcome = _append(context, append, open_stream)
        outcomes.append(outcome)
        if outcome.result is StreamResult.DONE:
            changed[append.stream] = None
    for extension in command.extensions:
        outcome = _extend(context, extension)
        outcomes.append(outcome)
        if outcome.result is StreamResult.DONE:
            changed[extension.stream] = None
    if changed:
        context.actions.append(StreamChanged(tuple(changed)))
    return Published(tuple(outcomes))


def _append(context: ApplyContext, append: StreamAppend, open_stream: OpenStream) -> StreamOutcome:
    store = context.store
    if append.opens is not None:
        opened = open_stream(context, append)
        if isinstance(opened, StreamResult):
            return StreamOutcome(opened)
        stream: Stream | None = opened
    else:
        stream = store.streams.get(append.stream)
        if stream is not None and stream.spec.number != append.number:
            stream = None
    if stream is None or stream.state == StreamState.FORKING:
        return StreamOutcome(StreamResult.MISSING)
    if stream.state == StreamState.DELETED:
        return StreamOutcome(StreamResult.DELETED, stream)
    producer, call = append.producer, _call_of(context, append)
    if _is_discarded(context, stream, call) if call else _is_superseded(context, stream, append):
        return StreamOutcome(StreamResult.STALE_ATTEMPT, stream)
    if producer is not None and (rejection := _check_producer(context, stream, append, producer)):
        return rejection
    if stream.state == StreamState.CLOSED:
        is_repeat = append.closes and not append.count and producer is None
        return StreamOutcome(StreamResult.DUPLICATE if is_repeat else StreamResult.CLOSED, stream)
    if append.sequence and append.sequence.encode() <= stream.last_sequence.encode():
        return StreamOutcome(StreamResult.SEQUENCE_OLD, stream)
    if stream.lost_epoch != store.lost_epoch:
        stream = note_loss(context, stream)
    chunk = CALL_CHUNK + call if call else append.chunk
    if producer is not None:
        suffix = producer_suffix(0 if append.edition else append.attempt, producer.name)
        known_chunk = chunk if knows_writers(store) else ""
        writer = StreamWriter(producer.epoch, producer.sequence, 0, known_chunk)
        store.stream_writers.put(stream_group(stream.spec.number), suffix, writer)
    if append.chunk:
        stream = claim_chunk(context, stream, append)
    if append.count:
        stream = extend(context, stream, StreamItem(append.payload, append.count, chunk))
    stream = Stream(
        stream.spec,
        stream.breaks,
        stream.first,
        stream.tail,
        stream.size,
        context.now_ms,
        StreamState.CLOSED if append.closes else StreamState.OPEN,
        append.sequence or stream.last_sequence,
        stream.fork_count,
        stream.attempt if call else append.attempt,
        stream.outcome,
        stream.lost_epoch,
    )
    store.streams.put(append.stream, stream)
    if producer is None:
        return StreamOutcome(StreamResult.DONE, stream)
    return StreamOutcome(StreamResult.DONE, stream, producer.epoch, producer.sequence)


def _call_of(context: ApplyContext, append: StreamAppend) -> str:
    """Returns the call id of an append made through the ``perdure.Streams`` service.

    Returns an empty string for other appends, and for all appends before apply version 7.
    """
    if append.edition != CALL_EDITION or append.accepted_lsn or append.producer is None:
        return ""
    return append.producer.name if context.store.apply_version >= LIFECYCLE else ""


def _is_discarded(context: ApplyContext, stream: Stream, call: str) -> bool:
    """Returns whether a rerun has discarded a call to the ``perdure.Streams`` service.

    Appends from such a call must be rejected. Steps don't need this check, because their appends
    are rejected as soon as a later attempt or run takes over.
    """
    owner = split_stream_name(stream.spec.name)
    main = context.store.streams.get(invocation_streams(owner[0])) if owner is not None else None
    if main is None:
        return False
    group = stream_group(main.spec.number)
    return context.store.stream_writers.get(group, discarded_call_suffix(call)) is not None


def _is_superseded(context: ApplyContext, stream: Stream, append: StreamAppend) -> bool:
    """Returns whether an append comes from an outdated run or attempt."""
    if append.attempt < stream.attempt or append.accepted_lsn not in (0, stream.spec.accepted_lsn):
        return True
    return bool(append.chunk) and is_outdated(context, stream, append)


def _extend(context: ApplyContext, extension: Extension) -> StreamOutcome:
    store = context.store
    stream = store.streams.get(extension.stream)
    if stream is None or stream.state != StreamState.OPEN:
        return StreamOutcome(StreamResult.CLOSED, stream)
    group = stream_group(stream.spec.number)
    suffix = producer_suffix(0, extension.writer)
    known = store.stream_writers.get(group, suffix)
    if known is None:  # A later attempt has taken over the chunk.
        return StreamOutcome(StreamResult.STALE_ATTEMPT, stream)
    sequence = extension.sequence
    if sequence != known.sequence + 1:
        is_repeat = sequence <= known.sequence
        result = StreamResult.DUPLICATE if is_repeat else StreamResult.SEQUENCE_GAP
        return StreamOutcome(result, stream, 0, known.sequence)
    if stream.lost_epoch != store.lost_epoch:
        stream = note_loss(context, stream)
    store.stream_writers.put(group, suffix, StreamWriter(0, sequence, 0, known.edition))
    item = StreamItem(extension.payload, extension.count, known.edition)
    stream = extend(context, stream, item, context.now_ms)
    store.streams.put(extension.stream, stream)
    return StreamOutcome(StreamResult.DONE, stream, 0, sequence)


def _check_producer(
    context: ApplyContext, stream: Stream, append: StreamAppend, producer: Producer
) -> StreamOutcome | None:
    """Checks that an append is the next one expected from its producer.

    Returns None if it is, or else the outcome to report: a duplicate, a gap or a stale epoch.

    A producer is a writer that tags each append with an epoch and a sequence number, so that
    retries are idempotent.
    """
    suffix = producer_suffix(0 if append.edition else append.attempt, producer.name)
    known = context.store.stream_writers.get(stream_group(stream.spec.number), suffix)
    if known is None or producer.epoch > known.epoch:
        if producer.sequence == 0:
            return None
        if known is None:
            return StreamOutcome(StreamResult.SEQUENCE_GAP, stream, producer.epoch, -1)
        return StreamOutcome(StreamResult.EPOCH_START, stream, known.epoch, known.sequence)
    if producer.epoch < known.epoch:
        result = StreamResult.STALE_EPOCH
    elif producer.sequence <= known.sequence:
        result = StreamResult.DUPLICATE
    elif producer.sequence > known.sequence + 1:
        result = StreamResult.SEQUENCE_GAP
    else:
        return None
    return StreamOutcome(result, stream, known.epoch, known.sequence)


def extend(
    context: ApplyContext, stream: Stream, item: StreamItem, written_at_ms: int = 0
) -> Stream:
    """Appends an item, and returns the updated stream row for the caller to store.

    If given, ``written_at_ms`` becomes the time of the stream's last write.
    """
    tail, size = stream.tail + item.count, len(item.payload)
    group = stream_group(stream.spec.number)
    context.store.stream_items.put(group, position_suffix(tail), item, size)
    return Stream(
        stream.spec,
        stream.breaks,
        stream.first,
        tail,
        stream.size + size + ITEM_OVERHEAD_BYTES,
        written_at_ms or stream.written_at_ms,
        stream.state,
        stream.last_sequence,
        stream.fork_count,
        stream.attempt,
        stream.outcome,
        stream.lost_epoch,
    )


def delete(context: ApplyContext, command: DeleteStream) -> StreamOutcome:
    """Deletes a stream, or marks it as deleted if forks still depend on it."""
    key = stream_key(command.name)
    stream = context.store.streams.get(key)
    if stream is None or command.number not in (0, stream.spec.number):
        return StreamOutcome(StreamResult.MISSING)
    if stream.state == StreamState.DELETED:
        return StreamOutcome(StreamResult.DELETED, stream)
    if command.number and stream.spec.first_run is not None and not stream.spec.expires_at_ms:
        # A rerun reopened the stream after this expiry was proposed.
        return StreamOutcome(StreamResult.STILL_OPEN, stream)
    if stream.fork_count:
        kept = msgspec.structs.replace(stream, state=StreamState.DELETED)
        context.store.streams.put(key, kept)
    else:
        remove(context, key, stream)
    context.actions.append(StreamChanged((key,)))
    return StreamOutcome(StreamResult.DONE, stream)


def remove(context: ApplyContext, key: bytes, stream: Stream) -> None:
    """Deletes a stream's rows and, for an accepted fork, releases its reference to the source."""
    store, spec = context.store, stream.spec
    group = stream_group(spec.number)
    store.streams.delete(key)
    store.stream_items.clear(group)
    store.stream_writers.clear(group)
    if spec.accepted_lsn == 0:
        _count_free(context, -1)
    if spec.origin is not None and stream.state != StreamState.FORKING:
        source = spec.origin.source
        message = ReleaseFork(source, spec.name, spec.number)
        context.send_by_key(stream_partition_key(source), message)


def trim(context: ApplyContext, command: TrimStream) -> StreamOutcome:
    """Deletes the stream items that end at or before ``command.position``."""
    key = stream_key(command.name)
    stream = context.store.streams.get(key)
    if stream is None or stream.spec.number != command.number:
        return StreamOutcome(StreamResult.MISSING)
    group = stream_group(command.number)
    first, size = stream.first, stream.size
    end = position_suffix(command.position)
    while first < command.position:
        rows = context.store.stream_items.scan_from(group, position_suffix(first + 1), 64)
        for suffix, item in rows:
            if suffix > end:
                break
            context.store.stream_items.delete(group, suffix)
            first = int.from_bytes(suffix)
            size -= item.size
        else:
            if rows:
                continue
        break
    stream = msgspec.structs.replace(stream, first=first, size=size)
    context.store.streams.put(key, stream)
    return StreamOutcome(StreamResult.DONE, stream)


def _count_free(context: ApplyContext, change: int) -> None:
    """Adjusts the count of streams that don't belong to an invocation."""
    sequences = context.store.sequences
    sequences.put(FREE_STREAM_COUNT, (sequences.get(FREE_STREAM_COUNT) or 0) + change)
