"""Content-defined chunking and deduplication of rows, for incremental snapshots.

A *row chunk* holds the rows in a key range. A *pack* is an object containing the row chunks that
one snapshot added. Later snapshots reference a pack as long as enough of its chunks are unchanged.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from zlib import crc32

import msgspec

from perdure.core.errors import SnapshotDamaged
from perdure.core.limits import KIB, MIB
from perdure.node.snapshots.formats.snapshot_format import Chunk, Pack

# Bounds on the average chunk size, which is also the upload cost of one changed row. Chunks grow
# with the tables, to keep a manifest near ``SNAPSHOT_ROW_CHUNKS_TARGET`` chunks at most.
SNAPSHOT_ROW_CHUNK_BYTES_MIN = 16 * KIB
SNAPSHOT_ROW_CHUNK_BYTES_MAX = 1 * MIB
SNAPSHOT_ROW_CHUNKS_TARGET = 16_384
# Row chunks are uploaded in packs of this size, one at a time. A pack is held in memory.
SNAPSHOT_PACK_BYTES = 4 * MIB
# Small packs are merged once this many have a similar size, so that a restore needs few requests.
SNAPSHOT_PACKS_PER_TIER = 8


Row = tuple[bytes, bytes]

_DIGEST_BYTES = 20
_HASH_RANGE = 1 << 32
# CRC-32 is fast but linear: without mixing, keys that count upward would get clustered boundaries.
_MIXER = 0x9E3779B1
# A chunk ends at this multiple of the average size, even if no key qualifies as a boundary.
_CHUNK_FACTOR_MAX = 8


class ChunkSizes(msgspec.Struct, frozen=True, kw_only=True):
    """Chunk and pack sizes before compression. Simulations use smaller values."""

    chunk_bytes_min: int = SNAPSHOT_ROW_CHUNK_BYTES_MIN
    pack_bytes: int = SNAPSHOT_PACK_BYTES

    def chunk_bytes(self, tables_bytes: int, previous: int) -> int:
        """Returns the average chunk size to aim for, in bytes, given the size of the tables.

        ``previous`` is the last snapshot's chunk size. It is kept unless it is far from ideal,
        because a new size moves the chunk boundaries and prevents chunks from being reused.
        """
        ideal = min(tables_bytes // SNAPSHOT_ROW_CHUNKS_TARGET, SNAPSHOT_ROW_CHUNK_BYTES_MAX)
        ideal = max(ideal, self.chunk_bytes_min)
        return previous if ideal // 2 <= previous <= ideal * 4 else ideal


def split_rows(rows: Iterable[Row], chunk_bytes: int) -> Iterator[list[Row]]:
    """Groups sorted rows into chunks of ``chunk_bytes`` on average.

    Whether a row ends a chunk depends on its key and size rather than its position, so inserts and
    deletes elsewhere don't move the boundary. A large row gets its own chunk. No chunk spans two
    tables, which are identified by the first byte of the key.
    """
    chunk: list[Row] = []
    table = size = 0
    size_max = chunk_bytes * _CHUNK_FACTOR_MAX
    hashes_per_byte = _HASH_RANGE / chunk_bytes
    for row in rows:
        key, value = row
        row_bytes = len(key) + len(value)
        if chunk and (row_bytes >= chunk_bytes or key[0] != table):
            yield chunk
            chunk, size = [], 0
        chunk.append(row)
        table = key[0]
        size += row_bytes
        if crc32(key) * _MIXER % _HASH_RANGE < row_bytes * hashes_per_byte or size >= size_max:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk


def reusable_packs(packs: Sequence[Pack], pack_bytes: int) -> list[Pack]:
    """Returns the packs that the next snapshot may reuse.

    A pack is excluded if less than half of its data is still in use. Small packs are excluded once
    too many have a similar size. The next snapshot merges the live chunks of excluded packs into
    new ones, so the old packs can eventually be deleted.
    """
    reusable: list[Pack] = []
    tiers = defaultdict[int, list[Pack]](list)
    for pack in packs:
        if pack.used_size * 2 < pack.stored.size:
            continue
        tier, limit = 0, pack_bytes // SNAPSHOT_PACKS_PER_TIER
        while pack.used_size < limit:
            tier, limit = tier + 1, limit // SNAPSHOT_PACKS_PER_TIER
        (tiers[tier] if tier else reusable).append(pack)
    for similar in tiers.values():
        if len(similar) < SNAPSHOT_PACKS_PER_TIER:
            reusable += similar
    return reusable


class _Usage(msgspec.Struct):
    """Tracks which of a pack's chunks the new snapshot uses."""

    digests: list[bytes] = msgspec.field(default_factory=list[bytes])
    size: int = 0

    def add(self, digest: bytes, size: int) -> None:
        self.digests.append(digest)
        self.size += size

    def as_pack(self, name: str, stored: Chunk) -> Pack:
        return Pack(name, stored, self.size, b"".join(self.digests))


class Packer:
    """Groups a snapshot's rows into packs for upload.

    ``reusable`` lists packs from earlier snapshots. A chunk found in one of them is referenced
    instead of being uploaded again.
    """

    def __init__(self, reusable: Sequence[Pack], chunk_bytes: int, pack_bytes: int) -> None:
        # Where the next ``read`` must start, or None after the last row.
        self.next_key: bytes | None = b""
        self._chunk_bytes = chunk_bytes
        self._pack_bytes = pack_bytes
        self._reused = [(pack, _Usage()) for pack in reusable]
        self._known = {digest: usage for pack, usage in self._reused for digest in _digests(pack)}
        self._written: list[Pack] = []
        self._pending: list[bytes] = []
        self._pending_usage = _Usage()

    def read(self, rows: Iterable[Row]) -> bytes | None:
        """Consumes about one pack's worth of ``rows``, which must begin at ``next_key``.

        Returns an encoded pack if one is ready, or None otherwise. The caller must upload the pack
        and call ``on_stored`` before reading more rows.
        """
        read_bytes = 0
        for chunk in split_rows(rows, self._chunk_bytes):
            read_bytes += self._add(msgspec.msgpack.encode(chunk))
            if max(read_bytes, self._pending_usage.size) >= self._pack_bytes:
                self.next_key = chunk[-1][0] + b"\0"
                break
        else:
            self.next_key = None
        is_complete = self.next_key is None or self._pending_usage.size >= self._pack_bytes
        if not is_complete or not self._pending:
            return None
        pending, self._pending = self._pending, []
        return msgspec.msgpack.encode(pending)

    def on_stored(self, name: str, stored: Chunk) -> None:
        """Records that the pack last returned by ``read`` has been uploaded as ``name``."""
        self._written.append(self._pending_usage.as_pack(name, stored))
        self._pending_usage = _Usage()

    def packs(self) -> tuple[Pack, ...]:
        """Returns the packs to list in the snapshot's manifest, both reused and newly uploaded."""
        reused = [
            usage.as_pack(pack.name, pack.stored) for pack, usage in self._reused if usage.digests
        ]
        return (*reused, *self._written)

    def _add(self, chunk: bytes) -> int:
        digest = _digest(chunk)
        usage = self._known.get(digest)
        if usage is None:
            usage = self._pending_usage
            self._pending.append(chunk)
        usage.add(digest, len(chunk))
        return len(chunk)


def unpack_rows(pack: Pack, content: bytes) -> list[Row]:
    """Decodes a pack, and returns the rows from the chunks that the snapshot references.

    Raises:
        SnapshotDamaged: The pack can't be decoded, or lacks a chunk.
    """
    missing = set(_digests(pack))
    rows: list[Row] = []
    try:
        for chunk in msgspec.msgpack.decode(content, type=list[bytes]):
            if (digest := _digest(chunk)) in missing:
                missing.remove(digest)
                rows += msgspec.msgpack.decode(chunk, type=list[Row])
    except msgspec.MsgspecError as error:
        raise SnapshotDamaged(f"the pack {pack.name} can't be decoded: {error}") from error
    if missing:
        raise SnapshotDamaged(f"the pack {pack.name} lacks rows that its manifest lists")
    return rows


def _digest(chunk: bytes) -> bytes:
    return hashlib.sha256(chunk).digest()[:_DIGEST_BYTES]


def _digests(pack: Pack) -> Iterator[bytes]:
    for start in range(0, len(pack.digests), _DIGEST_BYTES):
        yield pack.digests[start : start + _DIGEST_BYTES]
