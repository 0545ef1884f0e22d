"""Breaks, and the pieces that attempts of an invocation write.

A step names the piece of text that it writes. If the step runs again, its first append to the piece
takes back what earlier attempts wrote to it. All else stays, and moves up. A break says from where
on the text is another one.
"""

import msgspec

from perdure.core.limits import STREAM_BREAKS_MAX
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import STREAMS
from perdure.engine.commands.stream_commands import StreamAppend
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.streams import (
    Stream,
    StreamRewrite,
    StreamWriter,
    chunk_suffix,
    position_suffix,
    producer_suffix,
    stream_group,
)

_SCAN_COUNT = 1_000_000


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
    """Removes the items of a piece, which begins at ``begin``. Later items move up."""
    store, group = context.store, stream_group(stream.spec.number)
    rows = store.stream_items.scan_from(group, position_suffix(begin + 1), _SCAN_COUNT)
    removed = next((at for at, (_, item) in enumerate(rows) if item.chunk == chunk), None)
    if removed is None:
        return stream
    cut = int.from_bytes(rows[removed][0]) - rows[removed][1].count
    for suffix, _ in rows[removed:]:
        store.stream_items.delete(group, suffix)
    tail, size = cut, stream.size
    begins: dict[str, int] = {}
    for _, item in rows[removed:]:
        if item.chunk == chunk:
            size -= item.size
            continue
        begins.setdefault(item.chunk, tail)
        tail += item.count
        store.stream_items.put(group, position_suffix(tail), item, len(item.payload))
    for name, position in begins.items():
        _move_begin(context, group, name, position, cut)
    breaks = (*stream.breaks, next_break(context, stream.breaks, cut))[-STREAM_BREAKS_MAX:]
    return msgspec.structs.replace(stream, tail=tail, size=size, breaks=breaks)


def _move_begin(context: ApplyContext, group: bytes, chunk: str, position: int, cut: int) -> None:
    """Corrects where another piece begins, if its first item has moved."""
    writers = context.store.stream_writers
    known = writers.get(group, chunk_suffix(chunk)) if chunk else None
    if known is not None and known.sequence >= cut:
        moved = StreamWriter(known.epoch, position, known.tries, known.edition)
        writers.put(group, chunk_suffix(chunk), moved)
