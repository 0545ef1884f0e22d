"""Block compression for sorted rows.

An *entry* is an LMDB key-value pair. It holds either a single row or a *block*, which is a run of
adjacent rows from one table stored under the key of the last row. A lookup therefore needs only the
first entry at or after its key, and the same reader works for files without blocks.
"""

import threading
from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache

import msgspec
import zstandard

# Rows are MessagePack, which never starts with 0xC1. The last byte is the block format version.
BLOCK_MAGIC = b"\xc1bl\x01"
# The maximum uncompressed size. Larger blocks compress better, but changing one row rewrites the
# whole block.
BLOCK_BYTES_MAX = 3072
# Larger values gain little from their neighbours, and would be copied whenever those change.
BLOCK_VALUE_BYTES_MAX = 1024
# LMDB moves an entry larger than half a page to an overflow page, and wastes the rest of it.
_ENTRY_BYTES_MAX = 2000
_CACHED_BLOCKS = 64  # about 0.5 MB
_LEVEL = -1  # rows repeat whole ids and names, so entropy coding would only double the time

Row = tuple[bytes, bytes]
Block = tuple[Sequence[bytes], Sequence[bytes]]
"""A decompressed block, as two parallel sequences: its sorted keys, and their values."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[tuple[bytes, ...], tuple[bytes, ...]]).decode


class BlockDamaged(Exception):
    """Raised if a block fails its checksum or can't be decoded."""


class _Zstandard(threading.local):
    """Per-thread Zstandard contexts, which are costly to create and can't be shared."""

    def __init__(self) -> None:
        self.compress = zstandard.ZstdCompressor(_LEVEL, write_checksum=True).compress
        self.decompress = zstandard.ZstdDecompressor().decompress


_zstandard = _Zstandard()


@lru_cache(_CACHED_BLOCKS)  # Keyed by content, so commits never have to invalidate it.
def unpack(value: bytes) -> Block:
    """Decompresses a block into keys and values. ``value`` must start with ``BLOCK_MAGIC``."""
    try:
        return _decode(_zstandard.decompress(value[len(BLOCK_MAGIC) :]))
    except (zstandard.ZstdError, msgspec.MsgspecError, MemoryError) as error:
        # A corrupt size in the frame header can cause a MemoryError.
        raise BlockDamaged(f"a block of rows can't be read: {error}") from error


def pack(keys: Sequence[bytes], values: Sequence[bytes]) -> list[Row]:
    """Compresses sorted rows into blocks, and returns the (key, value) pairs to store in LMDB.

    A row with a large value is stored on its own. The first byte of a key identifies its table, and
    a block never spans tables. Rows of table 0 are never packed together, so that every release can
    read the file's metadata.
    """
    if not keys:
        return []
    table = keys[-1][0]
    if keys[0][0] != table:
        start = bisect_left(keys, bytes([table]))
        return pack(keys[:start], values[:start]) + pack(keys[start:], values[start:])
    size_max = BLOCK_VALUE_BYTES_MAX if table else -1
    if max(map(len, values)) <= size_max:
        return _pack_run(keys, values)
    entries: list[Row] = []
    start = 0
    for index, value in enumerate(values):
        if len(value) > size_max:
            entries += _pack_run(keys[start:index], values[start:index])
            entries += _pack_run([keys[index]], [value])
            start = index + 1
    return entries + _pack_run(keys[start:], values[start:])


def pack_singly(rows: Sequence[Row]) -> list[Row]:
    """Converts rows to LMDB entries without grouping them into blocks.

    A value that happens to start with ``BLOCK_MAGIC`` would be misread as a block, so it is wrapped
    in a block of its own.
    """
    return [
        _pack_run([row[0]], [row[1]])[0] if row[1].startswith(BLOCK_MAGIC) else row for row in rows
    ]


def _pack_run(keys: Sequence[bytes], values: Sequence[bytes]) -> list[Row]:
    count = len(keys)
    if count == 0 or (count == 1 and not values[0].startswith(BLOCK_MAGIC)):
        return list(zip(keys, values, strict=True))
    content = _encode((keys, values))
    if len(content) <= BLOCK_BYTES_MAX or count == 1:
        block = BLOCK_MAGIC + _zstandard.compress(content)
        if len(keys[-1]) + len(block) <= _ENTRY_BYTES_MAX or count == 1:
            return [(keys[-1], block)]
    # Split evenly, because a full block would be split again by the next insertion.
    parts = min(max(len(content) // BLOCK_BYTES_MAX + 1, 2), count)
    entries: list[Row] = []
    for part in range(parts):
        start, end = count * part // parts, count * (part + 1) // parts
        entries += _pack_run(keys[start:end], values[start:end])
    return entries
