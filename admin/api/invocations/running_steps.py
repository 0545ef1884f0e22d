"""Response bodies for an invocation's running step, its worker and its progress."""

from collections import Counter

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, Time, format_time
from perdure.engine.tables.invocations import RunningSteps, Worker
from perdure.proto.step_reports import NO_STEPS, FailedAttempts, StepReport, decode_report


class StepWorker(msgspec.Struct, kw_only=True):
    """The worker that is running a step. `is_responsive` is true if it answers pings."""

    id: str
    machine: Given[str] = UNSET
    pid: Given[Count] = UNSET
    is_responsive: bool


class RunningStep(msgspec.Struct, kw_only=True):
    """The oldest step that an invocation is running.

    - `started_at` uses the worker's clock.
    - `is_stopping` is true while a cancelled step of the invocation is still running.
    - `is_waiting_for_slot` is true if the step hasn't started because the worker is at a
      concurrency limit.
    - `retry_at` is set if the step is being retried. The attempt doesn't start before that time.
    - `worker` is absent if the step runs in the server's own process.
    """

    name: str
    started_at: Time
    is_stopping: bool
    is_waiting_for_slot: Given[bool] = UNSET
    retry_at: Given[Time] = UNSET
    worker: Given[StepWorker] = UNSET


class ReportedProgress(msgspec.Struct, kw_only=True):
    """The last progress that an unfinished step reported. `value` is JSON text."""

    step: str
    value: str


class StepAttempts(msgspec.Struct, kw_only=True):
    """The number of failed attempts for an unfinished step.

    If several such steps share a name, `command_index` distinguishes them by their position among
    the journal's commands.
    """

    step: str
    failed: Count
    command_index: Given[Count] = UNSET


def report_of(steps: RunningSteps | None) -> StepReport:
    """Decodes the worker's latest step report, or returns an empty report if none was sent."""
    return decode_report(steps.report) if steps is not None and steps.report else NO_STEPS


def running_step(steps: RunningSteps | None, *, is_responsive: bool) -> Given[RunningStep]:
    """Returns the oldest running step, if there is one."""
    report = report_of(steps)
    if steps is None or steps.worker is None or not report.step:
        return UNSET
    step = RunningStep(
        name=report.step, started_at=format_time(report.since_ms), is_stopping=report.is_stopping
    )
    step.is_waiting_for_slot = bool(report.awaited_limit) or UNSET
    step.retry_at = format_time(report.retry_at_ms) if report.retry_at_ms else UNSET
    if (worker := steps.worker).id:
        step.worker = StepWorker(
            id=worker.id,
            machine=worker.machine or UNSET,
            pid=worker.pid or UNSET,
            is_responsive=is_responsive,
        )
    return step


def progress_of(report: StepReport) -> list[ReportedProgress]:
    """Returns the progress reported by unfinished steps."""
    return [
        ReportedProgress(step=progress.name, value=progress.value.decode(errors="replace"))
        for progress in report.progress
    ]


def attempts_of(report: StepReport) -> list[StepAttempts]:
    """Returns failure counts for the unfinished steps that have failed at least once."""
    names = Counter(each.name for each in report.failed_attempts)
    return [
        StepAttempts(
            step=each.name,
            failed=each.count,
            command_index=each.command if names[each.name] > 1 else UNSET,
        )
        for each in sorted(report.failed_attempts, key=lambda each: each.completion)
    ]


def count_failures(steps: RunningSteps | None, name: str | None) -> int:
    """Returns the failure count of the unfinished step called ``name``, or 0 if unknown."""
    counts = report_of(steps).failed_attempts
    return next((each.count for each in reversed(counts) if each.name == name), 0)


def find_next_retry(report: StepReport, name: str | None) -> FailedAttempts | None:
    """Returns the failure record of the step called ``name``, or None if it hasn't failed.

    If several failed steps share the name, this picks the one whose retry is due first.
    """
    named = (each for each in report.failed_attempts if each.name == name)
    return min(named, key=lambda each: each.retry_at_ms, default=None)


def worker_name(worker: Worker) -> str:
    """Returns a name such as ``worker web-1 (pid 4711)``."""
    pid = f" (pid {worker.pid})" if worker.pid else ""
    return f"worker {worker.machine or worker.id}{pid}"
