"""Scans the invocation tables of local partitions, a few hundred rows at a time."""

from typing import NamedTuple

from perdure.admin.api.http.context import Context
from perdure.core.ids import InvocationId, first_partition_key, partition_key_of, partition_of
from perdure.core.limits import INSPECTION_ROWS_PER_ITERATION
from perdure.engine.tables.invocations import Invocation
from perdure.engine.tables.keys import invocation_key
from perdure.engine.tables.partition_store import PartitionStore


class Position(NamedTuple):
    """A scan position: the first row in a partition whose key is at least ``lower``."""

    partition: int
    lower: bytes


def scan(
    context: Context, position: Position, end: int
) -> tuple[list[tuple[InvocationId, Invocation]], Position | None]:
    """Reads a batch of rows, starting at ``position`` and stopping before partition ``end``.

    Returns the rows and the next position, which is None once the scan is complete.
    """
    lower = position.lower
    for partition in range(position.partition, end):
        table = store_of(context, partition).invocations
        batch = table.scan(lower, INSPECTION_ROWS_PER_ITERATION)
        following = Position(partition + 1, b"")
        if len(batch) == INSPECTION_ROWS_PER_ITERATION:
            following = Position(partition, table.after(batch[-1][0]))
        if batch:
            rows = [(InvocationId(key), row) for key, row in batch]
            return rows, following if following.partition < end else None
        lower = b""
    return [], None


def store_of(context: Context, partition: int) -> PartitionStore:
    """Returns the tables of a partition that this node leads."""
    return context.gateway.store(first_partition_key(partition, context.gateway.partition_count))


def behind(context: Context, invocation: InvocationId) -> Position:
    """Returns the position immediately after an invocation's row."""
    partition = partition_of(partition_key_of(invocation), context.gateway.partition_count)
    return Position(partition, invocation_key(invocation) + b"\0")
