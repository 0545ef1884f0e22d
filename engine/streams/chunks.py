"""Breaks, and the pieces that attempts of an invocation write.

A step names the piece of text that it writes. If the step runs again, its first append to the piece
takes back what earlier attempts wrote to it. All else stays, and moves up. A break says from where
on the text is another one.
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
    """Returns a break of this record. No stream of the same name has one with its number.

    The time does that also between partitions, and after a loss of records. The LSN distinguishes
    records of the same millisecond.
    """
    number = context.now_ms * 1000 + context.lsn % 1000
    return StreamRewrite(max(number, breaks[-1].number + 1) if breaks else number, position)


def note_loss(context: ApplyContext, stream: Stream) -> Stream:
    """Adds a break at the end of a stream that is written for the first time after a loss.

    Readers may have seen text that was lost. What comes now takes the same positions.
    """
    stream_break = next_break(context, stream.breaks, stream.tail)
    breaks = (*stream.breaks, stream_break)[-STREAM_BREAKS_MAX:]
    epoch = context.store.lost_epoch
    return msgspec.structs.replace(stream, breaks=breaks, lost_epoch=epoch)


def standing(stream: Stream, at: StreamRewrite) -> int:
    """Returns how much of the text before an offset is still what it was.

    That is less than the offset's position if text was taken back, and 0 if the offset is of an
    earlier stream with this name.
    """
    position = at.position
    is_known = position == 0
    for stream_break in stream.breaks:
        if stream_break.number > at.number:
            position = min(position, stream_break.position)
        is_known = is_known or stream_break.number == at.number
    return min(position, stream.tail) if is_known else 0


def is_outdated(context: ApplyContext, stream: Stream, append: StreamAppend) -> bool:
    """Returns whether a later try has written the piece of an append."""
    group, suffix = stream_group(stream.spec.number), chunk_suffix(append.chunk)
    known = context.store.stream_writers.get(group, suffix)
    if known is None or (known.edition and known.edition == append.edition):
        return False
    return (append.attempt, append.tries) < (known.epoch, known.tries)


def knows_writers(store: PartitionStore) -> bool:
    """Returns whether streams remember the pieces of their writers. Apply version 3 doesn't."""
    return store.apply_version != STREAMS


def claim_chunk(context: ApplyContext, stream: Stream, append: StreamAppend) -> Stream:
    """Assigns a piece to the current try, and removes what earlier tries wrote to it."""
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
            if known.edition and knows_writers(context.store):  # its writer has no say any longer
                writers.delete(group, producer_suffix(0, known.edition))
            known = None
    begin = known.sequence if known is not None else stream.tail
    writer = StreamWriter(append.attempt, begin, append.tries, append.edition)
    writers.put(group, suffix, writer)
    return stream


def _take_back(context: ApplyContext, stream: Stream, chunk: str, begin: int) -> Stream:
    """Removes the items of a piece, which begins at ``begin``."""
    return remove_items(context, stream, begin, lambda _, item: item.chunk == chunk)


def remove_items(
    context: ApplyContext, stream: Stream, begin: int, is_removed: Callable[[int, StreamItem], bool]
) -> Stream:
    """Removes items from ``begin`` on, except for settled ones. Later items move up.

    ``is_removed`` is called in order, with each item and the position where it begins.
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
    """Yields the items from ``begin`` on, each with the position where it begins."""
    group = stream_group(stream.spec.number)
    for suffix, item in scan_pages(store.stream_items.scan_from, group, position_suffix(begin + 1)):
        yield int.from_bytes(suffix) - item.count, item


def scan_pages(
    scan_from: Callable[[bytes, bytes, int], list[tuple[bytes, V]]], group: bytes, lower: bytes
) -> Iterator[tuple[bytes, V]]:
    """Yields a group's rows page by page. The caller may change the rows that it has passed."""
    while True:
        rows = scan_from(group, lower, _PAGE_ROWS)
        yield from rows
        if len(rows) < _PAGE_ROWS:
            return
        lower = rows[-1][0] + b"\0"


def _move_begin(context: ApplyContext, group: bytes, chunk: str, position: int, cut: int) -> None:
    """Corrects where another piece begins, if its first item has moved."""
    writers = context.store.stream_writers
    known = writers.get(group, chunk_suffix(chunk)) if chunk else None
    if known is not None and known.sequence >= cut:
        moved = StreamWriter(known.epoch, position, known.tries, known.edition)
        writers.put(group, chunk_suffix(chunk), moved)
