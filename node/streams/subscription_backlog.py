"""Subscriptions whose workers have something to read, at the leaders of their partitions. Pure.

Each change of a subscription updates its entry. It is in memory only: a new leader has all its
subscriptions look after their streams (``stream_followers``), which makes the entries again.
"""

from collections.abc import Callable

import msgspec

from perdure.core.ids import PartitionId


class Backlog(msgspec.Struct, frozen=True):
    """Streams of a subscription that have grown beyond their cursors.

    ``since_ms``: since when there are such streams, and no cursor has moved. ``problem``: why the
    worker can't be called, or "".
    """

    behind_count: int
    since_ms: int
    problem: str


class BacklogStatistics(msgspec.Struct, frozen=True):
    """The backlogs of all subscriptions that this node leads.

    ``stalled_ms``: the longest time for which one has something to read, and no cursor has moved.
    ``failing``: subscriptions whose worker can't be called, by key, and why.
    """

    behind_count: int
    failing: dict[str, str]
    stalled_ms: int


class SubscriptionBacklogs:
    """The subscriptions with a backlog, by partition and key."""

    def __init__(self) -> None:
        self._found: dict[PartitionId, dict[str, Backlog]] = {}

    def put(self, partition: PartitionId, key: str, backlog: Backlog) -> None:
        """Notes the backlog of a subscription, or that it has none."""
        if backlog.behind_count or backlog.problem:
            self._found.setdefault(partition, {})[key] = backlog
        else:
            self.remove(partition, key)

    def remove(self, partition: PartitionId, key: str) -> None:
        self._found.get(partition, {}).pop(key, None)

    def statistics(self, leads: Callable[[PartitionId], bool], now_ms: int) -> BacklogStatistics:
        """Returns the sums, and forgets partitions that this node doesn't lead any longer."""
        for partition in [each for each in self._found if not leads(each)]:
            del self._found[partition]
        backlogs = [each for rows in self._found.values() for each in rows.items()]
        since_ms = min((each.since_ms for _, each in backlogs if each.behind_count), default=now_ms)
        return BacklogStatistics(
            sum(each.behind_count for _, each in backlogs),
            {key: each.problem for key, each in backlogs if each.problem},
            max(0, now_ms - since_ms),
        )
