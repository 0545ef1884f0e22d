"""Finds the times that a backfill covers, and those that it must not repeat."""

from perdure.core.errors import BadRequest
from perdure.core.limits import SCHEDULE_BACKFILL_MAX, SCHEDULE_RUNS_KEPT
from perdure.engine.schedules import may_have_run
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.schedules import RunStatus, Schedule, run_suffix, schedule_key
from perdure.node.schedules.intervals import read_time
from perdure.node.schedules.occurrences import read_times
from perdure.node.schedules.zones import find_zone


def find_times(name: str, row: Schedule, start: str, end: str, now_ms: int) -> list[int]:
    """Returns a schedule's past times from ``start`` to ``end``, including both.

    Raises:
        BadRequest: The period is invalid, reversed or in the future, or has too many times.
    """
    times = row.definition.times
    try:
        zone, timetable = find_zone(times.zone), read_times(times)
        first, last = read_time(start, zone), read_time(end, zone)
        if last < first:
            raise BadRequest("the period ends before it starts")
        if first > now_ms:
            raise BadRequest("the period is in the future, and only past runs can be backfilled")
        planned: list[int] = []
        due_ms = timetable.after(first - 1)
        while due_ms is not None and due_ms <= min(last, now_ms):
            planned.append(due_ms)
            due_ms = timetable.after(due_ms)
            if len(planned) > SCHEDULE_BACKFILL_MAX:
                raise BadRequest(
                    f"{name} has more than {SCHEDULE_BACKFILL_MAX} scheduled times from "
                    f"{start} to {end}: request a shorter range"
                )
    except ValueError as error:
        raise BadRequest(str(error)) from error
    return planned


def find_accepted(
    store: PartitionStore, name: str, planned: list[int], *, is_forced: bool
) -> dict[int, str]:
    """Returns the reason for each time that the engine won't repeat, given the history."""
    reasons: dict[int, str] = {}
    for each in planned:
        entry = store.schedule_runs.get(schedule_key(name), run_suffix(each))
        if entry is not None and RunStatus(entry.status).is_open:
            reasons[each] = "it is already queued or running"
        elif entry is not None and RunStatus(entry.status).was_accepted and not is_forced:
            reasons[each] = "it has already run"
    return reasons


def find_forgotten(
    store: PartitionStore, name: str, row: Schedule, planned: list[int], expired_ms: int
) -> dict[int, str]:
    """Returns the reason to skip each time that has left the history, but has or may have run.

    The times of backfilled runs are stored. The engine recognizes a planned run only by its entry
    in the history or by its invocation, which is gone if it was planned up to ``expired_ms``. Once
    both are gone, a run that succeeded looks the same as one that an overlap prevented.
    """
    key, reasons = schedule_key(name), dict[int, str]()
    for each in planned:
        entry = store.schedule_runs.get(key, run_suffix(each))
        if entry is not None and RunStatus(entry.status).was_accepted:
            continue
        is_forgotten = entry is None and row.run_count >= SCHEDULE_RUNS_KEPT
        if store.backfilled_runs.get(key, run_suffix(each)):
            reasons[each] = "an earlier backfill ran it: use `force` to repeat it"
        elif is_forgotten and each <= expired_ms and may_have_run(row, each):
            reasons[each] = "it may have run already: use `force` to run it anyway"
    return reasons
