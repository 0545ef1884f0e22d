"""Manages one scheduler for each partition that this node leads."""

from collections.abc import Callable
from functools import partial

from perdure.core.clock import Clock
from perdure.engine.commands.commands import ScheduleCommand
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.partition.leader import Leader
from perdure.node.partition.leader_tasks import LeaderTask
from perdure.node.schedules.calls import RunCalls
from perdure.node.schedules.scheduler import Scheduler
from perdure.node.schedules.statistics import ScheduleCounters, ScheduleStatistics


class Schedulers:
    """Creates a scheduler for each leadership term, and aggregates their statistics."""

    def __init__(self, partition_count: int, clock: Clock, calls: RunCalls) -> None:
        self._partition_count = partition_count
        self._clock = clock
        self._calls = calls
        self._counters = ScheduleCounters()
        self._latest: dict[int, Scheduler] = {}  # by partition, including stopped schedulers

    def make(self, store: PartitionStore, leader: Leader) -> LeaderTask:
        """Creates a partition's scheduler for a new leadership term.

        The new scheduler replaces the previous one.
        """
        scheduler = self._latest[store.opened_meta.partition] = Scheduler(
            store,
            self._partition_count,
            self._clock,
            self._calls,
            partial(_propose, leader),
            self._counters,
        )
        return scheduler

    def on_catalogue_change(self) -> None:
        """Reconciles each partition's schedules with those declared in the deployed code."""
        for scheduler in self._latest.values():
            scheduler.on_catalogue_change()

    def statistics(self) -> ScheduleStatistics:
        led = [each.failing for each in self._latest.values() if not each.is_stopped]
        return self._counters.statistics({name: why for each in led for name, why in each.items()})


def _propose(leader: Leader, command: ScheduleCommand, on_applied: Callable[[], None]) -> None:
    leader.propose(command, 0, lambda _: on_applied())
