"""Rows of ``sys_vqueue_meta``: non-empty queues, with counts of their started invocations.

These counts aren't stored. They are computed from the ``statuses`` index, and only if the statement
uses them.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from typing import Any, NamedTuple

from perdure.admin.sql.access_path import read_by_status
from perdure.admin.sql.invocation_columns import STATUS
from perdure.admin.sql.key_ranges import ALWAYS, Range, ScanRequirements
from perdure.admin.sql.queue_tables import QUEUES, Queue, queue_ranges, queues
from perdure.admin.sql.read_view import ReadView
from perdure.admin.sql.status_index import ranges_of_statuses
from perdure.engine.tables.invocations import Status
from perdure.engine.tables.table_rows import TableId

_ID_OF_QUEUE = STATUS["vqueue_id"]
_COUNTED = {
    "num_running": Status.INVOKED,
    "num_suspended": Status.SUSPENDED,
    "num_paused": Status.PAUSED,
}


class StagedQueue(NamedTuple):
    """A queue, with the number of its invocations that are running, suspended or paused."""

    queue: Queue
    counts: Mapping[Status, int]


def staged_ranges(need: ScanRequirements, count: int) -> list[Range]:
    """Returns the key ranges to read for ``sys_vqueue_meta``.

    The ranges always cover all queues. Columns such as ``num_running`` are computed by counting
    entries in the ``statuses`` index, so the relevant part of that index is added for each such
    column that the statement uses.
    """
    statuses = {
        status for name, status in _COUNTED.items() if need.columns is None or name in need.columns
    }
    return queue_ranges(need, count) + ranges_of_statuses(statuses, ALWAYS, range(count))


def staged_queues(
    view: ReadView, need: ScanRequirements, ranges: list[Range]
) -> Iterator[list[StagedQueue]]:
    """Yields all rows of ``sys_vqueue_meta`` in a single batch, one row per non-empty queue."""
    waiting = [each for each in ranges if each.lower[0] != TableId.STATUSES]
    all_queues = list(chain.from_iterable(queues(view, need, waiting)))
    counts = {queue.id: Counter[Status]() for queue in all_queues}
    counted = [each for each in ranges if each.lower[0] == TableId.STATUSES]
    for batch in view.scan(counted if all_queues else []):
        for row in (read_by_status(view, raw) for raw in batch):
            if row is not None and (of_queue := counts.get(_ID_OF_QUEUE(row))) is not None:
                of_queue[row.status] += 1
    yield [StagedQueue(queue, counts[queue.id]) for queue in all_queues]


def _of_queue(column: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda row: column(row.queue)


def _count(status: Status) -> Callable[[Any], Any]:
    return lambda row: row.counts[status]


STAGED: dict[str, Callable[[Any], Any]] = {
    **{name: _of_queue(column) for name, column in QUEUES.items()},
    **{name: _count(status) for name, status in _COUNTED.items()},
}
