"""Hands long retry delays over to the server when all running steps are backing off."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Protocol

from perdure.core.limits import STEP_PROGRESS_MS, STEP_WAIT_MS
from perdure.sdk.errors import RetryLater
from perdure.sdk.retries import Retry
from perdure.sdk.runtime.retry_permits import RetryPermits

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt


class NotDue(RetryLater):
    """Ends an invocation's attempt in which the step didn't run, and so hasn't failed again."""


class WaitingStep(Protocol):
    """A step that is waiting to be retried."""

    name: str
    retry: Retry
    failed_attempts: int
    retry_at_ms: int
    is_awaiting_retry: bool

    def stop_waiting(self) -> None:
        """Ends the step in this process, leaving the retry to the invocation's next attempt."""
        ...

    def keep(self) -> None: ...

    def forget(self) -> None: ...

    def fail_attempt(self, error: BaseException, delay_s: float | None) -> None: ...


class RetryDelays:
    """Decides whether a step's retry is scheduled by the worker or by the server.

    The worker waits out delays of up to ``STEP_WAIT_MS``. If every running step has longer to wait,
    or the worker is shutting down, the invocation's attempt can end. The server then schedules the
    retry.
    """

    def __init__(self, invocation: "HandlerAttempt") -> None:
        self._invocation = invocation
        self._loop = asyncio.get_running_loop()
        self._errors: dict[WaitingStep, BaseException] = {}  # in the order of the failures
        self._is_update_due = False

    async def back_off(self, step: WaitingStep, error: BaseException | None, wait_s: float) -> None:
        """Waits for a step's delay, and then until nothing else holds back its retry.

        If ``error`` is None, the step failed in an earlier attempt, and its stored retry time
        applies instead of ``wait_s``.
        """
        invocation = self._invocation
        if (reason := error) is None:
            wait_s = (step.retry_at_ms - invocation.clock.now_ms()) / 1000
            reason = NotDue(0, f"step {step.name} is waiting for its next attempt")
        with self._waiting(step, reason):
            if error is not None or wait_s > 0:
                await invocation.steps.hooks.back_off(wait_s, step.retry, step.failed_attempts)
            if invocation.journal.is_pooled:
                await self._wait_for_permit(step, error)
            while invocation.expects_cancel:  # the deadline has passed
                if invocation.journal.is_input_closed:  # only a new attempt can be cancelled
                    step.fail_attempt(reason, 0)
                await asyncio.sleep(STEP_PROGRESS_MS / 1000)
            if invocation.is_draining:
                await asyncio.Event().wait()  # blocks until the attempt ends and cancels this task

    async def _wait_for_permit(self, step: WaitingStep, error: BaseException | None) -> None:
        reason = error or RetryLater(0, f"step {step.name} is waiting for a pool's rate limit")
        end_attempt = partial(step.fail_attempt, reason, 0)
        steps = self._invocation.steps
        steps.permits = steps.permits or RetryPermits(self._invocation)
        await steps.permits.wait(step.name, step.failed_attempts, error is None, end_attempt)

    @contextmanager
    def _waiting(self, step: WaitingStep, error: BaseException) -> Iterator[None]:
        """Marks a step as backing off after ``error``, for the duration of the ``with`` block.

        If the attempt ends in the meantime, the step is stopped.
        """
        self._errors[step], step.is_awaiting_retry = error, True
        self.update_soon()
        try:
            yield
        finally:
            self._errors.pop(step, None)
            step.is_awaiting_retry = False

    def update_soon(self) -> None:
        """Schedules a check of whether to leave the remaining delay to the server.

        The check is deferred, so that steps whose retry is already due can start first.
        """
        if self._errors and not self._is_update_due:
            self._is_update_due = True
            self._loop.call_soon_threadsafe(self._update)

    def close(self) -> None:
        """Stops all steps that are waiting for a retry.

        Their failure counts may not have reached the server, so the counts are kept for the next
        attempt.
        """
        while self._errors:
            step, _ = self._errors.popitem()
            step.stop_waiting()
            step.keep()

    def _update(self) -> None:
        self._is_update_due = False
        invocation = self._invocation
        are_all_waiting = 0 < len(self._errors) == invocation.steps.running_count
        if not are_all_waiting or not invocation.can_be_recalled:
            return
        due_ms = min(step.retry_at_ms for step in self._errors)
        delay_ms = max(due_ms - invocation.clock.now_ms(), 0)
        if invocation.is_draining:
            # If the handler may have more to do, the next worker waits out the delay instead.
            has_more = (
                invocation.start.capabilities.keeps_retry_times
                and not invocation.awaits_only_running_steps
            )
            self._hand_over(0 if has_more else delay_ms)
        elif (
            delay_ms > STEP_WAIT_MS
            and invocation.start.capabilities.keeps_retry_times
            and self._is_idle
        ):
            self._hand_over(delay_ms)

    @property
    def _is_idle(self) -> bool:
        """True if the attempt has nothing to do until a step is retried.

        Only an idle attempt should leave the delay to the server. During a server-side delay,
        nothing but a cancellation wakes the invocation. Timers, signals and call results would
        therefore be handled late.
        """
        invocation = self._invocation
        is_cut_off = (
            invocation.journal.is_input_closed
            and not invocation.start.capabilities.is_worker_connection
        )
        if is_cut_off and not invocation.steps.are_being_recorded:
            return True  # an HTTP endpoint receives nothing more once its request has ended
        # If a cancelled invocation repeats a failure, the server ends it, even during cleanup.
        return invocation.awaits_only_running_steps and not invocation.cancellation.is_requested

    def _hand_over(self, delay_ms: int) -> None:
        """Drops the waiting steps, and asks the server to retry the invocation after ``delay_ms``.

        The attempt ends with the error of the step that failed last.
        """
        errors, self._errors = self._errors, {}
        for step in errors:
            step.stop_waiting()
            step.forget()
        step, error = errors.popitem()
        step.fail_attempt(error, delay_ms / 1000)


def delays_of(invocation: "HandlerAttempt") -> RetryDelays:
    """Returns an attempt's ``RetryDelays``, which is created when a step first has to wait."""
    steps = invocation.steps
    steps.delays = steps.delays or RetryDelays(invocation)
    return steps.delays


def find_wait_s_max(invocation: "HandlerAttempt", retry: Retry, failures: int) -> float:
    """Returns the longest delay for which a step's failure doesn't end the attempt immediately."""
    steps, journal = invocation.steps, invocation.journal
    if invocation.is_over or not steps.is_single:
        return inf
    longest_s = inf if journal.is_rate_limited else 0  # a retry may queue for any length of time
    if not invocation.start.capabilities.stores_failed_attempts and retry.tries is not None:
        # This server only counts the invocation's failures since its last new command.
        if failures > 1 and 0 < steps.retried_commands < journal.last_command:
            return inf  # that count has just been reset
        # The count is only accurate if the server schedules either all retries or none.
        longest_s = max(longest_s, retry.delay(retry.tries - 1))
    return -inf if longest_s * 1000 > STEP_WAIT_MS else STEP_WAIT_MS / 1000
