"""Hands long retry delays over to the server when all running steps are backing off."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt


class WaitingStep(Protocol):
    """A step that is waiting to be retried."""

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

    The worker waits out delays of up to ``wait_ms_max``. If every running step has longer to wait,
    or the worker is shutting down, the invocation's attempt can end. The server then schedules the
    retry.
    """

    def __init__(self, invocation: "HandlerAttempt", wait_ms_max: float) -> None:
        self._invocation = invocation
        self._wait_ms_max = wait_ms_max
        self._loop = asyncio.get_running_loop()
        self._errors: dict[WaitingStep, BaseException] = {}  # in the order of the failures
        self._is_update_due = False

    @contextmanager
    def waiting(self, step: WaitingStep, error: BaseException) -> Iterator[None]:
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
            has_more = invocation.keeps_retry_times and not invocation.awaits_only_running_steps
            self._hand_over(0 if has_more else delay_ms)
        elif delay_ms > self._wait_ms_max and invocation.keeps_retry_times and self._is_idle:
            self._hand_over(delay_ms)

    @property
    def _is_idle(self) -> bool:
        """True if the attempt has nothing to do until a step is retried.

        Only an idle attempt should leave the delay to the server. During a server-side delay,
        nothing but a cancellation wakes the invocation. Timers, signals and call results would
        therefore be handled late.
        """
        invocation = self._invocation
        is_cut_off = invocation.journal.is_input_closed and invocation.start.step_report is None
        if is_cut_off and not invocation.steps.are_being_recorded:
            return True  # an HTTP endpoint receives nothing more once its request has ended
        # If a cancelled invocation repeats a failure, the server ends it, even during cleanup.
        return invocation.awaits_only_running_steps and not invocation.is_cancelling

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
