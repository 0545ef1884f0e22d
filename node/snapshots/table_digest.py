"""A digest of all rows of a partition's tables, to compare replicas.

Releases that run side by side may write a row differently: the later one adds fields, which are
empty until the apply version allows their use. So empty fields at the end of a struct don't count.
The metadata row doesn't count either, because it has the format that a release writes.
"""

import hashlib
from typing import Any

import msgspec

from perdure.core.limits import KIB
from perdure.engine.tables.meta import META_KEY
from perdure.storage.kv_store import Snapshot

# Digests are computed on the event loop, so they are computed in small chunks.
DIGEST_CHUNK_ROWS = 256
DIGEST_CHUNK_BYTES = 256 * KIB


_BEYOND = b"\xff"  # keys begin with the number of their table, which is lower


class TableDigest:
    """Reads a snapshot chunk by chunk. The caller closes the snapshot."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._hash = hashlib.blake2b(digest_size=8)
        self._lower = META_KEY + b"\0"

    def read_chunk(self) -> bool:
        """Adds some rows. Returns False once there are no more.

        Raises:
            PartitionUnavailable: the tables were closed.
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


def normalize_row(value: bytes) -> bytes:
    """Returns an encoded row without the empty fields at the end of its structs."""
    try:
        return msgspec.msgpack.encode(_strip(msgspec.msgpack.decode(value)))
    except msgspec.MsgspecError:
        return value  # damaged, and so different from the row of other replicas


def _strip(value: Any) -> Any:
    if type(value) is not list:
        return value
    fields = [_strip(field) for field in value]
    while fields and not fields[-1]:
        fields.pop()
    return fields
