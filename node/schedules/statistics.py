"""Metrics for scheduled runs."""

from collections import Counter

import msgspec

from perdure.core.summary import NO_DURATIONS, Summary, SummaryStatistics
from perdure.engine.tables.schedules import RunStatus


class ScheduleStatistics(msgspec.Struct, frozen=True):
    """A snapshot of a node's schedule metrics."""

    # The number of runs that have entered each status.
    runs: dict[RunStatus, int]
    # How long after their due time runs started.
    lateness: SummaryStatistics
    # Maps the name of each failing schedule to the reason. A schedule is failing if its recent runs
    # failed or its run times can't be computed.
    failing: dict[str, str]


NO_SCHEDULES = ScheduleStatistics({}, NO_DURATIONS, {})


class ScheduleCounters:
    """Collects a node's schedule metrics: the number of runs per status, and their start delays."""

    def __init__(self) -> None:
        self._runs: Counter[RunStatus] = Counter()
        self.lateness = Summary()

    def count(self, status: RunStatus) -> None:
        self._runs[status] += 1

    def statistics(self, failing: dict[str, str]) -> ScheduleStatistics:
        return ScheduleStatistics(dict(self._runs), self.lateness.statistics(), failing)
