"""Lets a snapshot skip the key ranges that haven't changed since the previous one.

A *stretch* is a series of adjacent row chunks. Hashing its stored entries is many times as fast as
chunking its rows, and an equal hash proves that it still consists of the same chunks.
The hash depends on how one file stores the rows, so it is only kept in memory.
"""

from collections.abc import Callable, Mapping
from zlib import crc32

import msgspec

# The average number of chunks in a stretch, all of which are read if one row has changed.
STRETCH_CHUNKS = 32

HashRange = Callable[[bytes, bytes], bytes | None]
"""See ``RowSource.hash_stored``."""


class Stretch(msgspec.Struct, frozen=True, gc=False):
    """The chunks from some key up to ``upper``, each with its digest and size."""

    upper: bytes
    stored_hash: bytes
    chunks: tuple[tuple[bytes, int], ...]


Stretches = Mapping[bytes, Stretch]
"""The stretches of one snapshot, by their lower bound."""


def ends_stretch(upper: bytes) -> bool:
    """Returns whether the chunk that ends at ``upper`` is the last of its stretch.

    Only the key decides, so a change never moves the boundaries of other stretches.
    """
    return crc32(upper) % STRETCH_CHUNKS == 0


class StretchTracker:
    """Groups a snapshot's chunks into stretches, and recognizes the stretches of ``earlier``."""

    def __init__(self, earlier: Stretches, hash_range: HashRange) -> None:
        self.stretches: dict[bytes, Stretch] = {}
        self._earlier = earlier
        self._hash_range = hash_range
        self._lower = b""
        self._chunks: list[tuple[bytes, int]] = []

    def skip(self, is_stored: Callable[[bytes], bool]) -> Stretch | None:
        """Moves past the next stretch and returns it, unless it has to be read.

        ``is_stored`` tells whether the chunk with a given digest is in a reusable pack.
        """
        known = None if self._chunks else self._earlier.get(self._lower)
        if known is None or not all(is_stored(digest) for digest, _ in known.chunks):
            return None
        if self._hash_range(self._lower, known.upper) != known.stored_hash:
            return None
        self.stretches[self._lower] = known
        self._lower = known.upper
        return known

    def add(self, digest: bytes, size: int) -> None:
        """Adds a chunk that was read to the current stretch."""
        self._chunks.append((digest, size))

    def end(self, upper: bytes) -> None:
        """Ends the current stretch, and starts the next one at ``upper``."""
        if (stored_hash := self._hash_range(self._lower, upper)) is not None:
            self.stretches[self._lower] = Stretch(upper, stored_hash, tuple(self._chunks))
        self._lower, self._chunks = upper, []
