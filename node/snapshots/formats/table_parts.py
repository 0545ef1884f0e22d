"""The parts in which tables are streamed to a replica, from another node or from a download.

A part is a list of key-value pairs in key order, and the first part starts with the metadata row.
That row's apply version determines whether the pairs are rows or the entries of a batch.
"""

import msgspec

from perdure.core.errors import PartitionUnavailable
from perdure.core.limits import TABLES_BATCH_BYTES, TABLES_CHUNK_BYTES, TABLES_CHUNK_ROWS
from perdure.engine.commands.apply_version import COPIED_BLOCKS
from perdure.engine.tables.meta import META_KEY, Meta
from perdure.storage.batches import PackedBatch
from perdure.storage.blocks import BlockDamaged, Row
from perdure.storage.kv_store import Snapshot

_BEYOND = b"\xff"  # Every key starts with a table number below 0xff.


def has_blocks(meta: Meta) -> bool:
    """Returns whether tables are sent as blocks, which every possible receiver then accepts."""
    return meta.apply_version >= COPIED_BLOCKS


def read_part(tables: Snapshot, lower: bytes) -> list[Row]:
    """Returns the part that starts at ``lower``, or an empty list after the last row."""
    meta = tables.get(META_KEY)
    if meta is None or not has_blocks(msgspec.msgpack.decode(meta, type=Meta)):
        return tables.scan(lower, _BEYOND, TABLES_CHUNK_ROWS, TABLES_CHUNK_BYTES)
    batch = tables.batch(lower, TABLES_BATCH_BYTES)
    return list(batch.pack()) if batch else []


def verify_part(part: list[Row], after: bytes) -> PackedBatch:
    """Checks a part that has blocks. ``after`` is the previous part's last key.

    Raises:
        PartitionUnavailable: The part is damaged.
    """
    try:
        return PackedBatch.verify(part, after)
    except BlockDamaged as error:
        raise PartitionUnavailable(f"the source sent damaged tables: {error}") from error
