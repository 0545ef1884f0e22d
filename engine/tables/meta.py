"""The metadata row, which identifies a partition's tables and their format."""

import msgspec

from perdure.core.errors import StoreUnreadable
from perdure.storage.kv_store import KeyValueStore

STORE_FORMAT_VERSION = 3
STORE_FORMAT_OLDEST = 2
"""The format of tables at apply version 1.

Releases that predate apply versions accept only this format. They therefore reject tables with a
newer apply version instead of applying records differently.
"""

META_KEY = b"\0meta"
"""The only row of table 0 in complete tables."""

PARTIAL_KEY = b"\0partial"
"""The row that stands in for the metadata row while tables are being copied from elsewhere."""

_FIRST_KEY, _AFTER_KEYS = b"", b"\xff"  # keys begin with the number of their table


class Meta(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a partition's tables, and records how much of the log has been applied.

    Every flush rewrites this row in the same transaction as the data.
    """

    format: int
    fingerprint: bytes
    partition: int
    applied_lsn: int
    applied_epoch: int
    time_ms: int
    # The epoch of this partition's latest segment that lost records.
    lost_epoch: int = 0
    # True if any partition has lost records, so that call results may arrive twice.
    may_repeat: bool = False
    # Determines how records are applied (see ``apply_version.py``).
    apply_version: int = 1
    # The first release that supports ``apply_version``.
    apply_release: str = ""
    # The time of the last work, if later records did none. Releases before 0.11.0 drop this.
    worked_ms: int | None = None


def read_meta(env: KeyValueStore, fingerprint: bytes, partition: int) -> Meta:
    """Reads the metadata row, or returns the initial metadata if the tables are empty.

    Raises:
        StoreUnreadable: The row is corrupt.
    """
    raw = env.get(META_KEY)
    if raw is None:
        return Meta(STORE_FORMAT_OLDEST, fingerprint, partition, 0, 0, 0)
    try:
        return msgspec.msgpack.decode(raw, type=Meta)
    except msgspec.MsgspecError as error:
        raise StoreUnreadable(
            f"the metadata row in the tables of partition {partition} can't be read: {error}",
            is_damaged=True,
        ) from error


def drop_partial(env: KeyValueStore, partition: int) -> None:
    """Deletes incomplete tables left by an interrupted copy.

    Tables without a metadata row would be mistaken for empty ones, and the whole log would be
    replayed on top of them. They are deleted only if a copy has marked them as its own, because
    damage can also hide that row.

    Raises:
        StoreUnreadable: The tables have rows, but neither a metadata row nor that mark.
    """
    if env.get(META_KEY) is not None or next(env.scan(_FIRST_KEY, _AFTER_KEYS), None) is None:
        return
    if env.get(PARTIAL_KEY) is None:
        raise StoreUnreadable(
            f"the tables of partition {partition} are damaged: their metadata row is missing",
            is_damaged=True,
        )
    env.commit([(_FIRST_KEY, _AFTER_KEYS)], [], [])
    env.refresh()
