"""Finds the missed and skipped runs that an operator may want to backfill.

Gaps are derived from a schedule's history. A backfill overwrites the entries that it runs, so
nothing has to be stored or cleared.
"""

import shlex
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache

import msgspec

from perdure.core.limits import SCHEDULE_GAP_MS_MIN, SCHEDULE_GAP_SHOWN_MS
from perdure.engine.tables.schedules import (
    SUPERSEDED,
    Definition,
    RunCause,
    RunStatus,
    ScheduleRun,
    Times,
)
from perdure.node.schedules.occurrences import Timetable, read_times

History = Sequence[tuple[int, ScheduleRun]]
"""A schedule's runs with their planned times, oldest first."""


class Gap(msgspec.Struct, frozen=True):
    """Consecutive times of a schedule's timetable, none of which has run."""

    # Both ends are included, as in a backfill.
    first_ms: int
    last_ms: int
    missed: int
    skipped: int


def find_gaps(definition: Definition, history: History, now_ms: int) -> tuple[Gap, ...]:
    """Returns the gaps that were recorded in the past week and cover an hour, oldest first.

    A backfill from a gap's first time to its last starts exactly the gap's runs. A gap therefore
    never spans a pause, and omits times that the current timetable doesn't contain.
    """
    if not definition.catch_up_most or not definition.catch_up_ms:
        return ()  # the schedule's owner doesn't want late runs
    lapses = tuple(_find_lapses(history, now_ms - SCHEDULE_GAP_SHOWN_MS))
    return _group(definition.times, lapses) if lapses else ()


def backfill_command(name: str, first: str, last: str) -> str:
    """Returns the shell command that backfills a schedule from ``first`` to ``last``."""
    period = ["--from", first, "--to", last]
    arguments = [*period, "--", name] if name.startswith("-") else [name, *period]
    return shlex.join(["perdure", "schedules", "backfill", *arguments])


def _find_lapses(history: History, since_ms: int) -> Iterator[tuple[int, int]]:
    """Yields the time and status of each run that was missed or skipped after ``since_ms``."""
    planned = [(ms, run) for ms, run in history if run.cause != RunCause.TRIGGER]
    for index, (planned_ms, run) in enumerate(planned):
        if run.decided_at_ms <= since_ms:
            continue
        if run.status == RunStatus.MISSED:
            yield planned_ms, run.status
        elif run.status == RunStatus.SKIPPED and run.reason != SUPERSEDED:
            # Skipping is routine for a frequent schedule. The history reveals one far more cheaply
            # than the timetable would.
            nearby = planned[max(index - 1, 0) : index + 2]
            if not any(0 < abs(ms - planned_ms) < SCHEDULE_GAP_MS_MIN for ms, _ in nearby):
                yield planned_ms, run.status


@lru_cache(maxsize=1024)
def _group(times: Times, lapses: tuple[tuple[int, int], ...]) -> tuple[Gap, ...]:
    """Groups lapses into gaps.

    The result is cached because searching a timetable is slow, the UI polls, and an outage leaves
    the same lapses in every schedule that has the same timetable.
    """
    try:
        timetable = read_times(times)
    except ValueError:
        return ()  # a backfill would be rejected too
    gaps: list[Gap] = []
    for planned_ms, status in lapses:
        missed, skipped = int(status == RunStatus.MISSED), int(status == RunStatus.SKIPPED)
        if gaps and _search(timetable.after, gaps[-1].last_ms) == planned_ms:
            gap = gaps[-1]
            gaps[-1] = Gap(gap.first_ms, planned_ms, gap.missed + missed, gap.skipped + skipped)
        elif _search(timetable.after, planned_ms - 1) == planned_ms:
            gaps.append(Gap(planned_ms, planned_ms, missed, skipped))
    return tuple(gap for gap in gaps if _is_long(timetable, gap))


def _is_long(timetable: Timetable, gap: Gap) -> bool:
    """Returns whether a gap's runs cover at least ``SCHEDULE_GAP_MS_MIN``.

    The interval between runs is taken from the nearer neighbour. Otherwise, the last run of a
    working day would cover the whole night.
    """
    before_ms = _search(timetable.before, gap.first_ms)
    after_ms = _search(timetable.after, gap.last_ms)
    return (before_ms is None or gap.last_ms - before_ms >= SCHEDULE_GAP_MS_MIN) and (
        after_ms is None or after_ms - gap.first_ms >= SCHEDULE_GAP_MS_MIN
    )


def _search(find: Callable[[int], int | None], ms: int) -> int | None:
    """Returns the neighbouring time, or None if there is none or a long exclusion hides it."""
    try:
        return find(ms)
    except ValueError:
        return None
