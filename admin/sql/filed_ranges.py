"""Finds the ``filed_journal`` ranges that cover the same runs as some ``journal`` ranges."""

from collections.abc import Iterator

import msgspec

from perdure.admin.sql.key_ranges import Range, whole_tables
from perdure.admin.sql.read_view import ReadView
from perdure.core.ids import INVOCATION_ID_BYTES
from perdure.engine.tables.filing import filed_key
from perdure.engine.tables.invocations import Invocation
from perdure.engine.tables.keys import after_prefix, split_invocation_key
from perdure.engine.tables.partition_store import TableId

_DECODE_INVOCATION = msgspec.msgpack.Decoder(Invocation).decode
_INVOCATIONS = bytes([TableId.INVOCATIONS])
_FILED_JOURNAL = bytes([TableId.FILED_JOURNAL])


def filed_ranges(view: ReadView, by_id: Range) -> Iterator[Range]:
    """Yields the ranges of ``filed_journal`` for the invocations and entries that ``by_id`` covers.

    Unless ``by_id`` covers the whole table, this reads the invocations' rows to find their keys.
    """
    partition, lower, upper = by_id.partition, by_id.lower[1:], by_id.upper[1:]
    if not lower:
        yield from whole_tables(TableId.FILED_JOURNAL, [partition])
        return
    rows = Range(partition, _INVOCATIONS + lower[:INVOCATION_ID_BYTES], _INVOCATIONS + upper)
    for batch in view.scan([rows]):
        for raw in batch:
            key = filed_key(split_invocation_key(raw.key), _DECODE_INVOCATION(raw.value).spec)
            if key is None:
                continue
            journal = _FILED_JOURNAL + key
            start, end = journal, after_prefix(journal)
            if lower.startswith(raw.key):
                start = journal + lower[INVOCATION_ID_BYTES:]
            if upper.startswith(raw.key):
                end = journal + upper[INVOCATION_ID_BYTES:]
            yield Range(partition, start, end)
