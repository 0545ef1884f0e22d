"""The binary format of the write-ahead log.

A *file* consists of a one-sector header followed by groups. A *group* is the unit of writing and
syncing: a sequence of frames that starts on a sector boundary and is zero-padded to the next one. A
*frame* has a 78-byte header and a body, which for a STORE frame is a sequence of records. All
integers are little-endian.

Each frame header contains its file's nonce, a consecutive sequence number and the CRC of the
previous header, even across files. Neither stale content in a recycled file nor the remains of an
incomplete group can therefore be mistaken for the next frame.
"""

import struct
import zlib
from enum import IntEnum

import msgspec

from perdure.core.limits import SECTOR_BYTES

WAL_FORMAT_VERSION = 1
FRAME_VERSION = 1
FRAME_MAGIC = b"PDFR"
FILE_MAGIC = b"PDWAL\r\n\x1a"

# magic, version, type, flags, frame seq, previous header CRC, group id, group count, file nonce,
# partition, segment, epoch, incarnation, first offset, count, kgt, body length, body CRC.
_FRAME = struct.Struct("<4sBBHQIIHIIIQQIIIII")
_U32 = struct.Struct("<I")
FRAME_HEADER_BYTES = _FRAME.size + _U32.size
# magic, format, flags, file seq, nonce, file size, first frame seq, previous header CRC,
# first group id, fingerprint, storage uuid.
_FILE = struct.Struct("<8sHHQIQQII16s16s")
# length, flags, kind, lsn, epoch, created at (ms), producer kind, then the producer's id.
_RECORD_HEAD = struct.Struct("<IHHQQQB")
# producer sequence, key hash.
_RECORD_TAIL = struct.Struct("<QQ")
# The head and tail combined, for the leader's own records, which have no producer id.
_OWN_RECORD = struct.Struct("<IHHQQQBQQ")
_OWN_RECORD_BYTES = _OWN_RECORD.size  # without the length field (-4), with the CRC (+4)
_CRC_OF_RECORD = 0x2144DF1C
"""The CRC-32 residue: the CRC of any data that ends with its own CRC, as every record does."""
_LARGE_RECORD_BYTES = 64 * 1024  # above this, a lone record's frame uses the residue

FLAG_GROUP_END = 0x0001


class FrameType(IntEnum):
    """The operation that a frame records. The numbers are stored on disk and never reused."""

    STORE = 1
    REPAIR = 2
    SEAL = 3
    TRIM = 4
    CLOSE = 5
    PIN = 6
    KGT = 7
    CHECKPOINT = 8
    NOOP = 9
    MARK = 10  # id of the last synced group, see storage/DESIGN.md


class Frame(msgspec.Struct, frozen=True):
    """A frame to be written. The log adds the sequence number, nonce and checksums.

    ``kgt`` (the known global tail) and ``first_offset`` are offsets within the segment and, like
    ``record_count``, must fit in 32 bits. The parts of ``body`` are concatenated.
    """

    type: int
    partition: int
    segment: int
    epoch: int
    incarnation: int
    first_offset: int
    record_count: int
    kgt: int
    body: tuple[bytes, ...]


class FrameHeader(msgspec.Struct, frozen=True):
    """A decoded frame header. Its ``version`` may be unknown to this release."""

    version: int
    type: int
    flags: int
    frame_seq: int
    prev_crc: int
    group_id: int
    group_count: int
    nonce: int
    partition: int
    segment: int
    epoch: int
    incarnation: int
    first_offset: int
    record_count: int
    kgt: int
    body_length: int
    body_crc: int
    header_crc: int


class FileHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The header that occupies the first sector of a log file.

    It identifies the file and its owner, and links the file's first frame to the previous file.
    """

    format: int = WAL_FORMAT_VERSION
    file_seq: int
    nonce: int
    file_bytes: int
    first_frame_seq: int
    prev_crc: int
    first_group_id: int
    fingerprint: bytes
    storage_uuid: bytes


class ProducerKind(IntEnum):
    """A record's origin, which determines how duplicates are detected."""

    OWN = 0  # the partition's leader; duplicates are recognized from the command's content
    PARTITION = 1  # another partition's outbox, which numbers its messages consecutively


class Record(msgspec.Struct, frozen=True):
    """A log record. Its CRC is computed once, and protects it both on disk and in transit."""

    lsn: int
    epoch: int
    kind: int
    created_at_ms: int
    producer_kind: int
    producer_id: int
    producer_seq: int
    key_hash: int
    payload: bytes


def encode_file_header(header: FileHeader) -> bytes:
    """Encodes a log file header with its CRC, padded to one sector."""
    packed = _FILE.pack(
        FILE_MAGIC,
        header.format,
        0,
        header.file_seq,
        header.nonce,
        header.file_bytes,
        header.first_frame_seq,
        header.prev_crc,
        header.first_group_id,
        header.fingerprint,
        header.storage_uuid,
    )
    packed += _U32.pack(zlib.crc32(packed))
    return packed.ljust(SECTOR_BYTES, b"\0")


def decode_file_header(sector: bytes) -> FileHeader | None:
    """Decodes a file header, or returns None if it is incomplete or corrupt.

    Future formats must leave these fields and the checksum in place and add new fields after them,
    so that any release can read ``format``.
    """
    if len(sector) < _FILE.size + 4 or sector[: len(FILE_MAGIC)] != FILE_MAGIC:
        return None
    if _U32.unpack_from(sector, _FILE.size)[0] != zlib.crc32(sector[: _FILE.size]):
        return None
    _, version, _, seq, nonce, size, first, prev, group, fingerprint, uuid = _FILE.unpack_from(
        sector
    )
    return FileHeader(
        format=version,
        file_seq=seq,
        nonce=nonce,
        file_bytes=size,
        first_frame_seq=first,
        prev_crc=prev,
        first_group_id=group,
        fingerprint=fingerprint,
        storage_uuid=uuid,
    )


def encode_frame_header(
    frame: Frame, *, flags: int, frame_seq: int, prev_crc: int, group: tuple[int, int], nonce: int
) -> tuple[bytes, int]:
    """Returns the encoded frame header, and its CRC for chaining to the next header.

    ``group`` is the group's id and the frame's 1-based position within it.
    """
    body_crc = 0
    body_length = 0
    if frame.record_count == 1 and len(frame.body[0]) > _LARGE_RECORD_BYTES:
        body_crc, body_length = _CRC_OF_RECORD, len(frame.body[0])
    else:
        for part in frame.body:
            body_crc = zlib.crc32(part, body_crc)
            body_length += len(part)
    packed = _FRAME.pack(
        FRAME_MAGIC,
        FRAME_VERSION,
        frame.type,
        flags,
        frame_seq,
        prev_crc,
        group[0],
        group[1],
        nonce,
        frame.partition,
        frame.segment,
        frame.epoch,
        frame.incarnation,
        frame.first_offset,
        frame.record_count,
        frame.kgt,
        body_length,
        body_crc,
    )
    crc = zlib.crc32(packed)
    return packed + _U32.pack(crc), crc


def decode_frame_header(buffer: bytes, offset: int = 0) -> FrameHeader | None:
    """Decodes the frame header at ``offset``, or returns None if it is incomplete or corrupt."""
    if len(buffer) - offset < FRAME_HEADER_BYTES or buffer[offset : offset + 4] != FRAME_MAGIC:
        return None
    crc = _U32.unpack_from(buffer, offset + _FRAME.size)[0]
    if crc != zlib.crc32(buffer[offset : offset + _FRAME.size]):
        return None
    _, *fields = _FRAME.unpack_from(buffer, offset)
    return FrameHeader(*[*fields, crc])


def encode_record(record: Record) -> bytes:
    """Encodes a record with a length prefix and a trailing CRC."""
    if record.producer_kind != ProducerKind.PARTITION:
        return encode_own_record(
            record.lsn,
            record.epoch,
            record.kind,
            record.created_at_ms,
            record.producer_seq,
            record.key_hash,
            record.payload,
        )
    length = _RECORD_HEAD.size + 8 + _RECORD_TAIL.size + len(record.payload)
    head = _RECORD_HEAD.pack(
        length,  # without the length field itself (-4), with the CRC (+4)
        0,
        record.kind,
        record.lsn,
        record.epoch,
        record.created_at_ms,
        record.producer_kind,
    )
    head += record.producer_id.to_bytes(8, "little")
    head += _RECORD_TAIL.pack(record.producer_seq, record.key_hash)
    crc = zlib.crc32(record.payload, zlib.crc32(head))
    return b"".join((head, record.payload, _U32.pack(crc)))


def encode_own_record(
    lsn: int,
    epoch: int,
    kind: int,
    created_at_ms: int,
    sequence: int,
    key_hash: int,
    payload: bytes,
) -> bytes:
    """Encodes a record produced by the partition's own leader, without building a ``Record``.

    This is a fast path for the most common case of ``encode_record``.
    """
    length = _OWN_RECORD_BYTES + len(payload)
    head = _OWN_RECORD.pack(length, 0, kind, lsn, epoch, created_at_ms, 0, sequence, key_hash)
    return b"".join((head, payload, _U32.pack(zlib.crc32(payload, zlib.crc32(head)))))


class RecordDamaged(ValueError):
    """Raised if the checksum or the length of a record is wrong."""


def decode_record(buffer: bytes, offset: int) -> tuple[Record, int]:
    """Returns the record at ``offset``, and the offset after it.

    Raises:
        RecordDamaged: The record is incomplete, or its checksum is wrong.
    """
    if len(buffer) - offset < _RECORD_HEAD.size + _RECORD_TAIL.size + 4:
        raise RecordDamaged(f"record at byte {offset} is incomplete")
    fields = _RECORD_HEAD.unpack_from(buffer, offset)
    length, _, kind, lsn, epoch, created_at_ms, producer_kind = fields
    end = offset + 4 + length
    producer_bytes = 8 if producer_kind == ProducerKind.PARTITION else 0
    smallest = _RECORD_HEAD.size + producer_bytes + _RECORD_TAIL.size
    if end > len(buffer) or length < smallest:
        raise RecordDamaged(f"record at byte {offset} is incomplete")
    if zlib.crc32(buffer[offset : end - 4]) != _U32.unpack_from(buffer, end - 4)[0]:
        raise RecordDamaged(f"record at byte {offset} has a wrong checksum")
    position = offset + _RECORD_HEAD.size
    producer_id = 0
    if producer_bytes:
        producer_id = int.from_bytes(buffer[position : position + 8], "little")
        position += producer_bytes
    producer_seq, key_hash = _RECORD_TAIL.unpack_from(buffer, position)
    payload = buffer[position + _RECORD_TAIL.size : end - 4]
    record = Record(
        lsn,
        epoch,
        kind,
        created_at_ms,
        producer_kind,
        producer_id,
        producer_seq,
        key_hash,
        payload,
    )
    return record, end
