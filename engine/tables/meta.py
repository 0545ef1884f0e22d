"""Metadata row of a partition's tables. It says what they are before anything else is read."""

import msgspec

from perdure.core.errors import StoreUnreadable
from perdure.storage.kv_store import KeyValueStore

STORE_FORMAT_VERSION = 3
STORE_FORMAT_OLDEST = 2
"""Format of tables with apply version 1.

Releases that don't know apply versions read only this one. So they refuse tables with a later apply
version, instead of applying records differently.
"""

META_KEY = b"\0meta"
"""The only row of table 0."""

_FIRST_KEY, _AFTER_KEYS = b"", b"\xff"  # keys begin with the number of their table


class Meta(msgspec.Struct, frozen=True, array_like=True):
    """Identity and progress of the tables. Each flush writes it.

    - ``lost_epoch``: epoch of the last segment of this partition that lost records.
    - ``may_repeat``: some partition has lost records, so results of calls may arrive twice.
    - ``apply_version``: how records are applied (``apply_version.py``). ``apply_release`` is
      the first release that knows this version.
    """

    format: int
    fingerprint: bytes
    partition: int
    applied_lsn: int
    applied_epoch: int
    time_ms: int
    lost_epoch: int = 0
    may_repeat: bool = False
    apply_version: int = 1
    apply_release: str = ""


def read_meta(env: KeyValueStore, fingerprint: bytes, partition: int) -> Meta:
    """Returns the row, or that of tables which have applied nothing yet.

    Raises:
        StoreUnreadable: the row is damaged.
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


def drop_partial(env: KeyValueStore) -> None:
    """Deletes tables without an applied LSN, which an interrupted copy left behind.

    Otherwise the log could be applied to them from its first record.
    """
    if env.get(META_KEY) is None and next(env.scan(_FIRST_KEY, _AFTER_KEYS), None) is not None:
        env.commit([(_FIRST_KEY, _AFTER_KEYS)], [], [])
        env.refresh()
