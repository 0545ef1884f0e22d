"""Keeps the server informed about an attempt's running steps, their progress and their retries.

A ``StepReport`` describes all steps and replaces the previous report. Reports can therefore be
delayed and merged, and one timer serves every reason to send one.
"""

import asyncio
from math import inf
from typing import TYPE_CHECKING

from perdure.core.limits import STEP_LASTING_MS, STEP_PROGRESS_MS
from perdure.proto.frames import MessageType, encode_frame
from perdure.proto.step_reports import (
    NO_STEPS,
    FailedAttempts,
    StepProgress,
    StepReport,
    decode_report,
    encode_report,
)
from perdure.sdk.runtime.live_steps import LiveStep, Registry, make_report

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

# Each report of failed attempts becomes a log record, so these reports are rate-limited: an initial
# burst, and then one per interval.
COUNT_REPORTS_BURST = 10
COUNT_REPORT_INTERVAL_MS = 1_000

# Building a report visits every running step. If more than a few are running, the report is delayed
# so that it covers several results.
_FEW_STEPS = 8
_WIDE_REPORT_DELAY_S = 0.05
_OUTDATED = StepReport(since_ms=-1)  # differs from every real report


class StepReporter:
    """Decides when one attempt sends a ``StepReport``."""

    def __init__(self, attempt: "HandlerAttempt") -> None:
        self._attempt = attempt
        self._steps = attempt.steps
        self._reported = NO_STEPS  # the last report that the server received
        self._timer: asyncio.Handle | None = None
        self._due_at = inf  # uvloop's handles for delays below 1 ms have no `when`
        self._progress_sent_at = -inf
        self._counts_due_at = -inf
        self._is_count_due = False

    def send(self) -> None:
        """Sends a report immediately, if the state of the steps has changed."""
        self.queue()
        if not self._attempt.loop.is_paused:
            self._attempt.flush()

    def queue(self, *, is_failing: bool = False) -> None:
        """Adds a report to the attempt's output.

        Nothing is added if the report is unchanged, or if the server doesn't accept reports.
        """
        attempt, steps = self._attempt, self._steps
        if attempt.journal.start is None or attempt.is_closed or not attempt.runs_steps:
            return
        queue_attempt_history(attempt)
        now_ms, counts = attempt.clock.now_ms(), tuple(steps.failed_attempts.values())
        capabilities = attempt.start.capabilities
        if capabilities.is_worker_connection:
            report = make_report(steps.live, steps.progress, counts, now_ms, is_failing)
        elif capabilities.stores_failed_attempts:
            report = StepReport(failed_attempts=counts)
        else:
            return
        if report.step and not report.is_lasting:
            self._send_later((report.since_ms + STEP_LASTING_MS - now_ms) / 1000)
        is_held = steps.are_stopping or attempt.loop.is_paused  # the journal's output is held back
        if report == self._reported or (is_held and not report.step):
            return
        self._reported = NO_STEPS if report == NO_STEPS else report
        if is_held:
            attempt.output.write(encode_frame(MessageType.STEP_REPORT, encode_report(report)))
        else:
            attempt.journal.send(MessageType.STEP_REPORT, encode_report(report))

    def update(self) -> None:
        """Queues a fresh report, unless the server's copy is empty."""
        if self._reported is not NO_STEPS:
            self.queue()

    def update_soon(self, delay_s: float = 0) -> None:
        """Schedules a fresh report, unless the server's copy is empty."""
        if self._reported is not NO_STEPS:
            self._send_later(delay_s)

    def invalidate(self) -> None:
        """Forces the next report to be sent, because the server's copy may be stale."""
        self._reported = _OUTDATED

    def on_progress(self, step: LiveStep, value: bytes) -> None:
        """Stores a step's progress and schedules a report, subject to a rate limit."""
        stored = self._attempt.payloads.encode(value)
        self._steps.progress[step.completion] = StepProgress(step.completion, step.name, stored)
        now = self._attempt.clock.monotonic()
        if now >= self._progress_sent_at:
            self._progress_sent_at = max(now, self._progress_sent_at + STEP_PROGRESS_MS / 1000)
        # Always schedule it, because an earlier report may have used up the shared timer.
        self._send_later(self._progress_sent_at - now)

    def on_failed_attempts(self, step: LiveStep, command: int) -> None:
        """Stores a step's count of failed attempts and schedules a report."""
        if self._attempt.start.capabilities.stores_failed_attempts and not self._attempt.is_over:
            self._steps.failed_attempts[step.completion] = FailedAttempts(
                step.completion, step.name, step.failed_attempts, step.retry_at_ms, command
            )
            self._send_counts_later()

    def on_step_ended(self) -> None:
        """Updates the report after a step has produced its result."""
        if self._steps.failed_attempts and self._steps.are_running:
            self._send_counts_later()  # rate-limited, because a large gather makes a large report
        elif self._steps.running_count > _FEW_STEPS:
            self.update_soon(_WIDE_REPORT_DELAY_S)
        else:
            self.update()

    def forget_failed_attempts(self, completion: int) -> None:
        """Drops the count of a step whose result has been recorded."""
        del self._steps.failed_attempts[completion]
        self._send_counts_later()

    def close(self) -> None:
        """Cancels the scheduled report."""
        if self._timer is not None:
            self._timer.cancel()

    def _send_counts_later(self) -> None:
        now, interval = self._attempt.clock.monotonic(), COUNT_REPORT_INTERVAL_MS / 1000
        if not self._is_count_due:
            earliest = now - (COUNT_REPORTS_BURST - 1) * interval
            self._counts_due_at = max(self._counts_due_at + interval, earliest)
            self._is_count_due = True
            self._send_later(max(self._counts_due_at - now, 0))

    def _send_later(self, delay_s: float) -> None:
        loop = self._attempt.loop.outer
        if loop is None or self._attempt.is_closed or self._due_at <= loop.time() + delay_s:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._due_at = loop.time() + delay_s
        self._timer = loop.call_later(delay_s, self._on_due)

    def _on_due(self) -> None:
        self._timer, self._due_at, self._is_count_due = None, inf, False
        self.send()


def queue_attempt_history(attempt: "HandlerAttempt") -> None:
    """Queues the unsent reports of step attempts, for the server's attempt history."""
    live = attempt.steps.live
    if live is not None and live.unreported and not (attempt.loop.is_paused or attempt.is_over):
        for reports in live.unreported.values():
            for report in reports:
                attempt.journal.send(MessageType.ATTEMPT_REPORT, encode_report(report))
        live.unreported.clear()


def inherit_steps(attempt: "HandlerAttempt", registry: Registry) -> None:
    """Restores the state of steps from earlier attempts, before the handler starts.

    Steps that are still running in this process are taken over, or cancelled if they belong to an
    earlier run. Progress and failure counts come from the last report that the server stored.
    """
    start, steps = attempt.start, attempt.steps
    if start.id in registry:
        live = attempt.hold_live_steps()
        for step in [*live.steps.values()]:
            if step.history[0] != start.seed:  # it belongs to an earlier run
                live.unreported.clear()
                step.cancel()
    if start.retries and not start.capabilities.stores_failed_attempts:
        steps.retried_commands = attempt.journal.commands_to_replay
    if report := start.step_report or start.attempts_report:
        recorded = decode_report(report)
        steps.failed_attempts = {each.completion: each for each in recorded.failed_attempts}
        steps.progress = {each.completion: each for each in recorded.progress}
        steps.crash = recorded.crash
        attempt.reporter.invalidate()
