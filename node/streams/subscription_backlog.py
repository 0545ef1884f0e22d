"""Consumer lag metrics for the partitions that this node leads.

A subscription's backlog is updated whenever the subscription changes. Backlogs are held only in
memory. A new leader rebuilds them by prompting every subscription to poll (see
``stream_followers``).
"""

from collections.abc import Callable

import msgspec

from perdure.core.ids import PartitionId


class Backlog(msgspec.Struct, frozen=True):
    """How far one subscription's consumer lags behind the streams that it follows."""

    # The number of streams that have grown beyond their cursors.
    behind_count: int
    # When the backlog appeared or a cursor last advanced, whichever is later.
    since_ms: int
    # The reason why the consumer can't be reached, or an empty string.
    problem: str


class BacklogStatistics(msgspec.Struct, frozen=True):
    """The combined consumer lag of all subscriptions in the partitions that this node leads."""

    behind_count: int
    # Delivery errors by subscription key.
    failing: dict[str, str]
    # The longest time for which any subscription has had a backlog without making progress.
    stalled_ms: int


class SubscriptionBacklogs:
    """Tracks each subscription's backlog in memory, by partition and subscription key."""

    def __init__(self) -> None:
        self._found: dict[PartitionId, dict[str, Backlog]] = {}

    def put(self, partition: PartitionId, key: str, backlog: Backlog) -> None:
        """Records a subscription's backlog, removing the entry if there is nothing to report."""
        if backlog.behind_count or backlog.problem:
            self._found.setdefault(partition, {})[key] = backlog
        else:
            self.remove(partition, key)

    def remove(self, partition: PartitionId, key: str) -> None:
        self._found.get(partition, {}).pop(key, None)

    def statistics(self, leads: Callable[[PartitionId], bool], now_ms: int) -> BacklogStatistics:
        """Returns the combined backlog of the partitions that this node leads.

        ``leads`` identifies those partitions. The entries of all other partitions are discarded.
        """
        for partition in [each for each in self._found if not leads(each)]:
            del self._found[partition]
        backlogs = [each for rows in self._found.values() for each in rows.items()]
        since_ms = min((each.since_ms for _, each in backlogs if each.behind_count), default=now_ms)
        return BacklogStatistics(
            sum(each.behind_count for _, each in backlogs),
            {key: each.problem for key, each in backlogs if each.problem},
            max(0, now_ms - since_ms),
        )
