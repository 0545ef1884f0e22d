"""Forks: streams that share a prefix of another stream without copying it.

The fork and its source stream may be in different partitions, so they exchange messages::

    fork                          source
    FORKING  ── ForkStream ────→  validates and counts the fork
    OPEN     ←─ ForkDecision ───  the inherited ranges, or a rejection
    removed  ── ReleaseFork ───→  a deleted source is removed with its last fork

The shared prefix is described as a list of ranges. If the source is itself a fork, some ranges
belong to streams further up the chain. Every fork keeps its own source alive, so all of these
ranges remain readable.
"""

import msgspec

from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.stream_commands import (
    ForkDecided,
    ForkDecision,
    ForkStream,
    ReleaseFork,
    StreamChanged,
    StreamResult,
)
from perdure.engine.streams.chunks import standing
from perdure.engine.streams.streams import extend, remove
from perdure.engine.tables.streams import (
    Stream,
    StreamPart,
    StreamState,
    StreamWriter,
    fork_suffix,
    media_type,
    position_suffix,
    stream_group,
    stream_key,
    stream_partition_key,
)


def fork(context: ApplyContext, command: ForkStream) -> None:
    """Accepts or rejects a request to fork one of this partition's streams.

    Replies with a ``ForkDecision`` containing either the inherited ranges or the reason for
    rejection. An accepted fork holds a reference to the source, so that the inherited items survive
    if the source is deleted.
    """
    key = stream_key(command.origin.source)
    source = context.store.streams.get(key)
    result = _check(source, command)
    name = command.origin.source
    response = ForkDecision(command.fork, command.number, name, int(result))
    if source is not None and result is StreamResult.DONE:
        end = fork_end(source, command)
        response = ForkDecision(
            command.fork,
            command.number,
            name,
            int(result),
            source.spec.content_type,
            source.spec.lifetime_ms,
            source.spec.expires_at_ms,
            tuple(each for each in source.breaks if each.position <= end),
            _parts(source, end),
        )
        group, suffix = stream_group(source.spec.number), fork_suffix(command.fork, command.number)
        if context.store.stream_writers.get(group, suffix) is None:
            context.store.stream_writers.put(group, suffix, StreamWriter(0, 0))
            counted = msgspec.structs.replace(source, fork_count=source.fork_count + 1)
            context.store.streams.put(key, counted)
    context.send_by_key(stream_partition_key(command.fork), response)


def fork_end(source: Stream, command: ForkStream) -> int:
    """Returns the position at which a fork branches off from its source stream."""
    at = command.origin.at
    return (source.tail if at is None else at.position) + command.origin.further


def _check(source: Stream | None, command: ForkStream) -> StreamResult:
    if source is None or source.state == StreamState.FORKING:
        return StreamResult.MISSING
    if source.state == StreamState.DELETED:
        return StreamResult.DELETED
    if media_type(command.content_type) not in ("", media_type(source.spec.content_type)):
        return StreamResult.OTHER_TYPE
    if source.spec.accepted_lsn and source.state != StreamState.CLOSED:
        return StreamResult.STILL_OPEN
    at = command.origin.at
    is_stale = at is not None and standing(source, at) < at.position
    if is_stale or fork_end(source, command) > source.tail:
        return StreamResult.BAD_OFFSET
    return StreamResult.DONE


def _parts(source: Stream, end: int) -> tuple[StreamPart, ...]:
    """Returns the ranges that a fork inherits by branching off at position ``end``.

    If ``source`` is itself a fork, its own inherited ranges come first.
    """
    parts: list[StreamPart] = []
    for part in source.spec.inherited:
        if part.end >= end:
            return (*parts, StreamPart(part.stream, end))
        parts.append(part)
    return (*parts, StreamPart(source.spec.name, end)) if end else ()


def release(context: ApplyContext, command: ReleaseFork) -> None:
    """Drops a deleted fork's reference to its source stream.

    If the source has also been deleted and was being kept only for this fork, it is removed.
    """
    key = stream_key(command.source)
    source = context.store.streams.get(key)
    if source is None:
        return
    group, suffix = stream_group(source.spec.number), fork_suffix(command.fork, command.number)
    if context.store.stream_writers.get(group, suffix) is None:
        return
    context.store.stream_writers.delete(group, suffix)
    source = msgspec.structs.replace(source, fork_count=source.fork_count - 1)
    if source.fork_count == 0 and source.state == StreamState.DELETED:
        remove(context, key, source)
    else:
        context.store.streams.put(key, source)


def decide(context: ApplyContext, command: ForkDecision) -> None:
    """Opens a fork that its source stream has accepted, or removes one that it has rejected.

    If an accepted fork has been deleted in the meantime, releases its reference to the source.
    """
    key = stream_key(command.fork)
    known = context.store.streams.get(key)
    result = StreamResult(command.result)
    is_waiting = (
        known is not None
        and known.spec.number == command.number
        and known.state == StreamState.FORKING
    )
    if not is_waiting:  # The fork was deleted in the meantime.
        if result is StreamResult.DONE:
            message = ReleaseFork(command.source, command.fork, command.number)
            context.send_by_key(stream_partition_key(command.source), message)
        return
    assert known is not None
    if result is not StreamResult.DONE:
        remove(context, key, known)
    else:
        context.store.streams.put(key, _open(context, known, command))
        context.actions.append(StreamChanged((key,)))
    context.actions.append(ForkDecided(key, result))


def _open(context: ApplyContext, known: Stream, response: ForkDecision) -> Stream:
    store, group = context.store, stream_group(known.spec.number)
    first_item = store.stream_items.get(group, position_suffix(0))
    store.stream_items.delete(group, position_suffix(0))
    spec = known.spec
    has_own_lifetime = spec.lifetime_ms or spec.expires_at_ms
    spec = msgspec.structs.replace(
        spec,
        content_type=response.content_type,
        lifetime_ms=spec.lifetime_ms if has_own_lifetime else response.lifetime_ms,
        expires_at_ms=spec.expires_at_ms if has_own_lifetime else response.expires_at_ms,
        inherited=response.inherited,
    )
    end = response.inherited[-1].end if response.inherited else 0
    stream = Stream(spec, response.breaks, end, end, 0, context.now_ms)
    if first_item is not None and first_item.count:
        stream = extend(context, stream, first_item)
    return stream
