"""The memtable, which buffers the rows written since the last flush.

An ungrouped table maps keys to rows. A grouped table splits each key into a prefix (the *group*)
and a suffix, so that a whole group can be deleted at once.

A value of None is a tombstone, which hides any older version of the row. Rows are immutable, so
another thread can safely encode them during a flush.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Spec


class Group:
    """The unflushed rows that share a key prefix, such as the entries of one journal."""

    __slots__ = ("cleared", "rows")

    def __init__(self) -> None:
        # If true, all of this group's rows in older layers are deleted.
        self.cleared = False
        self.rows: dict[bytes, object] = {}


class Memtable:
    """An in-memory write buffer for all of a partition's tables.

    ``rows`` and ``groups`` are indexed by table number. ``bytes`` is the estimated memory use.
    """

    def __init__(self, table_count: int) -> None:
        self.rows: list[dict[bytes, object]] = [{} for _ in range(table_count)]
        self.groups: list[dict[bytes, Group]] = [{} for _ in range(table_count)]
        self.bytes = 0
        self.unindexed: dict[InvocationId, tuple[Spec, int, str]] = {}  # see ``InvokedIndex``
        self._ordered: list[list[bytes]] = [[] for _ in range(table_count)]

    def sorted_keys_from(
        self, table: int, lower: bytes, encode_key: Callable[[bytes], bytes]
    ) -> Iterator[bytes]:
        """Yields an ungrouped table's encoded keys in ascending order, beginning at ``lower``."""
        keys = self._sorted_keys(table, encode_key)
        return islice(keys, bisect_left(keys, lower), None)

    def sorted_keys_back(
        self, table: int, lower: bytes, upper: bytes, encode_key: Callable[[bytes], bytes]
    ) -> Iterator[bytes]:
        """Yields an ungrouped table's encoded keys in ``[lower, upper)``, in descending order."""
        keys = self._sorted_keys(table, encode_key)
        return reversed(keys[bisect_left(keys, lower) : bisect_left(keys, upper)])

    def next_key(self, table: int, lower: bytes, is_grouped: bool) -> bytes | None:
        """Returns a table's first buffered key at or after ``lower``, or None if there is none.

        For a grouped table, the result is a group's key prefix. This method compares unencoded
        keys, so it only works for tables that store their keys unchanged.
        """
        rows = self.groups[table] if is_grouped else self.rows[table]
        keys = self._ordered[table]
        if len(keys) < len(rows):
            keys.extend(islice(rows, len(keys), None))
            keys.sort()
        index = bisect_left(keys, lower)
        return keys[index] if index < len(keys) else None

    def _sorted_keys(self, table: int, encode_key: Callable[[bytes], bytes]) -> list[bytes]:
        """Returns an ungrouped table's encoded keys in sorted order.

        The list is cached to keep paginated scans cheap. Keys are never removed from a memtable, so
        each call only has to add the new ones.
        """
        rows, keys = self.rows[table], self._ordered[table]
        if len(keys) < len(rows):
            keys.extend(map(encode_key, islice(rows, len(keys), None)))
            keys.sort()
        return keys

    def group(self, table: int, group: bytes) -> Group:
        """Returns the buffer for rows with the key prefix ``group``, creating it if necessary."""
        rows = self.groups[table].get(group)
        if rows is None:
            rows = self.groups[table][group] = Group()
        return rows


MISSING: Final = object()
"""The sentinel for a key that isn't in a memtable. None can't be used: it marks a deleted row."""

ROW_OVERHEAD_BYTES: Final = 300
"""The estimated memory per row for its key, dictionary entries and small objects.

With this value, estimates are within 25% of the memory use measured for invocations.
"""
