"""Stream chunks, which let a retried step replace its earlier output.

A step writes to a named chunk. If the step is retried, the new attempt's first append removes the
chunk's existing items. Later items move up to close the gap. A *break* records the first changed
position, so that readers can detect stale offsets.
"""

from collections.abc import Callable, Iterator
from typing import TypeVar

import msgspec

from perdure.core.limits import STREAM_BREAKS_MAX
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import STREAMS
from perdure.engine.commands.stream_commands import StreamAppend
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.streams import (
    Stream,
    StreamItem,
    StreamRewrite,
    StreamWriter,
    chunk_suffix,
    position_suffix,
    producer_suffix,
    stream_group,
)

V = TypeVar("V")
_PAGE_ROWS = 16_384


def next_break(
    context: ApplyContext, breaks: tuple[StreamRewrite, ...], position: int
) -> StreamRewrite:
    """Creates a break to tell readers that the content has changed from ``position`` on.

    Its number is higher than any in the existing ``breaks``. Offsets refer to breaks by number,
    so a number must never be reused, even by a later stream with the same name. Numbers are
    therefore based on the time, which keeps them unique across partitions and after data loss. The
    LSN distinguishes records within the same millisecond.
    """
    number = context.now_ms * 1000 + context.lsn % 1000
    return StreamRewrite(max(number, breaks[-1].number + 1) if breaks else number, position)


def note_loss(context: ApplyContext, stream: Stream) -> Stream:
    """Adds a break at the end of a stream, and returns the updated row for the caller to store.

    Call this before the first write after data loss. New content will reuse the lost content's
    positions, so readers need the break to detect that their offsets are stale.
    """
    stream_break = next_break(context, stream.breaks, stream.tail)
    breaks = (*stream.breaks, stream_break)[-STREAM_BREAKS_MAX:]
    epoch = context.store.lost_epoch
    return msgspec.structs.replace(stream, breaks=breaks, lost_epoch=epoch)


def standing(stream: Stream, at: StreamRewrite) -> int:
    """Returns the position up to which a reader's view of the stream is still valid.

    ``at`` is the reader's offset. The result is less than ``at.position`` if earlier content has
    since been removed, and 0 if the offset names an unknown break, such as one from a previous
    stream with the same name.
    """
    position = at.position
    is_known = position == 0
    for stream_break in stream.breaks:
        if stream_break.number > at.number:
            position = min(position, stream_break.position)
        is_known = is_known or stream_break.number == at.number
    return min(position, stream.tail) if is_known else 0


def is_outdated(context: ApplyContext, stream: Stream, append: StreamAppend) -> bool:
    """Returns whether a later attempt has taken over the append's chunk.

    An append is never outdated if it continues the chunk's current edition (see ``claim_chunk``).
    """
    group, suffix = stream_group(stream.spec.number), chunk_suffix(append.chunk)
    known = context.store.stream_writers.get(group, suffix)
    if known is None or (known.edition and known.edition == append.edition):
        return False
    return (append.attempt, append.tries) < (known.epoch, known.tries)


def knows_writers(store: PartitionStore) -> bool:
    """Returns whether streams record which chunk each writer is appending to.

    Streams do so from apply version 4 onwards.
    """
    return store.apply_version != STREAMS


def claim_chunk(context: ApplyContext, stream: Stream, append: StreamAppend) -> Stream:
    """Makes the appending attempt the owner of ``append.chunk``, and returns the updated stream.

    Items that earlier attempts wrote to the chunk are removed, unless this attempt continues the
    same *edition*. An edition is a non-empty string that identifies a version of the chunk.
    """
    writers = context.store.stream_writers
    group, suffix = stream_group(stream.spec.number), chunk_suffix(append.chunk)
    known = writers.get(group, suffix)
    if known is not None:
        if (known.epoch, known.tries, known.edition) == (
            append.attempt,
            append.tries,
            append.edition,
        ):
            return stream
        if not known.edition or known.edition != append.edition:
            stream = _take_back(context, stream, append.chunk, known.sequence)
            if known.edition and knows_writers(context.store):  # Fence off the old writer.
                writers.delete(group, producer_suffix(0, known.edition))
            known = None
    begin = known.sequence if known is not None else stream.tail
    writer = StreamWriter(append.attempt, begin, append.tries, append.edition)
    writers.put(group, suffix, writer)
    return stream


def _take_back(context: ApplyContext, stream: Stream, chunk: str, begin: int) -> Stream:
    """Removes the items of a chunk that starts at ``begin``, and returns the updated stream row."""
    return remove_items(context, stream, begin, lambda _, item: item.chunk == chunk)


def remove_items(
    context: ApplyContext, stream: Stream, begin: int, is_removed: Callable[[int, StreamItem], bool]
) -> Stream:
    """Removes the items that ``is_removed(position, item)`` selects, starting at ``begin``.

    Tests the items in order, skipping those written before the last ``continue_as_new``. If any are
    removed, shifts later items to close the gaps and adds a break. Returns the updated stream row
    for the caller to store.
    """
    store, group = context.store, stream_group(stream.spec.number)
    cut: int | None = None
    tail, size = stream.tail, stream.size
    begins: dict[str, int] = {}
    for position, item in scan_items(store, stream, max(begin, stream.spec.settled)):
        if is_removed(position, item):
            store.stream_items.delete(group, position_suffix(position + item.count))
            size -= item.size
            if cut is None:
                cut = tail = position
        elif cut is not None:
            store.stream_items.delete(group, position_suffix(position + item.count))
            begins.setdefault(item.chunk, tail)
            tail += item.count
            store.stream_items.put(group, position_suffix(tail), item, len(item.payload))
    if cut is None:
        return stream
    for name, position in begins.items():
        _move_begin(context, group, name, position, cut)
    breaks = (*stream.breaks, next_break(context, stream.breaks, cut))[-STREAM_BREAKS_MAX:]
    return msgspec.structs.replace(stream, tail=tail, size=size, breaks=breaks)


def scan_items(
    store: PartitionStore, stream: Stream, begin: int
) -> Iterator[tuple[int, StreamItem]]:
    """Yields a stream's items from position ``begin`` on, as ``(start position, item)`` pairs."""
    group = stream_group(stream.spec.number)
    for suffix, item in scan_pages(store.stream_items.scan_from, group, position_suffix(begin + 1)):
        yield int.from_bytes(suffix) - item.count, item


def scan_pages(
    scan_from: Callable[[bytes, bytes, int], list[tuple[bytes, V]]], group: bytes, lower: bytes
) -> Iterator[tuple[bytes, V]]:
    """Scans the rows under the key prefix ``group``, a page at a time.

    Yields ``(key suffix, row)`` pairs, starting at the suffix ``lower``. The caller may modify rows
    that have already been yielded.
    """
    while True:
        rows = scan_from(group, lower, _PAGE_ROWS)
        yield from rows
        if len(rows) < _PAGE_ROWS:
            return
        lower = rows[-1][0] + b"\0"


def _move_begin(context: ApplyContext, group: bytes, chunk: str, position: int, cut: int) -> None:
    """Records ``position`` as a chunk's new start after earlier items have been removed.

    Does nothing if the chunk starts before ``cut``, the position of the first removed item.
    """
    writers = context.store.stream_writers
    known = writers.get(group, chunk_suffix(chunk)) if chunk else None
    if known is not None and known.sequence >= cut:
        moved = StreamWriter(known.epoch, position, known.tries, known.edition)
        writers.put(group, chunk_suffix(chunk), moved)
