"""Computes digests of a partition's tables, so that replicas can be compared.

During an upgrade, replicas may encode the same row differently, because a newer release can append
fields. The new fields stay empty until the apply version is raised, so ``TableDigest`` ignores
trailing empty fields. ``ExactDigest`` doesn't, which makes it several times as fast. Both ignore
the metadata row, because its format number depends on the release.
"""

import hashlib
from collections.abc import Sequence
from typing import Any

import msgspec
from xxhash import xxh3_64_intdigest, xxh3_128

from perdure.core.limits import KIB
from perdure.engine.tables.meta import META_KEY
from perdure.storage.kv_store import Snapshot

# Closing a snapshot or growing the map waits for the current chunk, so keep it small.
DIGEST_CHUNK_ROWS = 256
DIGEST_CHUNK_BYTES = 256 * KIB


_BEYOND = b"\xff"  # Every key starts with a table number below 0xff.


class TableDigest:
    """Hashes a partition's tables in small chunks, so that the caller can pause between them.

    Call the ``read_chunk`` method until it returns False, and then call ``value`` to get the
    digest. ``snapshot`` is a read-only view of the tables. The caller must close the view.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._hash = hashlib.blake2b(digest_size=8)
        self._lower = META_KEY + b"\0"

    def read_chunk(self) -> bool:
        """Hashes the next chunk of rows. Returns False once there are none left.

        Raises:
            PartitionUnavailable: The tables were closed.
        """
        rows = self._snapshot.scan(self._lower, _BEYOND, DIGEST_CHUNK_ROWS, DIGEST_CHUNK_BYTES)
        if not rows:
            return False
        for key, value in rows:
            content = normalize_row(value)
            self._hash.update(b"%d %d " % (len(key), len(content)) + key + content)
        self._lower = rows[-1][0] + b"\0"
        return True

    def value(self) -> int:
        """Returns the digest of the rows that were read."""
        return int.from_bytes(self._hash.digest())


class ExactDigest:
    """Like ``TableDigest``, but hashes the rows as they are, a batch at a time.

    Equal digests show that the tables are equal. Different ones may only mean that two releases
    wrote the same row.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        # Separate streams for keys and values don't depend on where a batch ends.
        self._keys, self._values = xxh3_128(), xxh3_128()
        self._lower = META_KEY + b"\0"

    def read_chunk(self) -> bool:
        """See ``TableDigest.read_chunk``."""
        if (batch := self._snapshot.batch(self._lower, DIGEST_CHUNK_BYTES)) is None:
            return False
        self._keys.update(_encode_items(batch.keys))
        self._values.update(_encode_items(batch.values))
        self._lower = batch.upper
        return True

    def value(self) -> int:
        """Returns the digest of the rows that were read."""
        return xxh3_64_intdigest(self._keys.digest() + self._values.digest())


def _encode_items(items: Sequence[bytes]) -> memoryview:
    """Returns each item preceded by its length, which is a MessagePack array without its header."""
    header_bytes = 1 if len(items) < 1 << 4 else 3 if len(items) < 1 << 16 else 5
    return memoryview(msgspec.msgpack.encode(items))[header_bytes:]


def normalize_row(value: bytes) -> bytes:
    """Re-encodes a row so that its digest doesn't depend on the release.

    Trailing empty fields are removed from each struct. A damaged row is returned unchanged.
    """
    try:
        return msgspec.msgpack.encode(_strip(msgspec.msgpack.decode(value)))
    except msgspec.MsgspecError:
        return value  # A damaged row is hashed as is, so that it shows up as a difference.


def _strip(value: Any) -> Any:
    if type(value) is not list:
        return value
    fields = [_strip(field) for field in value]
    while fields and not fields[-1]:
        fields.pop()
    return fields
