"""Rows that were written since the last flush, in dictionaries.

A plain table maps keys to rows. A grouped table maps a group to its rows by suffix, and can delete
a whole group. None instead of a row marks a deletion, and hides the row in lower layers. Rows are
immutable, so another thread can encode a frozen memtable.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Spec


class Group:
    """Rows of one group. ``cleared``: rows of this group in lower layers are deleted."""

    __slots__ = ("cleared", "rows")

    def __init__(self) -> None:
        self.cleared = False
        self.rows: dict[bytes, object] = {}


class Memtable:
    """Rows by table number. ``bytes`` estimates the memory that they use."""

    def __init__(self, table_count: int) -> None:
        self.rows: list[dict[bytes, object]] = [{} for _ in range(table_count)]
        self.groups: list[dict[bytes, Group]] = [{} for _ in range(table_count)]
        self.bytes = 0
        self.unindexed: dict[InvocationId, tuple[Spec, int, str]] = {}  # see ``InvokedIndex``
        self._ordered: list[list[bytes]] = [[] for _ in range(table_count)]

    def sorted_keys_from(
        self, table: int, lower: bytes, encode_key: Callable[[bytes], bytes]
    ) -> Iterator[bytes]:
        """Yields the encoded keys of a plain table in ascending order, beginning at ``lower``."""
        keys = self._sorted_keys(table, encode_key)
        return islice(keys, bisect_left(keys, lower), None)

    def sorted_keys_back(
        self, table: int, lower: bytes, upper: bytes, encode_key: Callable[[bytes], bytes]
    ) -> Iterator[bytes]:
        """Yields the encoded keys in ``[lower, upper)`` of a plain table in descending order."""
        keys = self._sorted_keys(table, encode_key)
        return reversed(keys[bisect_left(keys, lower) : bisect_left(keys, upper)])

    def next_key(self, table: int, lower: bytes, is_grouped: bool) -> bytes | None:
        """Returns the first key or group from ``lower`` on, in a table that stores it unchanged."""
        rows = self.groups[table] if is_grouped else self.rows[table]
        keys = self._ordered[table]
        if len(keys) < len(rows):
            keys.extend(islice(rows, len(keys), None))
            keys.sort()
        index = bisect_left(keys, lower)
        return keys[index] if index < len(keys) else None

    def _sorted_keys(self, table: int, encode_key: Callable[[bytes], bytes]) -> list[bytes]:
        """Returns the encoded keys of a plain table.

        Keys are never removed from a memtable. So only keys that were added since the last call
        must be sorted, which keeps scans in many small steps cheap.
        """
        rows, keys = self.rows[table], self._ordered[table]
        if len(keys) < len(rows):
            keys.extend(map(encode_key, islice(rows, len(keys), None)))
            keys.sort()
        return keys

    def group(self, table: int, group: bytes) -> Group:
        """Returns the rows of a group, and creates the group if necessary."""
        rows = self.groups[table].get(group)
        if rows is None:
            rows = self.groups[table][group] = Group()
        return rows


MISSING: Final = object()
"""Means that a layer has no entry for a key. None means that the row is deleted."""

ROW_OVERHEAD_BYTES: Final = 300
"""Memory that a row needs besides its payload, for its key, dictionaries and small objects.

With this value, estimates are within 25 % of the memory that was measured with invocations."""
