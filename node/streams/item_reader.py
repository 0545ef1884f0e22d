"""Reads a range of a stream's content from the partition's tables.

Positions count messages in a JSON stream, and bytes in any other. Each item is keyed by its end
position.
"""

from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.streams import Stream, StreamItem, position_suffix, stream_group
from perdure.proto.raw_json import read_raw_items

_NEAR_COUNT = 64
_SCAN_COUNT = 512


def read_items(
    store: PartitionStore, stream: Stream, position: int, end: int, bytes_max: int
) -> tuple[bytes, int]:
    """Returns content from the range ``[position, end)``, and the position to read next.

    The content is limited to about ``bytes_max`` bytes. In a JSON stream, the messages of the first
    item are returned even if they exceed that limit.
    """
    if position >= end:
        return b"", position
    last = store.stream_items.get(stream_group(stream.spec.number), position_suffix(end))
    if last is not None and last.count == end - position and len(last.payload) <= bytes_max:
        return last.payload, end  # fast path for a reader that is caught up
    items = _near_end(store, stream, position) or _scan(store, stream, position, end, bytes_max)
    parts: list[bytes] = []
    size, separator = 0, b"," if stream.is_json else b""
    for start, item in items:
        payload, after = item.payload, start + item.count
        if start < position or after > end:
            skip, keep = max(position - start, 0), min(end, after) - start
            payload, after = _cut(payload, stream.is_json, skip, keep), start + keep
        capacity = bytes_max - size
        if len(payload) > capacity:
            if parts and (stream.is_json or len(payload) <= bytes_max):
                break
            if not stream.is_json:
                payload = _whole_characters(payload, capacity)
                parts.append(payload)
                return separator.join(parts), max(start, position) + len(payload)
        parts.append(payload)
        size += len(payload)
        position = after
        if position >= end or size >= bytes_max:
            break
    return separator.join(parts), position


def trim_position(store: PartitionStore, stream: Stream, size: int) -> int:
    """Returns the position up to which a stream must be trimmed to free ``size`` bytes.

    This is always the end of an item, because trimming only deletes whole items.
    """
    for start, item in _scan(store, stream, stream.first, stream.tail, size):
        size -= item.size
        if size <= 0:
            return start + item.count
    return stream.tail


def _near_end(
    store: PartitionStore, stream: Stream, position: int
) -> list[tuple[int, StreamItem]] | None:
    """Reads the last few items of a stream, as a fast path for nearly caught-up readers.

    Returns ``(start position, item)`` pairs from ``position`` onwards, or None if there are too
    many items or one is missing. Each item's start is the key of the previous item, so reading
    backwards needs no table scan.
    """
    group, at = stream_group(stream.spec.number), stream.tail
    items: list[tuple[int, StreamItem]] = []
    while at > position:
        item = store.stream_items.get(group, position_suffix(at))
        if item is None or len(items) == _NEAR_COUNT:
            return None
        at -= item.count
        items.append((at, item))
    items.reverse()
    return items


def _scan(
    store: PartitionStore, stream: Stream, position: int, end: int, bytes_max: int
) -> list[tuple[int, StreamItem]]:
    group = stream_group(stream.spec.number)
    items: list[tuple[int, StreamItem]] = []
    size, count = 0, _SCAN_COUNT
    while position < end and size < bytes_max:
        rows = store.stream_items.scan_from(group, position_suffix(position + 1), count)
        for suffix, item in rows:
            position = int.from_bytes(suffix)
            items.append((position - item.count, item))
            size += len(item.payload)
            if size >= bytes_max:
                break
        if len(rows) < count:
            break
        # Each scan sorts the unflushed rows, which are numerous after a rerun, so minimize the
        # scans.
        count *= 2
    return items


def _cut(payload: bytes, is_json: bool, skip: int, keep: int) -> bytes:
    """Returns ``payload[skip:keep]``, indexed by message for JSON and by byte otherwise."""
    if not is_json:
        return payload[skip:keep]
    return b",".join(map(bytes, read_raw_items(b"[" + payload + b"]")[skip:keep]))


def _whole_characters(payload: bytes, size: int) -> bytes:
    """Truncates to at most ``size`` bytes without splitting a UTF-8 character."""
    for shorter in range(min(4, size)):
        if payload[size - shorter] & 0xC0 != 0x80:
            return payload[: size - shorter]
    return payload[:size]
