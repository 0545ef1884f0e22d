"""Executes a step call, handling retries, timeouts, threads and result encoding."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import cache, partial
from math import inf
from typing import TYPE_CHECKING, Any, NoReturn, ParamSpec, TypeVar, cast

from perdure.core.entropy import SystemEntropy
from perdure.core.limits import (
    HANDLER_UNSENT_BYTES_HIGH,
    PERSISTENT_FAILURES,
    STEP_PROGRESS_MS,
    STEP_THREADS_MAX,
    STEP_WAIT_MS,
)
from perdure.core.supervisor_link import request_replacement
from perdure.proto.frames import MessageType
from perdure.proto.step_reports import ATTEMPT, AttemptReport, StepCrash, StepFailure, encode_report
from perdure.proto.supervision import RunningStep
from perdure.sdk import strict_mode
from perdure.sdk.api.middleware import around_steps, wrap_step
from perdure.sdk.errors import (
    Failure,
    NeedsCorrection,
    PauseForPeople,
    RetryLater,
    StepFailed,
    TerminalError,
    UndecodablePayload,
)
from perdure.sdk.options import to_seconds
from perdure.sdk.own_log import log as _log
from perdure.sdk.protocol.journal import Notification
from perdure.sdk.protocol.sizes import check_size
from perdure.sdk.retries import TRIES_OF_MISTAKES
from perdure.sdk.runtime import shutdown, tracing
from perdure.sdk.runtime.causes import (
    drop_failure,
    drop_tracebacks,
    find_fault,
    find_result,
    name_error,
    without_results,
)
from perdure.sdk.runtime.failures import CommandPlace, describe_error, encode_description, log_fault
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.live_steps import KeptResult, LiveStep, LiveSteps
from perdure.sdk.runtime.loop import DurableFuture, HandlerExecutor
from perdure.sdk.runtime.slots import Limit
from perdure.sdk.runtime.step_errors import encode_step_error
from perdure.sdk.runtime.stream_address import StepPieces, step_pieces
from perdure.sdk.runtime.threads import are_computing
from perdure.sdk.serialization.codec_interface import ONE_TYPE, Ambiguous, Codec
from perdure.sdk.serialization.copies import copy_call, find_change
from perdure.sdk.serialization.signature import advise
from perdure.sdk.source_location import describe_function
from perdure.sdk.steps.current_step import executing, running_step
from perdure.sdk.steps.django_connections import is_django_used, run_like_request
from perdure.sdk.steps.once.transactions import Record, Recorded, TasksUnsent, current_record
from perdure.sdk.steps.step_attempt import StepAttempt
from perdure.sdk.steps.step_loops import run_on, step_loops

if TYPE_CHECKING:
    from perdure.sdk.api.steps import Step

# While a worker retries a step locally, it reports the failure at most once per interval, with the
# message truncated to this length.
STEP_FAILURE_REPORT_MS = 60_000
STEP_FAILURE_CHARACTERS_MAX = 500


P = ParamSpec("P")
R = TypeVar("R")
_NOTHING: Any = object()


class StepResult(DurableFuture[R]):
    """The future for a step's result. Cancelling it cancels the step."""

    # The value from this attempt after a serialization round trip. The handler therefore sees the
    # same value as in a replay, without decoding it twice.
    returned: Any = _NOTHING
    read_recorded: "Callable[[StepResult[R], Notification], R] | None" = None

    def receive(self, notification: Notification) -> None:
        """Resolves the future once the server has recorded the step's result."""
        if self.returned is _NOTHING:
            assert self.read_recorded is not None, "the step has set it"
            self.settle(partial(self.read_recorded, self), notification)
        elif not self.done():
            self.set_result(self.returned)

    def cancel(self, msg: Any = None) -> bool:
        if not super().cancel(msg):
            return False
        invocation = self.durable_loop.invocation
        if invocation is not None:  # otherwise the attempt is over, and the step keeps running
            assert self.completion is not None
            invocation.steps.drop(self.completion)
        return True


class StepExecution:
    """One call of a step, including all of its retries in this process.

    An execution can outlive the invocation's attempt, for example if the connection breaks. The
    next attempt may reach the same call with the same history. That attempt then adopts this
    execution instead of running the step twice.
    """

    # Class-level defaults, which most executions never change.
    started_at_ms = slot_taken_at_ms = _retried_at_ms = 0
    failed_attempts = 0  # includes attempts in other processes
    retry_at_ms = 0
    is_awaiting_retry = False
    _not_due: BaseException | None = None  # a placeholder for the error of an earlier attempt
    give_up_at_ms = 0  # the deadline from ``Retry(total=...)``, or 0
    awaited_limit: Limit | None = None
    progress: bytes | None = None
    failure: StepFailure | None = None
    _failure_at_ms = 0
    _is_cancelled = False
    _is_progress_due = False
    _attempt: StepAttempt | None = None
    _live: LiveSteps | None = None
    _record: Record | None = None  # the database record of a `once` step's latest attempt
    _may_have_run = False  # true if an earlier attempt may have run this `once` step

    def __init__(
        self,
        invocation: HandlerAttempt,
        result: StepResult[Any],
        step: "Step[Any, Any]",
        call: partial[Any],
        codec: Codec,
        has_copies: bool,
    ) -> None:
        assert result.completion is not None
        self.completion = result.completion
        self.result = result
        self.name = step.name
        self.place = invocation.journal.last_place
        self._number = invocation.journal.last_command
        self._start = start = invocation.start
        self.history = start.seed, invocation.history_hash
        self._invocation = invocation  # the attempt that is waiting for the result
        self._step = step
        self._call = call
        self._given = call  # with copies of the arguments, for one attempt
        self._before: partial[Any] | None = None  # a second copy, to detect mutations
        self._codec = codec
        self._has_copies = has_copies
        self._context = copy_context()  # the handler's context variables
        # A stream outlives its run, so include the run number to keep chunk names unique.
        number = self.completion if start.run is None else start.run.number << 32 | self.completion
        self._pieces = StepPieces(number, invocation.steps.streams, invocation.payloads)
        self._task: asyncio.Task[None] | None = None
        self.outcome: bytes | Failure | None = None
        self._early: Callable[[], Any] | None = None  # reproduces the outcome of an inline call
        if step.is_once:  # it starts only after its announcement is recorded
            self._may_have_run = invocation.journal.has_completion(self.completion - 1)
        live = invocation.steps.live
        earlier = live.steps.get(self.completion) if live is not None else None
        if earlier is not None and earlier.history != self.history:
            earlier.cancel()  # its arguments may differ, so it must end before this one starts

    @property
    def is_running(self) -> bool:
        return self.outcome is None

    @property
    def is_queued(self) -> bool:
        attempt = self._attempt
        return bool(self.awaited_limit and attempt and not attempt.has_begun_in_thread)

    @property
    def blocked_limits(self) -> list[Limit]:
        attempt, slots = self._attempt, self._invocation.slots
        if attempt is None or slots is None or not attempt.is_awaiting_invocation:
            return []
        return slots.limits(_runs_in_thread(self._step))

    @property
    def invocation(self) -> HandlerAttempt:
        return self._invocation

    @property
    def invocation_id(self) -> str:
        return self._start.name

    @property
    def idempotency_key(self) -> str:
        return f"{self._start.name}-{self._start.seed:x}-{self.completion}"

    @property
    def stop_grace_s(self) -> float:
        return to_seconds("stop_grace", self._step.options.stop_grace)

    def start(self, invocation: HandlerAttempt) -> None:
        live = invocation.hold_live_steps()
        earlier = live.steps.get(self.completion)
        steps = invocation.steps
        if earlier or steps.failed_attempts or steps.crash or steps.retried_commands:
            self._inherit_failed_attempts(earlier)
        # An earlier attempt has already started this step, so reuse its execution or its result.
        if earlier is not None and (earlier.is_running or earlier.outcome is not None):
            if earlier.outcome is None:
                earlier.failed_attempts = self.failed_attempts
                cast("StepExecution", earlier)._adopt(invocation)
            else:
                loop = asyncio.get_running_loop()
                loop.call_soon(invocation.end_step, self.completion, earlier.outcome)
            self._live = live
            return
        live.steps[self.completion], self._live = self, live
        if self.completion in steps.progress:
            try:
                self.progress = invocation.payloads.decode(steps.progress[self.completion].value)
            except UndecodablePayload as error:
                asyncio.get_running_loop().call_soon(self.fail_attempt, error, None)
                return
        if self._has_copies:
            self._copy_arguments()
        is_quick = self._step.is_quick and not tracing.is_used() and not around_steps
        is_quick = is_quick and _on_running is None and invocation.steps.crash is None
        if is_quick and invocation.slots is not None and invocation.slots.is_limited:
            is_quick = False  # it may have to wait for a slot
        if self.failed_attempts:
            is_quick = False  # it may have to wait for its delay or a permit
        if not is_quick or not self._context.run(self._end_at_once):
            self.started_at_ms = invocation.clock.now_ms()
            self._task = asyncio.get_running_loop().create_task(self._run(), context=self._context)

    def _inherit_failed_attempts(self, earlier: LiveStep | None) -> None:
        """Restores the step's failure count and retry time from earlier attempts.

        The server and this process may have different counts, in which case the highest is used.
        """
        steps, counts = self._invocation.steps, [0]
        stored = steps.failed_attempts.get(self.completion)
        if stored is not None and stored.name == self.name:
            self.failed_attempts = stored.count
            if self._invocation.keeps_retry_times:
                self.retry_at_ms = stored.retry_at_ms
        if earlier is not None and earlier.name == self.name:
            counts.append(earlier.failed_attempts)
            if earlier.failed_attempts > self.failed_attempts:
                self.retry_at_ms = earlier.retry_at_ms
        if (crash := self._find_crash()) is not None:
            counts.append(crash.attempts)
        if self._number <= steps.retried_commands:
            counts.append(self._start.retries)
        if max(counts) > self.failed_attempts:
            self._count_failure(max(counts))

    def _find_crash(self) -> StepCrash | None:
        crash = self._invocation.steps.crash
        if crash is not None and (crash.completion, crash.name) == (self.completion, self.name):
            return crash
        return None

    def _count_failure(self, attempt: int) -> None:
        """Records that attempt number ``attempt`` has failed, and notifies the invocation.

        The step's failure count never decreases.
        """
        self.failed_attempts = max(self.failed_attempts, attempt)
        self._invocation.on_failed_attempts(self, self._number)

    def _adopt(self, invocation: HandlerAttempt) -> None:
        """Attaches this running step to a later attempt of its invocation."""
        self._invocation = invocation
        self._pieces.streams = invocation.steps.streams
        if self.progress is not None:
            invocation.on_progress(self, self.progress)

    def cancel(self) -> None:
        """Asks the step's function to stop.

        The step is listed in ``LiveSteps.stopping`` until the function has ended or been abandoned.
        """
        live, task = self._live, self._task
        assert live is not None, "only live steps are cancelled"
        if task is not None and not task.done() and not self._is_cancelled:
            self._is_cancelled = True
            live.stopping.append(self)
            if getattr(asyncio._get_running_loop(), "is_paused", False):  # in a handler's thread
                task.get_loop().call_soon_threadsafe(self._interrupt, live, task)
            else:
                self._interrupt(live, task)
        live.remove(self)

    def withdraw(self) -> None:
        assert self._live is not None and self._attempt is not None, "it is queued"
        self._attempt.withdraw()
        self.stop_waiting()
        self._live.remove(self)

    def stop_waiting(self) -> None:
        live, task = self._live, self._task
        assert live is not None and task is not None, "it waits in its task"
        self._is_cancelled = True
        task.add_done_callback(partial(self._on_stopped, live))
        task.cancel()

    def when_ended(self, callback: Callable[[], None]) -> None:
        if self._task is None:
            callback()
        else:
            self._task.add_done_callback(lambda _: callback())

    def _interrupt(self, live: LiveSteps, task: "asyncio.Task[None]") -> None:
        task.add_done_callback(partial(self._on_stopped, live))
        if self._attempt is None or not self._attempt.stop(asyncio.CancelledError()):
            task.cancel()
            timer = task.get_loop().call_later(self.stop_grace_s, self._give_up_waiting, live, task)
            task.add_done_callback(lambda _: timer.cancel())

    def _on_stopped(self, live: LiveSteps, task: "asyncio.Task[None]") -> None:
        if task.cancelled():
            drop_failure(task)
        live.on_stopped(self)

    def _give_up_waiting(self, live: LiveSteps, task: "asyncio.Task[None]") -> None:
        self.on_abandoned()
        task.add_done_callback(lambda _: self.on_abandoned_end())
        live.on_stopped(self)

    def on_abandoned(self) -> None:
        _log.error(
            "step %s of %s was told to stop %g s ago and is still running, so it is abandoned and "
            "may overlap later work. Check current_step().is_cancelled in it, or use process=True "
            "(%s)",
            *(
                self.name,
                self._start.name,
                self.stop_grace_s,
                describe_function(self._step.function),
            ),
        )
        request_replacement(f"step {self.name} was abandoned")
        if (slots := self._invocation.slots) is not None:
            slots.abandoned[self.name] += 1

    def on_abandoned_end(self) -> None:
        if (slots := self._invocation.slots) is not None:
            slots.abandoned[self.name] -= 1

    def on_progress(self, content: bytes) -> None:
        self.progress = content
        if not self._is_progress_due and self._task is not None:
            self._is_progress_due = True
            self._task.get_loop().call_soon_threadsafe(self._pass_on_progress)

    def _pass_on_progress(self) -> None:
        self._is_progress_due = False
        attempt = self._live.attempt if self._live is not None else None
        is_current = self._task is not None and not self._task.done() and not self._is_cancelled
        if attempt is not None and self.progress is not None and is_current:
            attempt.on_progress(self, self.progress)

    def _copy_arguments(self) -> None:
        step = self._step
        self._given = copy_call(self._call, has_values=step.has_values, scope=step.scope)
        if strict_mode.is_enabled:  # during development and in tests
            self._before = copy_call(self._given, has_values=step.has_values, scope=step.scope)

    def keep(self) -> None:
        loop = self._invocation.loop.outer
        if self._invocation.has_ended or loop is None:
            self.forget()
        elif (live := self._live) is not None:
            # After an adoption, the live step is the adopted execution rather than ``self``.
            step = live.steps.get(self.completion)
            if isinstance(step, StepExecution) and (step is self or not step.is_running):
                live.steps[self.completion] = KeptResult(step, live, loop)

    def forget(self) -> None:
        live = self._live
        step = live.steps.get(self.completion) if live is not None else None
        # After an adoption, the live step is the adopted execution rather than ``self``.
        if live is not None and step is not None and (step is self or not step.is_running):
            live.remove(step)

    def _end_at_once(self) -> bool:
        """Runs a simple synchronous step inline, to avoid the overhead of an asyncio task.

        ``Step.is_quick`` says which steps qualify. Returns True if the step has completed.

        Returns False if the function raises or its result can't be serialized. The outcome is then
        saved in ``self._early``, and the caller starts a task to handle the failure as usual.
        """
        self._begin_try(self.failed_attempts + 1)
        try:
            value = self._given()
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # bulkhead: see _try
            self._early = partial(_raise, error)
            return False
        try:
            codec = self._codec
            if type(value) is codec.plain:
                content, returned = codec.write(value), value
            else:
                content, returned = codec.record(value)
            outcome = self._invocation.payloads.encode(content)
            if self._before is not None or len(content) > HANDLER_UNSENT_BYTES_HIGH:
                outcome, returned = self._encode_checked(value)
        except Exception:  # bulkhead: _encode reports the reason
            self._early = lambda: value
            return False
        running_step.set(None)
        self.outcome, self.result.returned = outcome, returned
        self._invocation.end_step(self.completion, outcome)
        return True

    def _begin_try(self, tries: int) -> None:
        """Sets up the context variables for attempt number ``tries`` of the step.

        One variable holds the value of ``current_step()``, and another tracks what the step writes
        to streams. For a ``once`` step, a third holds the ``Record`` used to store its result.
        """
        retry = self._step.options.retry
        step_pieces.set(self._pieces)
        self._pieces.begin_try()
        is_last = retry.tries is not None and tries >= retry.tries
        attempt = StepAttempt(self, tries, is_last)
        running_step.set(attempt)
        if self._step.is_once:
            id = f"{self._start.name}/{self._start.seed:x}/{self.completion}"
            record = Record(id, self.name, self._encode_in_transaction, attempt.begin_commit)
            earlier, self._record = self._record, record
            record.may_be_committed = earlier.may_be_committed if earlier else self._may_have_run
            current_record.set(record)
        on_try(self._start.name, self.name)

    async def _run(self) -> None:
        _running.add(self)
        try:
            outcome = await self._try_until_done()
        finally:
            _running.discard(self)
            running_step.set(None)  # breaks a reference cycle through this object's context
        if self._is_cancelled:
            return
        self.outcome = outcome
        if self._invocation.is_over and (outcome is not None or self.failed_attempts):
            self.keep()
        elif outcome is None:
            self.forget()
        else:
            self._invocation.end_step(self.completion, outcome)

    async def _try_until_done(self) -> bytes | Failure | None:
        """Runs the step with retries, and returns its encoded result or its final failure.

        Returns None if there is nothing to record, for example because the step was cancelled or
        the server will schedule its next attempt.
        """
        options, retry = self._step.options, self._step.options.retry
        crash = self._find_crash() if self.failed_attempts else None
        if crash and self._fails_by_crashing and retry.tries and crash.attempts >= retry.tries:
            return self._give_up(crash.attempts, f"its process {crash.cause}")
        if self.failed_attempts and not await self._wait_for_retry(None):
            return None
        while True:
            tries = self.failed_attempts + 1
            raised: BaseException | None = None
            earlier_signals = shutdown.signal_count
            if self._early is None:
                self._begin_try(tries)
            try:
                value = await (self._try_traced() if tracing.is_used() else self._try())
                if self._pieces.writers:
                    await self._pieces.close_writers()
            except (asyncio.CancelledError, GeneratorExit, KeyboardInterrupt):
                raise
            except BaseException as caught:  # bulkhead: even a Rust panic is retried
                raised = caught
                if self._is_cancelled or await self._hand_over(caught, earlier_signals):
                    return None
                self._report_attempt(caught)
                delay_s, wait_s, is_last = self._plan_retry(caught, tries)
                cause = self._pause_if_in_doubt(caught, is_last)
                result = find_result(cause, options.final, is_replayed=False)
                if result is not None:
                    return encode_step_error(result, self._invocation.payloads)
                error = without_results(cause, options.final, is_replayed=False)
                fault = find_fault(error)
                if retry.is_mistake(fault) and (is_last or tries >= TRIES_OF_MISTAKES):
                    error = fault = self._ask_for_correction(error, tries)
                is_last = is_last and not isinstance(fault, PauseForPeople | TasksUnsent)
                subject = f"step {self.name} of {self._invocation.description}"
                is_passing = tries == 1 and not is_last
                log_fault(subject, error, is_passing=is_passing, is_last=is_last, attempt=tries)
                self._invocation.on_step_error(fault)
                if is_last:
                    return self._give_up(tries, name_error(fault), fault)
                self.retry_at_ms = self._invocation.clock.now_ms() + round(wait_s * 1000)
                self._count_failure(tries)
                is_for_server = isinstance(fault, PauseForPeople) or self._is_for_server(delay_s)
                if is_for_server and self._invocation.steps.is_single:
                    self.fail_attempt(error, wait_s)
                    return None
                if not await self._wait_for_retry(error, wait_s):
                    return None
                self._copy_arguments()
            else:
                return None if self._is_cancelled else self._encode(value)
            finally:
                if raised is not None:
                    drop_tracebacks(raised)

    async def _hand_over(self, error: BaseException, earlier_signals: int) -> bool:
        """Hands the step over to another worker if a shutdown caused ``error``.

        In that case, this waits for the invocation's other steps, ends the invocation's attempt and
        returns True. The step will run again, and the error doesn't count as a failure.
        """
        if not await shutdown.has_caused(error, earlier_signals):
            return False
        _log.warning(
            "step %s of %s was interrupted by a shutdown and will run again: %s",
            *(self.name, self._invocation.description, describe_error(error)),
        )
        assert self._live is not None, "the step has started"
        await shutdown.wait_for_other_steps(self, self._live)
        self.forget()
        self._invocation.stop()
        return True

    def _is_for_server(self, delay_s: float) -> bool:
        """Returns whether the next retry should be scheduled by the server, not by this worker.

        In general, the worker waits out short delays itself and leaves long ones to the server.
        """
        if self._invocation.is_over:
            return False  # only the next attempt can report the failure
        if self._invocation.journal.is_rate_limited:
            delay_s = inf  # the retry may have to queue for any length of time
        retry = self._step.options.retry
        if self._start.attempts_report is None and retry.tries is not None:
            # This server only counts the invocation's failures since its last new command.
            steps, journal = self._invocation.steps, self._invocation.journal
            if self.failed_attempts > 1 and 0 < steps.retried_commands < journal.last_command:
                return False  # that count has just been reset
            # The count is only accurate if the server schedules either all retries or none.
            delay_s = max(delay_s, retry.delay(retry.tries - 1))
        return delay_s * 1000 > STEP_WAIT_MS

    async def _wait_for_retry(self, error: BaseException | None, wait_s: float = 0) -> bool:
        """Waits until the step may be retried in this process.

        Returns False if the invocation's attempt has ended. ``error`` is the step's latest error,
        or None if the failure happened in an earlier attempt of the invocation.
        """
        from perdure.sdk.runtime.retry_delays import RetryDelays  # rarely needed

        invocation, steps = self._invocation, self._invocation.steps
        if invocation.is_over:
            return False
        if (reason := error) is None:
            wait_s = (self.retry_at_ms - invocation.clock.now_ms()) / 1000
            message = f"step {self.name} is waiting for its next attempt"
            reason = self._not_due = RetryLater(0, message)
        else:
            self._report_failure(reason, self.failed_attempts)
        steps.delays = steps.delays or RetryDelays(invocation, STEP_WAIT_MS)
        with steps.delays.waiting(self, reason):
            if error is not None or wait_s > 0:
                await pause(wait_s, self._step, self.failed_attempts, reason)
            if invocation.journal.is_pooled:
                await self._wait_for_permit(error)
            await self._wait_if_expired(reason)
            if invocation.is_draining:
                await asyncio.Event().wait()  # blocks until the attempt ends and cancels this task
        self._retried_at_ms = invocation.clock.now_ms()
        return not invocation.is_over

    async def _wait_for_permit(self, error: BaseException | None) -> None:
        """Waits until rate limits allow the step to be retried.

        The limits come from the invocation's pools. The wait ends early if the invocation's attempt
        ends.
        """
        from perdure.sdk.runtime.retry_permits import RetryPermits  # rarely needed

        reason = error or RetryLater(0, f"step {self.name} is waiting for a pool's rate limit")
        end_attempt = partial(self.fail_attempt, reason, 0)
        steps = self._invocation.steps
        steps.permits = steps.permits or RetryPermits(self._invocation)
        await steps.permits.wait(self.name, self.failed_attempts, error is None, end_attempt)

    async def _wait_if_expired(self, error: BaseException) -> None:
        """Holds back a retry if the invocation's deadline has passed.

        The step waits for the server's cancellation, which may arrive late. If no more messages can
        arrive from the server, the invocation's attempt fails with ``error``.
        """
        while self._invocation.expects_cancel:
            if self._invocation.journal.is_input_closed:  # only a new attempt can be cancelled
                self.fail_attempt(error, 0)
            await asyncio.sleep(STEP_PROGRESS_MS / 1000)

    def _plan_retry(self, error: BaseException, tries: int) -> tuple[float, float, bool]:
        """Decides whether and when to retry a step that has failed ``tries`` times.

        Returns a tuple of the delay in seconds, the same delay with jitter added, and whether the
        step has run out of retries.
        """
        retry, fault = self._step.options.retry, find_fault(error)
        delay_s = wait_s = fault.seconds if isinstance(fault, RetryLater) else retry.delay(tries)
        if retry.jitter:
            wait_s += SystemEntropy().jitter(delay_s * retry.jitter)
        is_late = 0 < self.give_up_at_ms < self._invocation.clock.now_ms() + wait_s * 1000
        return delay_s, wait_s, is_late or (retry.tries is not None and tries >= retry.tries)

    def _give_up(self, tries: int, reason: str, cause: BaseException | None = None) -> Failure:
        error = StepFailed(f"{self._describe_failures(tries)}: {reason}")
        error.__cause__ = cause
        return encode_step_error(error, self._invocation.payloads)

    def _pause_if_in_doubt(self, error: BaseException, is_last: bool) -> BaseException:
        """Prevents a ``once`` step from failing permanently when it may have committed.

        If ``error`` would cause such a failure, returns a ``NeedsCorrection`` error to pause the
        invocation instead. Otherwise, returns ``error``. An explicit ``TerminalError`` is never
        replaced.
        """
        record = self._record
        if record is None or not (record.is_used and record.may_be_committed):
            return error
        if isinstance(error, TerminalError | PauseForPeople | TasksUnsent):
            return error
        if not is_last and find_result(error, self._step.options.final, is_replayed=False) is None:
            return error
        made = NeedsCorrection(
            f"step {self.name} may have committed, and its row couldn't be read: "
            f"{describe_error(error)}. Resume the invocation when the database is available"
        )
        made.__cause__ = error
        return made

    @property
    def _fails_by_crashing(self) -> bool:
        """True if repeated crashes can fail the step permanently.

        This never applies to a ``once`` step, which may have committed just before the crash.
        """
        return self._step.options.retry.tries is not None and not self._step.is_once

    def describe_attempt(self) -> RunningStep:
        assert self._attempt is not None, "its function is running"
        retry, attempt = self._step.options.retry, self._attempt
        return RunningStep(
            invocation=self._start.name,
            completion=self.completion,
            name=self.name,
            attempts=attempt.attempt,
            has_limit=self._fails_by_crashing,
            retry_ms=0 if attempt.is_last_attempt else round(retry.delay(attempt.attempt) * 1000),
        )

    def _report_attempt(self, error: BaseException | None) -> None:
        """Queues a report of the latest attempt for the server's attempt history."""
        from perdure.sdk.runtime.attempt_reports import complete_report  # rarely needed

        invocation, attempt = self._invocation, cast("StepAttempt", running_step.get())
        if self._live is None or not invocation.has_attempt_history:
            return
        logs = ""
        if error is not None and (tail := invocation.logs or attempt.logs) is not None:
            logs = tail.for_step(self.completion, attempt.logs).text()
        started_at_ms = max(self.started_at_ms, self._retried_at_ms, self.slot_taken_at_ms)
        period = started_at_ms, invocation.clock.now_ms()
        report = AttemptReport(self.completion, self.name, attempt.attempt, *period, error is None)
        self._live.add_attempt(complete_report(report, invocation, error, logs))

    def _report_failure(self, error: BaseException, tries: int) -> None:
        """Tells the server about the latest error of a step that keeps failing.

        The server wouldn't otherwise know, because the step is being retried within this process.
        At most one report is sent every ``STEP_FAILURE_REPORT_MS``.
        """
        now_ms = self._invocation.clock.now_ms()
        if tries >= PERSISTENT_FAILURES and now_ms - self._failure_at_ms >= STEP_FAILURE_REPORT_MS:
            payloads = self._invocation.payloads
            message = encode_description(error, payloads, STEP_FAILURE_CHARACTERS_MAX)
            self.failure = StepFailure(self.name, tries, message.encode(errors="replace").decode())
            self._failure_at_ms = now_ms
            self._invocation.report_steps()

    def _describe_failures(self, tries: int) -> str:
        return f"step {self.name} failed {'once' if tries == 1 else f'{tries} times'}"

    def _ask_for_correction(self, error: BaseException, tries: int) -> NeedsCorrection:
        """Builds the error that pauses the invocation after an unexpected exception in the step.

        An exception that isn't listed in ``Retry(on=...)`` is treated as a bug to be fixed.
        """
        made = NeedsCorrection(
            f"{self._describe_failures(tries)}: {describe_error(error)}. This error isn't "
            "listed in Retry(on=...), so it is treated as a bug. Fix the code, then resume the "
            "invocation"
        )
        made.__cause__ = error
        return made

    def _try_traced(self) -> Awaitable[Any]:
        return tracing.trace_step(self.name, self._try)

    async def _try(self) -> Any:
        step, options = self._step, self._step.options
        attempt = self._attempt = cast("StepAttempt", running_step.get())
        has_limits = options.timeout is not None or options.stall_timeout is not None
        if has_limits:
            attempt.limit(options.timeout, options.stall_timeout)
        slots = self._invocation.slots
        in_thread = _runs_in_thread(step)
        turn = slots.request(in_thread, self._start.id) if slots is not None else None
        try:
            if slots is not None and turn is not None:
                self._set_awaited_limit(slots.full_limit)
                await turn
                self._set_awaited_limit(None)
            _trying.add(self)
            if _on_running is not None:
                _on_running([each.describe_attempt() for each in _trying])
            if self._early is not None:
                early, self._early = self._early, None
                value = early()
            elif step.function is step.process_function:  # not replaced by a test
                from perdure.sdk.steps.step_process import run_in_process  # it needs Unix

                in_process = partial(run_in_process, attempt, step, self._given, run_async)
                value = await self._wrap(in_process, is_async=True)()
            elif in_thread:
                function = self._wrap(self._given) if around_steps else self._given
                if slots is not None and slots.threads.is_oversubscribed:
                    function = self._queue_for_thread(slots.threads, attempt, function)
                value = await attempt.run_in_thread(function)
            elif around_steps:
                value = self._wrap(self._given, is_async=step.is_coroutine_function)()
            else:
                value = self._given()
            # A wrapper or a callable object may be a plain function and still return a coroutine.
            if not inspect.iscoroutine(value):
                return value
            if has_limits or step.is_once:
                return await attempt.run_in_task(run_async(value))
            return await run_async(value)
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if self._is_cancelled or task is None or task.cancelling():
                raise
            raise RuntimeError("something that the step was awaiting was cancelled") from error
        finally:
            attempt.close()
            self._attempt = self.awaited_limit = None
            _trying.discard(self)
            if _on_running is not None:
                _on_running([each.describe_attempt() for each in _trying])
            if slots is not None:
                slots.release(in_thread, turn)

    def _wrap(self, function: Callable[[], Any], *, is_async: bool = False) -> Callable[[], Any]:
        """Wraps ``function`` in any registered step middleware."""
        if not around_steps:
            return function
        assert self._attempt is not None, "an attempt has begun"
        return wrap_step(self._invocation, self._attempt, function, is_async=is_async)

    def _queue_for_thread(
        self, threads: Limit, attempt: StepAttempt, function: Callable[[], Any]
    ) -> Callable[[], Any]:
        """Marks the step as waiting for a thread, and returns a wrapper to submit to the pool.

        The wrapper clears the mark and then calls ``function``.
        """
        loop = asyncio.get_running_loop()

        def on_begun() -> None:
            if self._attempt is attempt:
                self._set_awaited_limit(None)

        def run() -> Any:
            loop.call_soon_threadsafe(on_begun)
            return function()

        self._set_awaited_limit(threads)
        return run

    def _set_awaited_limit(self, limit: Limit | None) -> None:
        self.awaited_limit = limit
        if limit is None:
            self.slot_taken_at_ms = self._invocation.clock.now_ms()
        self._invocation.update_report()

    def fail_attempt(self, error: BaseException, delay_s: float | None) -> None:
        """Fails the invocation's attempt with the step's error, leaving the retry to the server."""
        if self.progress is not None:
            self._invocation.on_progress(self, self.progress)
        self.forget()
        if error is self._not_due and self._invocation.has_attempt_history:
            report = AttemptReport(self.completion, is_pending=True)
            self._invocation.send_frame(ATTEMPT, encode_report(report))
        command = CommandPlace(self._number, self.name, MessageType.RUN_COMMAND)
        self._invocation.fail_step(self.completion, error, delay_s, command)

    def _encode(self, value: Any) -> bytes | None:
        """Serializes the step's result.

        If serialization fails, this returns None and pauses the invocation, because a retry would
        repeat the step's side effects. A success after failed attempts is reported to the server's
        attempt history.
        """
        try:
            if isinstance(value, Recorded):
                content = value.content
            else:
                content, self.result.returned = self._encode_checked(value)
        except Exception as error:  # bulkhead: pauses the invocation and reports it
            fault = self._ask_for_result("has run, but", error)
            log_fault(self._start.name, fault)
            self._report_attempt(fault)
            self.fail_attempt(fault, None)
            return None
        if self.failed_attempts:
            self._report_attempt(None)
        return content

    def _encode_in_transaction(self, value: Any) -> bytes:
        """Serializes a ``once`` step's result. If that fails, the transaction is rolled back."""
        try:
            return self._encode_checked(value)[0]
        except Exception as error:  # bulkhead: pauses the invocation and reports it
            raise self._ask_for_result("was rolled back:", error) from None

    def _ask_for_result(self, outcome: str, error: Exception) -> NeedsCorrection:
        return NeedsCorrection(
            f"step {self.name} ({describe_function(self._step.function)}) {outcome} {error}. Then "
            f"resume the invocation, which runs it again ({self.place})"
        )

    def _encode_checked(self, value: Any) -> tuple[bytes, Any]:
        """Validates and serializes the step's result.

        Returns the bytes to record, and the value that they deserialize to.

        Raises:
            ValueError: The result isn't serializable, or the step has modified an argument.
            NeedsCorrection: The result is too large.
        """
        if self._before is not None and (changed := find_change(self._before, self._given, value)):
            raise ValueError(
                f"it modified {changed}, which the handler won't see. Steps receive copies of "
                "their arguments, because they are skipped on replay. Return the new value instead"
            )
        try:
            written, returned = self._codec.record(value)
            content = self._invocation.payloads.encode(written)
        except Exception as error:  # bulkhead: codecs and classes may run the program's code
            usual = "Return a JSON-serializable value that matches the return annotation"
            advice = advise(
                self._step.function, ONE_TYPE if isinstance(error, Ambiguous) else usual
            )
            raise ValueError(f"its result can't be serialized: {error}. {advice}") from error
        check_size(content, "its result")
        return content, returned


def _runs_in_thread(step: "Step[Any, Any]") -> bool:
    is_plain = step.options.thread and not step.is_coroutine_function
    return is_plain and step.function is not step.process_function


def _raise(error: BaseException) -> NoReturn:
    raise error


_running = set[StepExecution]()
_trying: set[StepExecution] = executing
_on_running: Callable[[list[RunningStep]], None] | None = None


def watch_running(on_running: Callable[[list[RunningStep]], None]) -> None:
    """Registers a callback to receive the running steps whenever one starts or finishes."""
    global _on_running
    _on_running = on_running


async def pause(seconds: float, step: "Step[Any, Any]", tries: int, error: BaseException) -> None:
    """Waits before retrying a step that has failed ``tries`` times. Tests patch this."""
    await asyncio.sleep(seconds)


async def run_async(work: Coroutine[Any, Any, Any]) -> Any:
    """Runs an async step's coroutine and returns its result.

    The coroutine runs on the current event loop, unless the ``step_loops`` dictionary names a
    separate loop for steps. If Django is in use, its database connections are managed as in a
    request. Tests replace this function.
    """
    if is_django_used():
        work = run_like_request(work)
    if step_loops and (loop := step_loops.get(asyncio.get_running_loop())) is not None:
        return await run_on(loop, work)
    return await work


def on_try(invocation: str, step: str) -> None:
    """A test hook, called with the invocation's ID before each step attempt."""


def are_running() -> bool:
    """Returns whether any step or synchronous handler is executing in this process."""
    return bool(_trying) or are_computing()


def reload_functions() -> None:
    """Updates unfinished step calls after a test has replaced a step's function.

    Each call switches to the new function at its next retry.
    """
    for work in [*_running]:
        if (function := work._step.function) != work._call.func:
            work._call = partial(function, *work._call.args, **work._call.keywords)
            work._copy_arguments()


def end_all() -> None:
    """Stops all steps on the running event loop, as if the process had exited."""
    loop = asyncio.get_running_loop()
    for work in [*_running]:
        if work._task is not None and work._task.get_loop() is loop:
            work._is_cancelled = True
            work._task.cancel()


@cache
def _threads() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(STEP_THREADS_MAX, "perdure-library")


class _ThreadsOfSteps(HandlerExecutor):
    def submit(self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> "Future[R]":
        return _threads().submit(fn, *args, **kwargs)


IN_HANDLER = _ThreadsOfSteps()
"""An executor that runs functions inline in a handler, but in threads within a step."""
