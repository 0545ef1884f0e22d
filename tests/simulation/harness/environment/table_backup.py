"""Images of a partition's tables in memory; simulates node/snapshots/formats/table_backup.py."""

from bisect import bisect_left
from collections.abc import Generator, Iterable
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256

import msgspec
from tests.simulation.harness.environment.ports import SimTables

from perdure.cluster.metadata.register_store import Versioned
from perdure.core.errors import SnapshotDamaged
from perdure.engine.tables.meta import META_KEY, Meta
from perdure.node.snapshots.formats.row_chunks import ChunkSizes, Row
from perdure.node.snapshots.formats.table_backup import ImagePart

SMALL_CHUNKS = ChunkSizes(chunk_bytes_min=64, pack_bytes=16_384)
"""Sizes at which snapshots of small tables share packs."""


@dataclass
class SimImage:
    """Rows of a partition's tables, with their metadata."""

    content: bytes
    meta: Meta

    @property
    def size(self) -> int:
        return len(self.content)

    def read(self, size: int, offset: int) -> bytes:
        return self.content[offset : offset + size]

    def rows(self, lower: bytes) -> Generator[Row]:
        yield from self._rows[bisect_left(self._rows, (lower,)) :]

    def hash_stored(self, lower: bytes, upper: bytes) -> bytes:
        start, end = bisect_left(self._rows, (lower,)), bisect_left(self._rows, (upper,))
        return sha256(msgspec.msgpack.encode(self._rows[start:end])).digest()

    @cached_property
    def _rows(self) -> list[Row]:
        return list(rows_of([self.content]).items())

    def unlink(self) -> None:
        """Does nothing: the image has no folder."""

    def discard(self) -> None:
        """Does nothing: memory is freed by itself."""


class SimHeldTables:
    """One committed state of the tables. ``limited_disk.py`` adds what pinning it costs."""

    copied_bytes = grown_bytes = 0
    can_grow = True

    def __init__(self, tables: SimTables) -> None:
        self._rows = tables.committed

    @property
    def size(self) -> int:
        return image_of(self._rows).size

    def copy(self) -> SimImage:
        return image_of(self._rows)

    def release(self) -> None:
        """Does nothing: the rows are never changed in place."""


async def no_registers() -> dict[str, Versioned]:
    """Stands for metadata that no snapshot needs."""
    return {}


def image_of(rows: dict[bytes, bytes]) -> SimImage:
    """Returns an image of these rows."""
    raw = rows.get(META_KEY)
    if raw is None:
        raise SnapshotDamaged("the tables don't say how far they are")
    content = msgspec.msgpack.encode(sorted(rows.items()))
    return SimImage(content, msgspec.msgpack.decode(raw, type=Meta))


def rows_of(parts: Iterable[ImagePart]) -> dict[bytes, bytes]:
    """Returns the rows of an image in either format."""
    content, rows = b"", list[Row]()
    for part in parts:
        if isinstance(part, bytes):
            content += part
        else:
            rows += (row for batch in part for row in batch.rows())
    return dict(msgspec.msgpack.decode(content, type=list[Row]) if content else sorted(rows))
