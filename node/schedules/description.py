"""Human-readable descriptions of schedules and runs, for the admin API and SQL."""

from typing import Literal

from perdure.engine.tables.schedules import RunCause, RunStatus, Schedule
from perdure.node.schedules.occurrences import read_times

Status = Literal["active", "paused", "done"]
RunStatusName = Literal[
    "missed", "skipped", "queued", "running", "canceling", "succeeded", "failed", "canceled"
]
RUN_STATUSES: dict[int, RunStatusName] = {
    RunStatus.MISSED: "missed",
    RunStatus.SKIPPED: "skipped",
    RunStatus.QUEUED: "queued",
    RunStatus.RUNNING: "running",
    RunStatus.CANCELING: "canceling",
    RunStatus.SUCCEEDED: "succeeded",
    RunStatus.FAILED: "failed",
    RunStatus.CANCELED: "canceled",
}
PAUSED_BY = "paused by "
"""Prefixes the pause reason if a schedule was paused on request, rather than after an error."""
CauseName = Literal["plan", "trigger", "backfill"]
CAUSES: dict[int, CauseName] = {
    RunCause.PLAN: "plan",
    RunCause.TRIGGER: "trigger",
    RunCause.BACKFILL: "backfill",
}


def status_of(row: Schedule) -> Status:
    """Returns a schedule's status. A schedule is done when it has no future runs."""
    if row.paused_at_ms:
        return "paused"
    return "active" if next_time(row) else "done"


def next_time(row: Schedule) -> int:
    """Returns the next planned run time in Unix milliseconds, or 0 if no run is planned.

    The time is computed here if the partition's leader hasn't stored it yet.
    """
    if row.next_ms or not row.look_at_ms:
        return row.next_ms
    try:
        return read_times(row.definition.times).after(row.planned_until_ms) or 0
    except ValueError:
        return 0


def failure_of(row: Schedule) -> str:
    """Returns why a schedule is failing, or "" if it is healthy or deliberately paused."""
    if row.paused_at_ms:
        is_wanted = not row.pause_reason or row.pause_reason.startswith(PAUSED_BY)
        return "" if is_wanted else f"it is paused: {row.pause_reason}"
    if not row.failures or not row.look_at_ms:
        return ""
    return "the last run failed" if row.failures == 1 else f"{row.failures} runs have failed"


def plan_text(row: Schedule) -> str:
    """Summarizes when a schedule runs, for example ``0 2 * * * Europe/Berlin``."""
    times = row.definition.times
    parts = [*times.cron, *(f"every {text}" for text in times.every), *times.at]
    zone = f" {times.zone}" if times.zone != "UTC" else ""
    return f"{', '.join(parts)}{zone}"


def target_of(row: Schedule) -> tuple[str, str, str | None]:
    """Returns a schedule's target as ``(service, handler, key)``.

    The key is None for an unkeyed service.
    """
    service, *key, handler = row.definition.call.split("/")
    return service, handler, key[0] if key else None
