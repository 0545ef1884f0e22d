"""Holds the steps that can't run yet, and ends the attempt once no other step is running."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Protocol

from perdure.core.limits import (
    POOLED_QUICK_RETRIES_MAX,
    POOLED_SIBLING_WAIT_MS_MAX,
    STEP_PROGRESS_MS,
    STEP_WAIT_MS,
)
from perdure.sdk.errors import RetryLater
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.field_numbers import SEEN_NOTIFICATIONS
from perdure.sdk.retries import Retry
from perdure.sdk.runtime.retry_permits import RetryPermits

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

PAUSING_AT_MS = 1
"""The retry time that is stored for a step that must pause the invocation instead of running.

Resuming clears it like any other retry time, and earlier releases read it as "due".
"""
# If its handler awaits something else too, an attempt must be idle this long before a backoff ends
# it. A long journal extends the wait, but only so far, because the attempt may hold pool slots.
BACKOFF_IDLE_MS = 250
BACKOFF_IDLE_MS_MAX = 5_000


class NotDue(RetryLater):
    """Ends an invocation's attempt in which the step didn't run, and so hasn't failed again."""


class WaitingStep(Protocol):
    """A step that is waiting to be retried."""

    completion: int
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
    retry. While the handler keeps receiving other results, the attempt stays open, because each of
    them would otherwise cost a replay.
    """

    def __init__(self, attempt: "HandlerAttempt") -> None:
        self._attempt = attempt
        self._loop = asyncio.get_running_loop()
        self._errors: dict[WaitingStep, BaseException] = {}  # in the order of the failures
        self._pausing: dict[WaitingStep, None] = {}  # a subset of those steps
        self._deferred: dict[WaitingStep, Callable[[], None]] = {}  # another subset
        self._may_retry = asyncio.Event()  # set when both subsets become empty
        self._is_update_due = False
        # The start times of retries whose failure would release pool slots, by completion ID.
        self._retried_at_ms: dict[int, int] = {}
        self._longest_retry_ms = 0  # the longest that such a retry has taken to fail
        self._idle_timer: asyncio.TimerHandle | None = None  # None once it has fired
        self._notifications = -1  # how many had arrived when that timer was started

    async def pause(self, step: WaitingStep, error: BaseException) -> None:
        """Pauses the invocation once its other steps have ended or are backing off.

        No retry starts in the meantime, because steps that take turns failing would otherwise
        postpone the pause forever. This only ends by cancellation.
        """
        self._pausing[step] = None
        await self._block(step, error)

    async def defer(self, step: WaitingStep, on_hand_over: Callable[[], None]) -> None:
        """Leaves a step to a new attempt, which starts once no other step is running.

        No retry starts in the meantime. This only ends by cancellation.
        """
        self._deferred[step] = on_hand_over
        await self._block(
            step, NotDue(0, f"step {step.name} is waiting for its start to be recorded")
        )

    async def hold(self, step: WaitingStep) -> None:
        """Leaves a step of a paused handler to the next attempt, without counting a failure."""
        self._deferred[step] = lambda: None
        await self._block(step, NotDue(0, f"step {step.name} is waiting: its handler is paused"))

    async def _block(self, step: WaitingStep, error: BaseException) -> None:
        self._may_retry.clear()
        try:
            with self._waiting(step, error):
                await asyncio.Event().wait()
        finally:
            self._pausing.pop(step, None)
            self._deferred.pop(step, None)
            if not (self._pausing or self._deferred):
                self._may_retry.set()

    async def back_off(self, step: WaitingStep, error: BaseException | None, wait_s: float) -> None:
        """Waits for a step's delay, and then until nothing else holds back its retry.

        If ``error`` is None, the step failed in an earlier attempt, and its stored retry time
        applies instead of ``wait_s``.
        """
        attempt = self._attempt
        if (reason := error) is None:
            wait_s = (step.retry_at_ms - attempt.clock.now_ms()) / 1000
            reason = NotDue(0, f"step {step.name} is waiting for its next attempt")
        if (retried_at_ms := self._retried_at_ms.pop(step.completion, None)) is not None:
            duration_ms = attempt.clock.now_ms() - retried_at_ms
            self._longest_retry_ms = max(self._longest_retry_ms, duration_ms)
        with self._waiting(step, reason):
            if error is not None or wait_s > 0:
                await attempt.steps.hooks.back_off(wait_s, step.retry, step.failed_attempts)
            await self._wait_for_failing_siblings()
            while self._pausing or self._deferred:
                await self._may_retry.wait()
            if attempt.journal.is_pooled:
                await self._wait_for_permit(step, error)
            while attempt.expects_cancel:  # the deadline has passed
                if attempt.journal.is_input_closed:  # only a new attempt can be cancelled
                    step.fail_attempt(reason, 0)
                await asyncio.sleep(STEP_PROGRESS_MS / 1000)
            if attempt.is_draining:
                await asyncio.Event().wait()  # blocks until the attempt ends and cancels this task
        if attempt.journal.is_pooled and step.failed_attempts + 1 >= POOLED_QUICK_RETRIES_MAX:
            self._retried_at_ms[step.completion] = attempt.clock.now_ms()

    async def _wait_for_failing_siblings(self) -> None:
        """Postpones a retry, because attempts that always overlap would never release the slots."""
        left_ms = POOLED_SIBLING_WAIT_MS_MAX
        while (wait_ms := min(self._find_sibling_wait_ms(), left_ms)) > 0:
            left_ms -= wait_ms
            await asyncio.sleep(wait_ms / 1000)

    def _find_sibling_wait_ms(self) -> int:
        """Returns how much longer it is worth waiting for all running steps to fail.

        A retry that takes twice as long as the failed ones may have recovered or hung, so nothing
        waits for it any longer.
        """
        if not (self._retried_at_ms and self._should_leave_pools()):
            return 0
        steps = self._attempt.steps
        self._retried_at_ms = retries = {
            id: at_ms for id, at_ms in self._retried_at_ms.items() if steps.is_running(id)
        }
        if not retries or len(retries) + len(self._errors) < steps.running_count:
            return 0
        return min(retries.values()) + 2 * self._longest_retry_ms - self._attempt.clock.now_ms()

    async def _wait_for_permit(self, step: WaitingStep, error: BaseException | None) -> None:
        reason = error or NotDue(0, f"step {step.name} is waiting for a pool's rate limit")
        end_attempt = partial(step.fail_attempt, reason, 0)
        steps = self._attempt.steps
        steps.permits = steps.permits or RetryPermits(self._attempt)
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

    @property
    def completions(self) -> list[int]:
        """The completion IDs of the steps that are waiting here."""
        return [step.completion for step in self._errors]

    def close(self) -> None:
        """Stops all steps that are waiting for a retry.

        Their failure counts may not have reached the server, so the counts are kept for the next
        attempt.
        """
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        while self._errors:
            step, _ = self._errors.popitem()
            step.stop_waiting()
            step.keep()

    def _update(self) -> None:
        self._is_update_due = False
        attempt = self._attempt
        are_all_waiting = 0 < len(self._errors) == attempt.steps.running_count
        if not are_all_waiting or not attempt.can_be_recalled:
            return
        last = next(reversed(self._errors))
        if self._pausing:
            for step in self._pausing:  # a corrected step starts over
                attempt.steps.failed_attempts.pop(step.completion, None)
            self._hand_over(next(iter(self._pausing)), None)
        elif self._deferred:
            for on_hand_over in self._deferred.values():
                on_hand_over()
            self._hand_over(next(iter(self._deferred)), 0)
        elif (delay_ms := self._find_server_delay_ms(last)) is not None:
            self._hand_over(last, delay_ms / 1000)

    def _find_server_delay_ms(self, last: WaitingStep) -> int | None:
        """Returns the delay to leave to the server, or None if the steps should wait here."""
        attempt = self._attempt
        server, is_closed = attempt.start.capabilities, attempt.journal.is_input_closed
        due_ms = min(step.retry_at_ms for step in self._errors)
        delay_ms = max(due_ms - attempt.clock.now_ms(), 0)
        is_long = delay_ms > STEP_WAIT_MS or self._should_leave_pools()
        awaits_more = not attempt.awaits_only_running_steps
        is_recording = attempt.steps.are_being_recorded

        if _asks_for_wake_up(attempt):
            # Once the request has ended, only a new attempt can receive what the handler awaits.
            # Steps that were due from the start get their turn first.
            has_failed = not isinstance(self._errors[last], NotDue)
            if is_closed and (delay_ms or has_failed or attempt.is_draining):
                return delay_ms
            if not is_long or is_recording:
                return None
            if _stays_until_idle(attempt, has_failed):
                self._restart_idle_timer_if_active()
                return delay_ms if self._idle_timer is None else None
            return delay_ms
        if attempt.is_draining:
            # If the handler may have more to do, the next worker waits out the delay instead.
            return 0 if awaits_more and server.keeps_retry_times else delay_ms
        if not is_long or not (server.keeps_retry_times or self._is_tracked_by_server(last)):
            return None
        if is_closed and not (server.is_worker_connection or is_recording):
            return delay_ms  # waiting here wouldn't deliver anything sooner
        # This server wouldn't wake the handler. It also ends a cancelled invocation that repeats a
        # failure, even during cleanup.
        return None if awaits_more or attempt.cancellation.is_requested else delay_ms

    def _restart_idle_timer_if_active(self) -> None:
        attempt = self._attempt
        if self._notifications != attempt.journal.received_notifications:
            self._notifications = attempt.journal.received_notifications
            if self._idle_timer is not None:
                self._idle_timer.cancel()
            idle_ms = min(attempt.find_idle_ms(BACKOFF_IDLE_MS), BACKOFF_IDLE_MS_MAX)
            self._idle_timer = self._loop.call_later(idle_ms / 1000, self._on_idle)

    def _on_idle(self) -> None:
        self._idle_timer = None
        self.update_soon()

    def _should_leave_pools(self) -> bool:
        """Returns whether the steps keep failing, and would otherwise hold pool slots forever."""
        return self._attempt.journal.is_pooled and all(
            step.failed_attempts >= POOLED_QUICK_RETRIES_MAX and not isinstance(error, NotDue)
            for step, error in self._errors.items()
        )

    def _is_tracked_by_server(self, step: WaitingStep) -> bool:
        """Returns whether the invocation's own backoff and retry count can stand for a step's."""
        start = self._attempt.start
        is_counted = start.capabilities.stores_failed_attempts or step.retry.tries is None
        return len(self._errors) == 1 and (is_counted or step.failed_attempts == start.retries + 1)

    def _hand_over(self, reported: WaitingStep, delay_s: float | None) -> None:
        """Drops the waiting steps, and ends the attempt with the error of the ``reported`` step."""
        errors, self._errors = self._errors, {}
        for step in errors:
            step.stop_waiting()
            step.forget()
        reported.fail_attempt(errors[reported], delay_s)


def encode_wake_up(attempt: "HandlerAttempt") -> bytes:
    """Returns the field of an Error message that makes any new notification end the backoff."""
    return encode_seen_notifications(attempt) if _asks_for_wake_up(attempt) else b""


def encode_seen_notifications(attempt: "HandlerAttempt") -> bytes:
    """Returns the field of an Error or Suspension message that counts processed notifications."""
    journal = attempt.journal
    seen = journal.received_notifications - len(journal.notifications)
    return wire.number(SEEN_NOTIFICATIONS, seen)


def delays_of(attempt: "HandlerAttempt") -> RetryDelays:
    """Returns an attempt's ``RetryDelays``, which is created when a step first has to wait."""
    steps = attempt.steps
    steps.delays = steps.delays or RetryDelays(attempt)
    return steps.delays


def find_wait_s_max(attempt: "HandlerAttempt", retry: Retry, failures: int) -> float:
    """Returns the longest delay for which a step's failure doesn't end the attempt immediately."""
    steps, journal = attempt.steps, attempt.journal
    if attempt.is_over or not steps.is_single:
        return inf
    server = attempt.start.capabilities
    is_cut_off = journal.is_input_closed and not server.is_worker_connection
    awaits_more = attempt.loop.is_paused or not attempt.awaits_only_running_steps
    if awaits_more and not (server.wakes_on_notifications or is_cut_off):
        return inf  # timers, signals and results would be late
    longest_s = inf if journal.is_rate_limited else 0  # a retry may queue for any length of time
    if retry._is_scheduled_by_server:
        longest_s = inf
    if not server.stores_failed_attempts and retry.tries is not None:
        # This server only counts the invocation's failures since its last new command.
        if failures > 1 and 0 < steps.retried_commands < journal.last_command:
            return inf  # that count has just been reset
        # The count is only accurate if the server schedules either all retries or none.
        longest_s = max(longest_s, retry.delay(retry.tries - 1))
    if longest_s * 1000 > STEP_WAIT_MS:
        return -inf
    return inf if _stays_until_idle(attempt, has_failed=True) else STEP_WAIT_MS / 1000


def _stays_until_idle(attempt: "HandlerAttempt", has_failed: bool) -> bool:
    """Returns whether a long backoff leaves the attempt open for the handler's other results.

    In a pool, a new failure releases the slots immediately, so that failing jobs don't hold up the
    queue. Only an attempt that has been woken during the backoff stays open.
    """
    journal = attempt.journal
    leaves_pools = journal.is_rate_limited or (journal.is_pooled and has_failed)
    return not (leaves_pools or journal.is_input_closed or attempt.awaits_only_running_steps)


def _asks_for_wake_up(attempt: "HandlerAttempt") -> bool:
    # The request also tells the server that a cancelled handler is cleaning up, rather than failing
    # before it can see the cancellation.
    is_needed = attempt.cancellation.is_requested or not attempt.awaits_only_running_steps
    return is_needed and attempt.start.capabilities.wakes_on_notifications
