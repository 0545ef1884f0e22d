"""Batches of rows, for work that reads or writes whole tables.

Handling each row in Python costs several times as much as decompressing and decoding it. A batch
keeps keys and values in parallel lists, along with the blocks that held them, so that rows can be
hashed or copied without such a loop.

Replicas divide equal rows into different blocks and batches. Nothing that is compared between
replicas or snapshots may depend on where those end.
"""

from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import NamedTuple

from perdure.storage.blocks import BlockDamaged, Row, is_block, pack, unpack, unpack_keys


class Batch(NamedTuple):
    """Adjacent rows that were read from a store, in key order. A batch is never empty."""

    keys: Sequence[bytes]
    values: Sequence[bytes]
    entries: Sequence[Row] = ()
    """Verified entries that hold exactly these rows, if there are any worth keeping."""

    @property
    def upper(self) -> bytes:
        """The key at which the next batch starts."""
        return self.keys[-1] + b"\0"

    def rows(self) -> Iterator[Row]:
        return zip(self.keys, self.values, strict=True)

    def pack(self) -> Sequence[Row]:
        """Returns the entries to store for these rows. Existing ones aren't compressed again."""
        return self.entries or pack(self.keys, self.values)


class PackedBatch(NamedTuple):
    """Intact entries that hold adjacent rows, ready to be added to a store."""

    first_key: bytes
    entries: Sequence[Row]

    @classmethod
    def of_rows(cls, rows: Iterable[Row]) -> "PackedBatch":
        keys, values = zip(*rows, strict=True)
        return cls(keys[0], pack(keys, values))

    @classmethod
    def verify(cls, entries: Sequence[Row], after: bytes = b"") -> "PackedBatch":
        """Checks entries from a snapshot or another node, whose keys must all follow ``after``.

        Raises:
            BlockDamaged: A block is damaged, has the wrong key or overlaps the previous one.
        """
        first_key = b""
        for key, value in entries:
            if is_block(value):
                keys = unpack_keys(value)
            elif key.startswith(b"\0"):  # Only this table's rows are stored without a block.
                keys = (key,)
            else:
                raise BlockDamaged("its magic number is wrong")
            if not keys or keys[-1] != key:
                raise BlockDamaged("it is stored under the wrong key")
            if keys[0] <= after:
                raise BlockDamaged("its keys are out of order")
            first_key, after = first_key or keys[0], key
        if not first_key:
            raise BlockDamaged("it is missing")
        return cls(first_key, entries)

    def rows(self) -> Iterator[Row]:
        for key, value in self.entries:
            yield from zip(*unpack(value), strict=True) if is_block(value) else [(key, value)]


def batch_rows(rows: Iterable[Row], batch_bytes: int) -> Generator[Batch]:
    """Groups adjacent rows into batches, each of which ends once it has ``batch_bytes``."""
    keys, values, size = list[bytes](), list[bytes](), 0
    for key, value in rows:
        keys.append(key)
        values.append(value)
        size += len(key) + len(value)
        if size >= batch_bytes:
            yield Batch(keys, values)
            keys, values, size = [], [], 0
    if keys:
        yield Batch(keys, values)
