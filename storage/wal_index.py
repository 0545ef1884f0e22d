"""A sparse index for finding a segment's records in the log files by offset.

For each file and segment, the index stores the position of at most one STORE frame per 64 KiB, so
it stays small even when dozens of segments are interleaved. REPAIR frames are rare and unordered,
so all of them are indexed.

Invariant: every record frame is either indexed itself or starts less than ``SPACING_BYTES`` after
an indexed frame of the same segment.
"""

import zlib
from array import array
from bisect import bisect_right
from collections.abc import Iterator, Sequence

import msgspec

from perdure.core.limits import SECTOR_BYTES
from perdure.storage.disk import File
from perdure.storage.wal_format import (
    FLAG_GROUP_END,
    FRAME_HEADER_BYTES,
    Frame,
    FrameHeader,
    FrameType,
    decode_frame_header,
)

SPACING_BYTES = 64 * 1024
_WINDOW_BYTES = 64 * 1024
_POSITION_BITS = 32
_POSITION_MASK = (1 << _POSITION_BITS) - 1

SegmentKey = tuple[int, int]


class FrameIndex(msgspec.Struct):
    """A sparse in-memory index of where each segment's records are stored in one log file."""

    # The offset after the segment's last record in this file.
    extents: dict[SegmentKey, int] = msgspec.field(default_factory=dict[SegmentKey, int])
    # Sampled STORE frames, each packed as ``first_offset << 32 | position``.
    entries: dict[SegmentKey, "array[int]"] = msgspec.field(
        default_factory=dict[SegmentKey, "array[int]"]
    )
    # The first offset and position of every REPAIR frame.
    repairs: dict[SegmentKey, list[tuple[int, int]]] = msgspec.field(
        default_factory=dict[SegmentKey, list[tuple[int, int]]]
    )
    # The position of the last frame. The remains of an interrupted write may follow that frame.
    last_position: int = 0

    def add(self, frame: Frame | FrameHeader, position: int) -> None:
        """Indexes a frame that was written at ``position``. Frames must be added in file order."""
        self.last_position = position
        if frame.type == FrameType.STORE:
            key = (frame.partition, frame.segment)
            end = frame.first_offset + frame.record_count
            if end > self.extents.get(key, 0):
                self.extents[key] = end
            entries = self.entries.get(key)
            if entries is None:
                entries = self.entries[key] = array("Q")
            elif position - (entries[-1] & _POSITION_MASK) < SPACING_BYTES:
                return
            entries.append(frame.first_offset << _POSITION_BITS | position)
        elif frame.type == FrameType.REPAIR:
            key = (frame.partition, frame.segment)
            end = frame.first_offset + frame.record_count
            self.extents[key] = max(end, self.extents.get(key, 0))
            self.repairs.setdefault(key, []).append((frame.first_offset, position))

    def ranges(self, key: SegmentKey, lower: int) -> Iterator[tuple[int, int]]:
        """Yields the byte ranges to scan for a segment's records at or above ``lower``.

        Every STORE frame with such records starts in one of these half-open ranges.
        """
        entries = self.entries.get(key)
        if entries is None:
            return
        known = len(entries)  # the writer may append concurrently
        end = self.last_position + 1
        first = bisect_right(entries, lower << _POSITION_BITS | _POSITION_MASK, 0, known) - 1
        for number in range(max(first, 0), known):
            start = entries[number] & _POSITION_MASK
            following = entries[number + 1] & _POSITION_MASK if number + 1 < known else end
            yield start, min(start + SPACING_BYTES, following)


def scan_frames(
    handle: File, nonce: int, start: int, end: int
) -> Iterator[tuple[int, FrameHeader | None]]:
    """Yields the position and header of each frame that begins in ``[start, end)``.

    A corrupt header is yielded as None, and ends the scan. Frame bodies aren't verified.
    """
    position = start
    window, window_at = b"", start
    while position < end:
        offset = position - window_at
        if offset + FRAME_HEADER_BYTES > len(window):
            window = handle.read(min(_WINDOW_BYTES, end - position + FRAME_HEADER_BYTES), position)
            window_at, offset = position, 0
        header = decode_frame_header(window, offset)
        if header is None or header.nonce != nonce:
            yield position, None
            return
        yield position, header
        position += FRAME_HEADER_BYTES + header.body_length
        if header.flags & FLAG_GROUP_END:
            position += -position % SECTOR_BYTES  # the next group starts on a sector boundary


def read_body(handle: File, position: int, header: FrameHeader) -> bytes | None:
    """Reads a frame's body, or returns None if it fails its CRC check."""
    body = handle.read(header.body_length, position + FRAME_HEADER_BYTES)
    return body if zlib.crc32(body) == header.body_crc else None


def split_records(body: bytes) -> list[bytes]:
    """Splits the body of a STORE or REPAIR frame into records."""
    records: list[bytes] = []
    position = 0
    while position < len(body):
        end = position + 4 + int.from_bytes(body[position : position + 4], "little")
        records.append(body[position:end])
        position = end
    return records


class FoundRecords(msgspec.Struct, frozen=True):
    """The result of reading a segment: consecutive encoded records, starting at ``first_offset``.

    If the first requested record is missing, ``records`` is empty, and ``first_offset`` is the next
    available offset in the requested range, or None if there is none.
    """

    first_offset: int | None
    records: Sequence[bytes]


class RecordSearch:
    """Collects a segment's consecutive records in ``[lower, upper)``, up to about ``bytes_max``.

    Call ``search_file`` for each log file in order, and then ``found`` for the result.
    """

    def __init__(self, key: SegmentKey, lower: int, upper: int, bytes_max: int) -> None:
        self._key = key
        self._lower = self._expected = lower
        self._upper = upper
        self._bytes_left = bytes_max
        self._records: list[bytes] = []
        self._next_offset: int | None = None  # the lowest offset after a gap
        self._damaged_at: int | None = None

    @property
    def is_full(self) -> bool:
        return self._expected >= self._upper or (self._bytes_left <= 0 and bool(self._records))

    def search_file(self, index: FrameIndex, handle: File, nonce: int) -> int | None:
        """Collects matching records from the next log file.

        Returns the position of a corrupt frame, or None if no corruption was found. STORE frames
        are in offset order within and across files, whereas REPAIR frames are unordered.
        """
        repairs = sorted(index.repairs.get(self._key, ()))
        for start, end in index.ranges(self._key, self._lower):
            for position, header in scan_frames(handle, nonce, start, end):
                # Skipping it would tell log repair that this node never stored these records.
                if header is None:
                    return position
                if header.type != FrameType.STORE or not self._is_wanted(header):
                    continue
                self._add_repairs(repairs, handle)
                self._add_frame(handle, position, header)
                is_past = header.first_offset >= self._upper
                if is_past or self.is_full or self._damaged_at is not None:
                    break
            if self.is_full or self._damaged_at is not None:
                return self._damaged_at
        self._add_repairs(repairs, handle)
        return self._damaged_at

    def found(self) -> FoundRecords:
        if self._records:
            return FoundRecords(self._lower, self._records)
        return FoundRecords(self._next_offset, ())

    def _is_wanted(self, header: FrameHeader) -> bool:
        return (header.partition, header.segment) == self._key

    def _add_repairs(self, repairs: list[tuple[int, int]], handle: File) -> None:
        for first, position in repairs:
            if first > self._expected:
                self._note_next(first)
                continue
            header = decode_frame_header(handle.read(FRAME_HEADER_BYTES, position))
            if header is None:
                self._damaged_at = position
                return
            self._add_frame(handle, position, header)

    def _add_frame(self, handle: File, position: int, header: FrameHeader) -> None:
        end = header.first_offset + header.record_count
        if end <= self._expected or self.is_full:
            return
        if header.first_offset > self._expected:
            self._note_next(header.first_offset)
            return
        body = read_body(handle, position, header)
        if body is None:
            self._damaged_at = position
            return
        records = split_records(body)[self._expected - header.first_offset :]
        for record in records[: self._upper - self._expected]:
            if self.is_full:
                break
            self._records.append(record)
            self._bytes_left -= len(record)
            self._expected += 1

    def _note_next(self, offset: int) -> None:
        if offset < self._upper and (self._next_offset is None or offset < self._next_offset):
            self._next_offset = offset
