"""Reports a step's failures to the server, and recovers them in the invocation's later attempts."""

from typing import NamedTuple

from perdure.core.limits import PERSISTENT_FAILURES
from perdure.proto.step_reports import AttemptReport, StepCrash, StepFailure
from perdure.sdk.runtime.attempt_reports import complete_report
from perdure.sdk.runtime.failures import encode_description
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.live_steps import LiveStep, LiveSteps
from perdure.sdk.steps.step_attempt import StepAttempt

# While a worker retries a step locally, it reports the failure at most once per interval, with the
# message truncated to this length.
STEP_FAILURE_REPORT_MS = 60_000
STEP_FAILURE_CHARACTERS_MAX = 500


class PastFailures(NamedTuple):
    stored: int  # the count in the server's step report
    highest: int  # the highest count from any source
    retry_at_ms: int


def find_past_failures(
    handler_attempt: HandlerAttempt, step: LiveStep, command: int, earlier: LiveStep | None
) -> PastFailures:
    """Combines the server's records with those of an ``earlier`` execution in this process."""
    steps, start = handler_attempt.steps, handler_attempt.start
    stored = retry_at_ms = 0
    if (record := steps.failed_attempts.get(step.completion)) and record.name == step.name:
        stored = record.count
        retry_at_ms = record.retry_at_ms if start.capabilities.keeps_retry_times else 0
    highest = stored
    if earlier is not None and earlier.name == step.name and earlier.failed_attempts > stored:
        highest, retry_at_ms = earlier.failed_attempts, earlier.retry_at_ms
    if (crash := find_crash(handler_attempt, step)) is not None:
        highest = max(highest, crash.attempts)
    if command <= steps.retried_commands:
        highest = max(highest, start.retries)
    return PastFailures(stored, highest, retry_at_ms)


def find_crash(handler_attempt: HandlerAttempt, step: LiveStep) -> StepCrash | None:
    """Returns the record of the worker crash that this step has caused, if any."""
    crash = handler_attempt.steps.crash
    if crash is not None and (crash.completion, crash.name) == (step.completion, step.name):
        return crash
    return None


def report_attempt(
    live: LiveSteps,
    completion: int,
    attempt: StepAttempt,
    started_at_ms: int,
    error: BaseException | None,
) -> None:
    """Queues a report of a finished attempt for the server's attempt history."""
    handler_attempt, logs = attempt.handler_attempt, ""
    if not handler_attempt.start.capabilities.has_attempt_history:
        return
    if error is not None and (tail := handler_attempt.logs or attempt.logs) is not None:
        logs = tail.for_step(completion, attempt.logs).text()
    period = started_at_ms, handler_attempt.clock.now_ms()
    report = AttemptReport(completion, attempt.name, attempt.attempt, *period, error is None)
    live.add_attempt(complete_report(report, handler_attempt, error, logs))


def report_persistent_failure(
    handler_attempt: HandlerAttempt, step: LiveStep, error: BaseException, reported_at_ms: int
) -> int:
    """Tells the server about a step that keeps failing within the worker, if a report is due.

    Takes and returns the time of the step's latest such report.
    """
    now_ms, count = handler_attempt.clock.now_ms(), step.failed_attempts
    if count < PERSISTENT_FAILURES or now_ms - reported_at_ms < STEP_FAILURE_REPORT_MS:
        return reported_at_ms
    message = encode_description(error, handler_attempt.payloads, STEP_FAILURE_CHARACTERS_MAX)
    step.failure = StepFailure(step.name, count, message.encode(errors="replace").decode())
    handler_attempt.reporter.send()
    return now_ms
