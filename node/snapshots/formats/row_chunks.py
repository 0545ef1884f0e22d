"""Content-defined chunking and deduplication of rows, for incremental snapshots.

A *row chunk* holds the rows in a key range. A *pack* is an object containing the row chunks that
one snapshot added. Later snapshots reference a pack as long as enough of its chunks are unchanged.

A chunk's boundaries and digest depend only on its rows, so they are the same on every replica. From
format 3, a pack stores each chunk as its digest followed by blocks, which a restore can keep.
"""

import hashlib
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Protocol
from zlib import crc32

import msgspec

from perdure.core.errors import SnapshotDamaged
from perdure.core.limits import KIB, MIB
from perdure.node.snapshots.formats.snapshot_format import Chunk, Pack
from perdure.node.snapshots.formats.stretches import Stretches, StretchTracker, ends_stretch
from perdure.storage.batches import PackedBatch
from perdure.storage.blocks import BlockDamaged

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
_END = b"\xff"  # Every key starts with a table number below 0xff.
_HASH_RANGE = 1 << 32
# CRC-32 is fast but linear: without mixing, keys that count upward would get clustered boundaries.
_MIXER = 0x9E3779B1
# A chunk ends at this multiple of the average size, even if no key qualifies as a boundary.
_CHUNK_FACTOR_MAX = 8

_decode = msgspec.msgpack.Decoder(list[Row]).decode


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
        if pack.used_size * 2 < (pack.rows_size or pack.stored.size):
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

    def as_pack(self, name: str, stored: Chunk, rows_size: int) -> Pack:
        return Pack(name, stored, self.size, b"".join(self.digests), rows_size)


class RowSource(Protocol):
    """Tables that don't change while they are being packed."""

    def rows(self, lower: bytes) -> Generator[Row]:
        """Yields rows starting at the key ``lower``. Close the generator before any other call."""
        ...

    def hash_stored(self, lower: bytes, upper: bytes) -> bytes | None:
        """Returns a cheap hash that changes whenever the rows in ``[lower, upper)`` do.

        It may also change if they don't. Returns None if the range is damaged, which ``rows``
        reports.
        """
        ...


class Packer:
    """Groups a snapshot's rows into packs for upload.

    ``reusable`` lists packs from earlier snapshots. A chunk found in one of them is referenced
    instead of being uploaded again, and isn't even read if it is in one of the ``earlier``
    stretches. ``has_blocks`` selects format 3, and must also apply to the reusable packs.
    """

    def __init__(
        self,
        tables: RowSource,
        reusable: Sequence[Pack],
        earlier: Stretches,
        *,
        chunk_bytes: int,
        pack_bytes: int,
        has_blocks: bool,
    ) -> None:
        self._tables = tables
        self._chunk_bytes = chunk_bytes
        self._pack_bytes = pack_bytes
        self._has_blocks = has_blocks
        self._tracker = StretchTracker(earlier, tables.hash_stored)
        self._lower = b""
        self._reused = [(pack, _Usage()) for pack in reusable]
        self._known = {digest: usage for pack, usage in self._reused for digest in _digests(pack)}
        self._written: list[Pack] = []
        self._pending: list[bytes] = []
        self._pending_usage = _Usage()
        self._covered_bytes = 0  # by the current call of ``read``

    @property
    def is_done(self) -> bool:
        return self._lower == _END

    @property
    def stretches(self) -> Stretches:
        """The stretches to pass to the next snapshot's packer."""
        return self._tracker.stretches

    def read(self) -> bytes | None:
        """Advances by about one pack's worth of rows. This call blocks.

        Returns an encoded pack if one is ready, or None otherwise. The caller must upload the pack
        and call ``on_stored`` before reading more rows.
        """
        self._covered_bytes = 0
        while not self.is_done and not self._must_pause():
            if (stretch := self._tracker.skip(self._known.__contains__)) is None:
                self._read_stretch()
                continue
            for digest, size in stretch.chunks:
                self._known[digest].add(digest, size)
                self._covered_bytes += size
            self._lower = stretch.upper
        is_complete = self.is_done or self._pending_usage.size >= self._pack_bytes
        if not is_complete or not self._pending:
            return None
        pending, self._pending = self._pending, []
        return msgspec.msgpack.encode(pending)

    def on_stored(self, name: str, stored: Chunk) -> None:
        """Records that the pack last returned by ``read`` has been uploaded as ``name``."""
        usage, self._pending_usage = self._pending_usage, _Usage()
        self._written.append(usage.as_pack(name, stored, usage.size if self._has_blocks else 0))

    def packs(self) -> tuple[Pack, ...]:
        """Returns the packs to list in the snapshot's manifest, both reused and newly uploaded."""
        reused = [
            usage.as_pack(pack.name, pack.stored, pack.rows_size)
            for pack, usage in self._reused
            if usage.digests
        ]
        return (*reused, *self._written)

    def _must_pause(self) -> bool:
        return max(self._covered_bytes, self._pending_usage.size) >= self._pack_bytes

    def _read_stretch(self) -> None:
        """Reads rows until the current stretch ends, or it is time to pause."""
        with closing(self._tables.rows(self._lower)) as rows:
            for chunk in split_rows(rows, self._chunk_bytes):
                self._add(chunk)
                self._lower = chunk[-1][0] + b"\0"
                if ends_stretch(self._lower):
                    break
                if self._must_pause():
                    return
            else:
                self._lower = _END
        self._tracker.end(self._lower)

    def _add(self, rows: list[Row]) -> None:
        content = msgspec.msgpack.encode(rows)
        digest, size = _digest(content), len(content)
        usage = self._known.get(digest)
        if usage is None:
            usage = self._pending_usage
            if self._has_blocks:
                content = digest + msgspec.msgpack.encode(PackedBatch.of_rows(rows).entries)
            self._pending.append(content)
        usage.add(digest, size)
        self._tracker.add(digest, size)
        self._covered_bytes += size


def unpack_chunks(
    pack: Pack, content: bytes, *, has_blocks: bool, checks_rows: bool = False
) -> list[PackedBatch]:
    """Decodes a pack, and returns each chunk that the snapshot references.

    Every block is verified. A chunk of blocks only states its digest, so ``checks_rows`` also
    recomputes that from the rows. As the pack has a checksum, only a bug could make them differ.

    Raises:
        SnapshotDamaged: The pack can't be decoded, or lacks a chunk.
    """
    missing = set(_digests(pack))
    batches: list[PackedBatch] = []
    try:
        for chunk in msgspec.msgpack.decode(content, type=list[bytes]):
            digest = chunk[:_DIGEST_BYTES] if has_blocks else _digest(chunk)
            if digest not in missing:
                continue
            if has_blocks:
                batch = PackedBatch.verify(_decode(chunk[_DIGEST_BYTES:]))
            else:
                batch = PackedBatch.of_rows(_decode(chunk))
            if not checks_rows or _digest(msgspec.msgpack.encode([*batch.rows()])) == digest:
                missing.remove(digest)
                batches.append(batch)
    except (msgspec.MsgspecError, BlockDamaged) as error:
        raise SnapshotDamaged(f"the pack {pack.name} can't be decoded: {error}") from error
    if missing:
        raise SnapshotDamaged(f"the pack {pack.name} lacks rows that its manifest lists")
    return batches


def _digest(chunk: bytes) -> bytes:
    return hashlib.sha256(chunk).digest()[:_DIGEST_BYTES]


def _digests(pack: Pack) -> Iterator[bytes]:
    for start in range(0, len(pack.digests), _DIGEST_BYTES):
        yield pack.digests[start : start + _DIGEST_BYTES]
