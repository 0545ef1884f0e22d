"""Chooses the rows for each batch of a subscription that serves a whole outbox table.

Rows are read in *lanes*. The handlers of an object or workflow share a lane, which keeps a key's
calls in order. Every other handler has its own. A lane is read in ID order, and lanes take turns,
so a backlog in one doesn't delay the others.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import zip_longest

from perdure.node.sources.postgres_table import Candidate, OutboxTable


class RowSelector:
    """Divides each batch among the lanes that have rows."""

    def __init__(self) -> None:
        self._batch_count = 0
        # The number of the last batch that included each lane.
        self._served_in: dict[str, int] = {}

    async def select(
        self,
        table: OutboxTable,
        lanes: Mapping[str, str],
        capacity_of: Callable[[str], int],
        skipped: list[int],
        count_max: int,
    ) -> list[Candidate]:
        """Returns the next rows. Any prefix of the result can be delivered without the rest.

        Args:
            lanes: The lane of each handler to read.
            capacity_of: Returns the number of rows that a handler can accept.
        """
        waiting = await table.find_oldest(list(lanes), skipped, 1)
        ready = {lanes[row.handler] for row in waiting if capacity_of(row.handler) > 0}
        if not ready:
            return []
        share = -(-count_max // len(ready))
        # A lane is read in a single snapshot, including handlers that had no rows a moment ago.
        capacities = {name: capacity_of(name) for name, lane in lanes.items() if lane in ready}
        by_lane = defaultdict[str, list[Candidate]](list)
        for row in await table.find_oldest(list(capacities), skipped, share):
            by_lane[lanes[row.handler]].append(row)
        queues: list[list[Candidate]] = []
        for lane in sorted(by_lane, key=lambda each: self._served_in.get(each, 0)):
            rows = by_lane[lane][:share]
            if capacities[rows[0].handler] <= 0:
                names = [name for name in capacities if lanes[name] == lane]
                free = [name for name in names if capacities[name] > 0]
                blocked = [name for name in names if capacities[name] <= 0]
                rows = await table.find_unblocked(free, blocked, skipped, share)
            queues.append(_within_capacity(rows, capacities))
        return [row for turn in zip_longest(*queues) for row in turn if row is not None][:count_max]

    def mark_served(self, lanes: Iterable[str]) -> None:
        """Moves lanes to the back of the queue."""
        self._batch_count += 1
        self._served_in.update(dict.fromkeys(lanes, self._batch_count))


def _within_capacity(rows: list[Candidate], capacities: Mapping[str, int]) -> list[Candidate]:
    """Returns the longest prefix of ``rows`` that their handlers can accept."""
    counts = Counter[str]()
    for index, row in enumerate(rows):
        counts[row.handler] += 1
        if counts[row.handler] > capacities[row.handler]:
            return rows[:index]
    return rows
