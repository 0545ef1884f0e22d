"""Runs one attempt of an invocation, by connecting the journal to the handler's event loop.

``HandlerAttempt.feed`` receives bytes from the server. ``HandlerAttempt.drive`` then runs the
handler until all tasks are waiting, delivers the next result or signal, and repeats. Finally, new
steps are started and new journal entries are sent.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from math import inf
from random import Random  # noqa: TID251 - only a type
from typing import TYPE_CHECKING, Any, NoReturn

from perdure.core.clock import Clock
from perdure.core.limits import STEP_LASTING_MS, STEP_PROGRESS_MS
from perdure.proto.frames import MessageType, encode_frame
from perdure.proto.step_reports import (
    ATTEMPT,
    NO_STEPS,
    REPORT,
    FailedAttempts,
    StepProgress,
    StepReport,
    decode_report,
    encode_report,
)
from perdure.proto.worker_slots import RECALLED
from perdure.sdk.errors import (
    AttemptOver,
    Failure,
    JournalMismatch,
    OutsideHandler,
    PauseForPeople,
    TerminalError,
)
from perdure.sdk.protocol import commands, wire
from perdure.sdk.protocol.commands import CANCEL_SIGNAL
from perdure.sdk.protocol.journal import Journal, Notification, Start
from perdure.sdk.protocol.output import ClosedOutput, Output
from perdure.sdk.runtime.awaited import log_unawaited, warn_of_unawaited
from perdure.sdk.runtime.causes import drop_tracebacks, find_fault
from perdure.sdk.runtime.failures import (
    FAILED,
    MISMATCH,
    PROTOCOL_VIOLATION,
    CommandPlace,
    encode_error,
    encode_fault,
    log_fault,
)
from perdure.sdk.runtime.labels import LabelState
from perdure.sdk.runtime.live_steps import LiveStep, LiveSteps, Registry, make_report
from perdure.sdk.runtime.loop import DurableFuture, DurableLoop
from perdure.sdk.runtime.payloads import UNCHANGED, Payloads
from perdure.sdk.runtime.pool_holds import hold_pool
from perdure.sdk.runtime.runs import encode_ending, enter_part
from perdure.sdk.runtime.slots import HandlerSlots
from perdure.sdk.runtime.step_table import StepTable
from perdure.sdk.runtime.waiting import Condition, encode_suspension, find_condition, mark_needed
from perdure.sdk.source_location import find_raising_line

if TYPE_CHECKING:
    from perdure.sdk.runtime.log_tail import LogTail
    from perdure.sdk.runtime.observer import Observer

# The server is notified immediately of a sleep longer than this, the default inactivity timeout.
LONG_TIMER_MS = 60_000
# A synchronous handler suspends after waiting this long, to free its thread.
THREAD_WAIT_MS = 1_000
# Each report of failed attempts becomes a log record, so these reports are rate-limited: an initial
# burst, and then one per interval.
COUNT_REPORTS_BURST = 10
COUNT_REPORT_INTERVAL_MS = 1_000


Read = Callable[[Notification], Any]
"""A function that decodes a notification, and returns its value or raises its error."""

# Building a report visits every running step. If more than a few are running, the report is delayed
# so that it covers several results.
_FEW_STEPS = 8
_WIDE_REPORT_DELAY_S = 0.05
_OUTDATED = StepReport(since_ms=-1)
"""A sentinel for ``_reported`` that forces the next step report to be sent.

It is used when the server's copy may be stale, for example if it is from an earlier attempt.
"""


class HandlerAttempt:
    """Runs one attempt of an invocation.

    The ``main`` argument is an async function that calls the handler and returns its encoded
    result.
    """

    # These are class-level defaults, because most attempts never change them.
    slots: HandlerSlots | None = None  # limits the concurrency of its steps
    on_end: Callable[[Any], None] | None = None  # called with the handler's task once all tasks end
    observer: "Observer | None" = None  # set in a replay that is being inspected
    labels: LabelState | None = None
    logs: "LogTail | None" = None  # created by the first log record, if log capture is enabled
    is_draining = False  # the process is shutting down, so failed steps aren't retried here
    _reported = NO_STEPS  # the last step report that the server received
    _report_timer: asyncio.Handle | None = None
    _report_due_at = inf  # uvloop's handles for delays below 1 ms have no `when`
    _progress_sent_at = -inf
    _counts_due_at = -inf  # rate limiter state for reports of failed attempts
    _is_count_due = False
    _long_timer = -1  # the completion id of the latest timer longer than ``LONG_TIMER_MS``
    part_seed: int | None = None  # overrides the random seed in the Start message
    part_id = b""  # overrides the invocation's id in awakeables
    # The input declaration for the next run. It is set only if the handler continues as new.
    next_declaration: str | None = None
    appends: set[int] | None = None  # the completion ids of unfinished `stream` calls
    undone: tuple[tuple[int, int], ...] = ()  # the ranges that sagas compensated; see ``Ending``
    shields = 0  # the number of sagas that are compensating
    _holds_cancel = False  # a cancellation is deferred until those sagas finish
    _cancels_seen = 0  # cancel signals, including any that earlier runs received
    _received: Counter[int | str] | None = None  # signals that were delivered, by name

    def __init__(
        self,
        main: Callable[["HandlerAttempt"], Coroutine[Any, Any, bytes]],
        version: int,
        output: Output,
        clock: Clock,
        payloads: Payloads = UNCHANGED,
        live_steps: Registry | None = None,
    ) -> None:
        """Creates an attempt.

        ``live_steps`` is the process-wide registry of running steps, which includes steps started
        by earlier attempts.
        """
        self.clock = clock
        self.payloads = payloads
        self._registry = live_steps if live_steps is not None else {}
        self.journal = Journal(version, None if payloads.codec is None else payloads)
        self.steps = StepTable(self.journal)
        self.loop = DurableLoop(self)  # type: ignore[abstract]  # the remaining methods do I/O
        self.loop.invocation = self
        self.journal.on_much_unsent = self.loop.hold
        self.on_idle: list[Callable[[], None]] = []  # called when all tasks wait, and at the end
        self.handler: Any = None  # the handler's declaration
        self.context: Context | None = None  # the context variables of the handler
        self.traceparent = ""  # the W3C trace context of this attempt
        self.rngs: dict[str, Random] = {}  # random number generators, by purpose
        self.completed_promises: list[DurableFuture[None]] = []
        self.history_hash = 0  # a hash of every value that the handler has received, in order
        # Counts calls of ``drive``, so that the endpoint can detect a blocked attempt.
        self.turns = 0
        self.threads = 0  # the number of threads that the handler is using
        self.has_ended = False  # true once the handler has a result
        self.runs_steps = True  # false in a replay that only checks the code
        self.fault: BaseException | None = None  # the error that ended the attempt
        self.unsent_cancels = 0  # cancellations of calls whose invocation ID isn't known yet
        self._main = main
        self._output = output
        self._task: asyncio.Task[bytes] | None = None
        self._timers: dict[asyncio.TimerHandle, int] = {}
        self._results: dict[int, Callable[[Notification], None]] = {}
        self._signals: dict[int | str, deque[DurableFuture[Any]]] = {}
        self._early_signals: dict[int | str, deque[Notification]] = {}
        self._completions_before = 0  # the last completion ID from earlier turns
        self._postponed: deque[Callable[[], None]] = deque()
        self._is_driving = self._is_writing_paused = self._has_reported_wait = False
        self._is_cancelled = False  # cancelled externally, rather than by the handler's own code

    @property
    def start(self) -> Start:
        assert self.journal.start is not None, "the handler runs after the start"
        return self.journal.start

    @property
    def is_over(self) -> bool:
        return self.journal.is_ended

    @property
    def expects_cancel(self) -> bool:
        """True if the deadline has passed, and the server's cancellation has yet to arrive."""
        is_expired = 0 < self.start.deadline_ms <= self.clock.now_ms()
        return is_expired and not (self.is_cancelling or self.is_over)

    @property
    def is_cancelling(self) -> bool:
        return self._is_cancelled or self._holds_cancel

    @property
    def keeps_retry_times(self) -> bool:
        """True if the server stores when each failed step is due to be retried.

        Such a server clears these times when the invocation is resumed.
        """
        # Retry times and named hosts both require apply version 7, so one implies the other.
        return self.start.attempts_report is not None and self.start.supports_hosts

    @property
    def has_attempt_history(self) -> bool:
        """True if the server stores a history of step and handler attempts.

        The protocol has no flag for this feature. It shipped together with stored retry times, so
        the value is the same as ``keeps_retry_times``.
        """
        return self.keeps_retry_times

    @property
    def awaits_only_running_steps(self) -> bool:
        """True if the handler is waiting only for running steps.

        In this state, no timer, call, signal or server acknowledgement can wake the handler.
        """
        futures = (future for waiting in self._signals.values() for future in waiting)
        has_others = len(self._results) > self.steps.running_count
        return not has_others and all(future.done() for future in futures)

    @property
    def description(self) -> str:
        """The invocation's ID and labels, for log messages."""
        labels = str(self.labels or "")
        return f"{self.start.name} [{labels}]" if labels else self.start.name

    # --- Events from outside ----------------------------------------------------------------------
    # While the handler's thread is running, it owns the invocation, so these events are postponed.

    def feed(self, data: bytes) -> None:
        """Processes bytes from the server, and runs the handler as far as possible.

        The handler doesn't start until all recorded journal entries have arrived.
        """
        if self.is_over:
            return
        if self.loop.is_paused:
            self._postponed.append(partial(self.feed, data))
            return
        try:
            self.journal.feed(data)
        except wire.InvalidMessage as failure:
            self._fail(encode_fault(PROTOCOL_VIOLATION, str(failure)))
            self._flush()
            return
        if self.journal.is_complete:
            self.drive()

    def end_input(self) -> None:
        """Called when the server's request body ends, after which no more results can arrive.

        The attempt suspends as soon as no step is running.
        """
        if self.loop.is_paused:
            self._postponed.append(self.end_input)
            return
        self.steps.end_input()
        if self.journal.is_complete and not self.is_over:
            self.drive()

    def drain(self) -> None:
        """Winds the attempt down for a graceful shutdown.

        Running steps can finish, but aren't retried. The attempt then suspends, so that the
        invocation can continue on another worker.
        """
        self.is_draining = True
        self.end_input()

    def on_connection_lost(self) -> None:
        """Ends the attempt after the connection was lost. The server will start a new one."""
        if not self.is_over:
            self.journal.is_ended = True
            self._unwind()
        self._output = ClosedOutput()
        self._detach()

    def stop(self) -> None:
        """Ends the attempt because this process is stopping. The server retries immediately."""
        if self.loop.is_paused:
            self.on_connection_lost()
        elif not self.is_over or self.steps.are_stopping:
            if self.steps.are_stopping:
                self.journal.take_output()  # it was held back, and the next attempt repeats it
                self.has_ended = False
            message = "the service was stopped while this was running"
            self._fail(encode_fault(FAILED, message, delay_ms=0))
            self._detach()
            self._flush()

    @property
    def can_be_recalled(self) -> bool:
        """True if the attempt can safely be ended now, for example to move it to another worker.

        The handler must be waiting, and its output must not be held back. Output is held back
        during backpressure, and while a cancelled step is still running.
        """
        is_busy = self.loop.is_paused or self._is_writing_paused or self.steps.are_stopping
        return self._task is not None and not (is_busy or self.is_over)

    def end_recalled(self) -> None:
        """Ends the attempt without a failure, so that the server can move it to another worker.

        The caller must already have withdrawn the attempt's queued steps.
        """
        self._add_report(is_failing=True)
        self.journal.end(RECALLED)
        self._unwind()
        self._flush()

    def end_step(self, completion: int, result: bytes | Failure) -> None:
        """Sends a step's result to the server, and starts any steps that can now run."""
        if self.loop.is_paused:
            self._postponed.append(partial(self.end_step, completion, result))
            return
        if not self.steps.end(completion, result):
            return
        if self.steps.live is not None and self.steps.live.unreported:
            self._add_attempts()
        if self.steps.failed_attempts and self.steps.are_running:
            self._report_counts()  # rate-limited, because a large gather makes a large report
        elif self._reported is not NO_STEPS:
            if self.steps.running_count > _FEW_STEPS:
                self._report_later(_WIDE_REPORT_DELAY_S)
            else:
                self._add_report()
        if self._is_driving:
            return
        if self.journal.is_input_closed:
            self.drive()  # it may be able to suspend now
        else:
            self._begin_steps()  # some may have been waiting for this one to finish
            self._flush()

    def fail_step(
        self,
        completion: int,
        error: BaseException,
        delay_s: float | None,
        command: CommandPlace | None = None,
    ) -> None:
        """Fails the attempt because a step has failed.

        The server retries the invocation later. A ``PauseForPeople`` error pauses the invocation
        instead, and resets the step's failure count.
        """
        if self.loop.is_paused:
            self._postponed.append(partial(self.fail_step, completion, error, delay_s, command))
            return
        if self.steps.fail(completion):
            if isinstance(find_fault(error), PauseForPeople):  # the corrected step starts over
                self.steps.failed_attempts.pop(completion, None)
            self._fail(encode_error(error, self.payloads, delay_s, command))
            self._flush()

    def on_step_error(self, error: BaseException) -> None:
        """Asks the server to put a pool on hold if a step raised ``RetryLater(hold=...)``."""
        if self.loop.is_paused:
            self._postponed.append(partial(self.on_step_error, error))
        elif hold_pool(self.journal, error):
            self._flush()

    def send_frame(self, kind: int, payload: bytes) -> None:
        """Sends a message that isn't a journal entry, on behalf of a step."""
        if self.loop.is_paused:
            self._postponed.append(partial(self.send_frame, kind, payload))
        elif not self.is_over:
            self.journal.send(kind, payload)
            self._flush()

    def resume(self) -> None:
        """Resumes the event loop once a synchronous handler's thread has blocked or finished.

        Events that arrived while the thread was running are then processed in order.
        """
        self.loop.is_paused = False
        if self.is_over:
            self._unwind()
            if self.fault is not None:  # the thread has called `abort`
                self._flush()
        else:
            self.drive()
        while self._postponed and not self.loop.is_paused:
            self._postponed.popleft()()

    def note_waiting(self, waited_ms: int) -> bool:
        """Tells the server what an idle handler is waiting for.

        ``waited_ms`` is the time since the handler last made progress. A synchronous handler is
        eventually suspended, to free its thread. Returns True if this method should be called again
        later.
        """
        if self._is_writing_paused or self.steps.are_being_recorded:
            return False  # the server already knows that the handler is waiting for it
        # The handler has no task until the journal is complete and earlier steps have stopped.
        if self.is_over or self.loop.is_paused or self._task is None:
            return False
        if self._reported is not NO_STEPS:
            self._add_report()
        if not self._has_reported_wait and self.journal.version >= 7:
            self._has_reported_wait = True
            awaited = wire.data(1, self._find_condition().encode())
            has_steps = wire.number(2, 1) if self.steps.are_running else b""
            self.journal.send(MessageType.AWAITING_ON, awaited + has_steps)
        if self.threads and waited_ms >= THREAD_WAIT_MS and not self.steps.are_running:
            self._suspend()
        self._flush()
        # A running step prevents the suspension, and its result restarts these checks.
        return not self.steps.are_running and self.threads > 0 and not self.is_over

    def report_steps(self) -> None:
        """Reports the running steps to the server immediately, if their state has changed."""
        self._add_report()
        if not self.loop.is_paused:
            self._flush()

    def update_report(self) -> None:
        """Schedules a fresh report of the running steps for the server.

        This does nothing if no report has been sent yet, or if the last one was empty.
        """
        if self._reported is not NO_STEPS:
            self._report_later(0)

    def _add_report(self, is_failing: bool = False) -> None:
        """Queues a ``StepReport``, which tells the server about running steps and their retries.

        Nothing is queued if the report is unchanged, or if the server doesn't accept reports.
        """
        steps, start = self.steps, self.journal.start
        is_open = not self.is_over or steps.are_stopping
        if start is None or not is_open or not self.runs_steps:
            return
        if steps.live is not None and steps.live.unreported:
            self._add_attempts()
        now_ms, counts = self.clock.now_ms(), tuple(steps.failed_attempts.values())
        if start.step_report is not None:
            report = make_report(steps.live, steps.progress, counts, now_ms, is_failing)
        elif start.attempts_report is not None:
            report = StepReport(failed_attempts=counts)
        else:
            return
        if report.step and not report.is_lasting:
            self._report_later((report.since_ms + STEP_LASTING_MS - now_ms) / 1000)
        is_held = steps.are_stopping or self.loop.is_paused  # the journal's output is held back
        if report == self._reported or (is_held and not report.step):
            return
        self._reported = NO_STEPS if report == NO_STEPS else report
        if is_held:
            self._output.write(encode_frame(REPORT, encode_report(report)))
        else:
            self.journal.send(REPORT, encode_report(report))

    def _add_attempts(self) -> None:
        """Queues the unsent reports of step attempts, for the server's attempt history."""
        live = self.steps.live
        if live is not None and not (self.loop.is_paused or self.is_over):
            for reports in live.unreported.values():
                for report in reports:
                    self.journal.send(ATTEMPT, encode_report(report))
            live.unreported.clear()

    def _add_logs(self, terminal: TerminalError | None = None) -> None:
        if self.logs is not None:
            from perdure.sdk.runtime.attempt_reports import send_handler_report  # rarely needed

            send_handler_report(self, terminal)

    def on_progress(self, step: LiveStep, value: bytes) -> None:
        """Stores a step's progress and schedules a report, subject to a rate limit."""
        stored = self.payloads.encode(value)
        self.steps.progress[step.completion] = StepProgress(step.completion, step.name, stored)
        now = self.clock.monotonic()
        if now >= self._progress_sent_at:
            self._progress_sent_at = max(now, self._progress_sent_at + STEP_PROGRESS_MS / 1000)
        # Always schedule it, because an earlier report may have used up the shared timer.
        self._report_later(self._progress_sent_at - now)

    def on_failed_attempts(self, step: LiveStep, command: int) -> None:
        """Stores a step's count of failed attempts and schedules a report."""
        if self.start.attempts_report is not None and not self.is_over:
            count = FailedAttempts(
                step.completion, step.name, step.failed_attempts, step.retry_at_ms, command
            )
            self.steps.failed_attempts[step.completion] = count
            self._report_counts()

    def on_steps_stopped(self) -> None:
        """Resumes the handler once all cancelled steps have exited.

        This also sends the buffered output. The output was held back so that a compensation
        couldn't start while a cancelled step was still running.
        """
        if self.loop.is_paused:
            self._postponed.append(self.on_steps_stopped)
            return
        self._reported = _OUTDATED  # the withheld output may include an older report
        self._add_report()
        self.drive()
        self._flush()

    def end_observation(self) -> None:
        """Detaches the observer, and ends the handler's tasks.

        An ``Observer`` needs to inspect the tasks after the attempt is over, so they are left
        intact until this call.
        """
        self.observer = None
        self._unwind()

    def pause_writing(self) -> None:
        """Applies backpressure: the handler and any new steps wait until ``resume_writing``."""
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        """Releases backpressure and resumes the handler, once the server has caught up."""
        if self._is_writing_paused:
            self._is_writing_paused = False
            if self.journal.is_complete and not self.loop.is_paused:
                self.drive()

    # --- Operations for the handler API -----------------------------------------------------------

    def check_open(self) -> None:
        """Raises ``AttemptOver`` if the attempt has ended. Every durable operation checks this."""
        if self.is_over:
            raise AttemptOver

    def abort(self, error: Exception) -> NoReturn:
        """Fails the attempt with ``error``, and raises ``AttemptOver`` to unwind the handler.

        The attempt ends even if the handler catches the exception.
        """
        if not self.is_over:
            self.fault = error
            if self.runs_steps:
                log_fault(self.start.name, error)
            elif self.observer is not None:
                self.observer.on_abort()
            self._add_report(is_failing=True)
            self._add_logs()
            self.journal.end(MessageType.ERROR, encode_error(error, self.payloads))
        raise AttemptOver

    def hold_live_steps(self) -> LiveSteps:
        """Makes this attempt the owner of the invocation's running steps.

        Returns the invocation's ``LiveSteps`` registry entry, which is created if needed. Any
        earlier attempt that still owns the steps is stopped.
        """
        if (live := self.steps.live) is None:
            id = self.start.id
            live = self._registry.get(id) or LiveSteps(self._registry, id)
            earlier, live.attempt = live.attempt, self
            self.steps.live = live
            if earlier is not None:  # the earlier attempt hasn't noticed its broken connection
                earlier.stop()
        return live

    def add_to_history(self, source: int | str | None, content: bytes) -> None:
        """Mixes a received value into the ``history_hash`` attribute.

        The hash covers every value that the handler has received, in order. ``source`` identifies
        the value's origin, such as a completion ID or a signal name.
        """
        self.history_hash = hash((self.history_hash, source, content))

    def expect(self, completion: int, read: Read) -> "DurableFuture[Any]":
        """Returns a future for the result of a command."""
        future: DurableFuture[Any] = DurableFuture(self.loop, completion)
        self.expect_into(future, read)
        return future

    def expect_into(self, future: "DurableFuture[Any]", read: Read) -> None:
        """Registers ``future`` to receive the result of its command.

        ``read`` decodes the result.
        """
        assert future.completion is not None
        self._results[future.completion] = partial(future.settle, read)

    def expect_signal_into(self, future: "DurableFuture[Any]", read: Read) -> None:
        """Registers ``future`` to receive the next signal that matches ``future.signal``.

        ``read`` decodes the signal. If one is already waiting, the future is resolved immediately.
        """
        name = future.signal
        assert name is not None
        early = self._early_signals.get(name)
        if early:
            future.settle(read, early.popleft())
        else:
            future.read = read
            self._signals.setdefault(name, deque()).append(future)

    def listen(self, completion: int, receive: Callable[[Notification], None]) -> None:
        """Registers ``receive`` to be called when a command's result arrives."""
        self._results[completion] = receive

    def forget_result(self, completion: int) -> None:
        """Stops waiting for the result of a command."""
        self._results.pop(completion, None)

    def record_now(self, completion: int, name: str, make: Callable[[], bytes]) -> bytes:
        """Calls ``make`` and records its value in the journal. A replay returns the recorded value.

        This is for values that are available immediately, such as the current time. The handler
        continues without waiting for an acknowledgement. No side effect can depend on a lost value,
        because steps start only once all tasks are waiting, and the server records entries in
        order.
        """
        self.journal.add(commands.run(completion, name))
        recorded = self.journal.take_completion(completion)
        if recorded is not None:
            made = wire.read_value(recorded.content)
        else:
            made = make()
            self.journal.propose(completion, made, is_awaited=False)
        self.add_to_history(completion, made)
        return made

    def record_if_new(self, name: str, make: Callable[[], bytes]) -> bytes | None:
        """Records a value like ``record_now``, but tolerates journals that lack the entry.

        Older code may not have recorded the value. If a replay finds a different command at this
        position, the method returns None instead of raising ``JournalMismatch``.
        """
        recorded = self.journal.peek()
        expected = commands.run(self.journal.last_completion + 1, name)
        if recorded is not None and not commands.fits(recorded, expected, is_strict=False):
            return None
        return self.record_now(self.journal.next_completion(), name, make)

    def read_clock(self) -> float | None:
        if self.is_over:
            return None
        found = self.record_if_new("loop.time", lambda: b"%d" % self.clock.now_ms())
        return int(found) / 1000 if found is not None else None

    def start_timer(self, timer: asyncio.TimerHandle, delay_s: float) -> None:
        self.check_open()
        completion = self.journal.next_completion()
        due_ms = self.clock.now_ms() + round(delay_s * 1000)
        self.journal.add(commands.sleep(completion, due_ms))
        self._timers[timer] = completion
        if delay_s * 1000 > LONG_TIMER_MS:
            self._long_timer = completion

        def fire(_: Notification) -> None:
            if self._timers.pop(timer, None) is not None:
                self.loop.fire(timer)

        self._results[completion] = fire

    def forget_timer(self, timer: asyncio.TimerHandle) -> None:
        completion = self._timers.pop(timer, None)
        if completion is not None:
            self.forget_result(completion)

    def cancel(self) -> None:
        """Marks the invocation as cancelled, and cancels the handler's task.

        If this is called from the handler's own task or thread, the caller must raise
        ``CancelledError`` itself.
        """
        self._is_cancelled = True
        if self._task is not None and not self._task.done():
            self._count_signal(CANCEL_SIGNAL)
        if self._task not in (None, asyncio.current_task()) and not self.loop.is_paused:
            self._task.cancel()

    def take_cancel(self) -> bool:
        """Consumes a queued cancel signal, and returns whether there was one.

        If so, the invocation is marked as cancelled, but its handler isn't interrupted. Obsolete
        signals from an earlier run are discarded.
        """
        while self.journal.take_cancel():
            if not self._is_obsolete_cancel():
                self._is_cancelled = True
                return True
        return False

    def raise_shield(self) -> None:
        """Protects cleanup code from cancellation until ``lower_shield`` is called.

        Only the invocation's first cancellation is deferred. A second one still interrupts the
        cleanup.
        """
        self.shields += 1

    def lower_shield(self) -> None:
        """Undoes one ``raise_shield``.

        Once no shields remain, any deferred cancellation is delivered the next time the handler
        waits.
        """
        self.shields -= 1
        if self._holds_cancel and not self.shields:
            self._holds_cancel = False
            self.journal.put_back_cancel()

    def _on_cancel_signal(self) -> None:
        if self._is_obsolete_cancel():
            return
        # Only the first signal is deferred. The server sends a second one only on an explicit
        # request, which is allowed to interrupt compensation.
        is_shielded = self.shields and not (self._is_cancelled or self._holds_cancel)
        # Earlier releases interrupted the compensation, so the journal records the decision.
        if is_shielded and self.record_if_new("defer cancellation", lambda: b"true") is not None:
            self._holds_cancel = True
            self._cancels_seen -= 1  # it is counted when it is put back
            return
        if self._holds_cancel:
            self._holds_cancel = False
            self._cancels_seen += 1
            self._count_signal(CANCEL_SIGNAL)
        self.cancel()

    def _is_obsolete_cancel(self) -> bool:
        """Counts a cancel signal, and returns whether it should be ignored.

        A rerun can inherit cancel signals from an earlier run. Each inherited signal applies only
        up to a certain journal command, and is obsolete after that point.

        Call this exactly once per signal, because signals are identified by their order.
        """
        limits = self.start.run.earlier_cancels if self.start.run is not None else ()
        number, self._cancels_seen = self._cancels_seen, self._cancels_seen + 1
        if number < len(limits) and self.journal.last_command >= limits[number]:
            self._count_signal(CANCEL_SIGNAL)
            return True
        return False

    # --- Running ----------------------------------------------------------------------------------

    def drive(self) -> None:
        """Runs the handler until it has to wait for the server.

        New steps are then started, and new journal entries are sent. The attempt may complete, fail
        or suspend as a result.
        """
        if self._is_driving or self._is_writing_paused or self.journal.is_ended:
            return
        if self._task is None and self.runs_steps:
            self._inherit_steps()
        if self.steps.are_stopping:
            self._add_report()
            return
        self._is_driving, self._has_reported_wait = True, False
        self.turns += 1
        try:
            with self.loop:
                self._run()
        except JournalMismatch as mismatch:
            if self.runs_steps:
                log_fault(self.description, mismatch)
            elif self.observer is not None:
                self.observer.on_mismatch(mismatch)
            message = str(mismatch)
            if mismatch is not self.journal.mismatch:  # this message may quote a payload
                message = self.payloads.encode_text(message, "JournalMismatch")
            self._fail(encode_fault(MISMATCH, message))
        except AttemptOver:  # see `abort`
            self._unwind()
        except Exception as error:  # bulkhead: for example, state that isn't serializable
            self.fault = error
        finally:
            self._is_driving = False
        if self.fault is not None and not self.is_over:
            if self.runs_steps:
                log_fault(self.description, self.fault)
                hold_pool(self.journal, self.fault)
            self._fail(encode_error(self.fault, self.payloads))
        if not self.journal.is_ended:
            if self.loop.is_paused:
                return
            if self.loop.is_held:
                self._flush_and_continue()
                return
            has_begun = self._begin_steps()
            if self.journal.is_input_closed and not self.steps.are_running:
                self._suspend()
            elif has_begun and not self.journal.has_unsent_value and self.loop.outer is not None:
                # Defer the flush, so that the results of quick steps share a write with their
                # commands.
                self.loop.outer.call_soon(self._flush)
                return
            elif self._long_timer in self._results and len(self._results) == len(self._timers):
                self.note_waiting(0)  # so that the server can suspend the attempt right away
        self._flush()

    def _inherit_steps(self) -> None:
        """Restores the state of steps from earlier attempts, before the handler starts.

        Steps that are still running in this process are taken over, or cancelled if they belong to
        an earlier run. Progress and failure counts come from the last report that the server
        stored.
        """
        start = self.start
        if start.id in self._registry:
            live = self.hold_live_steps()
            for step in [*live.steps.values()]:
                if step.history[0] != start.seed:  # it belongs to an earlier run
                    live.unreported.clear()
                    step.cancel()
        if start.retries and start.attempts_report is None:
            self.steps.retried_commands = self.journal.commands_to_replay
        if report := start.step_report or start.attempts_report:
            recorded = decode_report(report)
            self.steps.failed_attempts = {
                each.completion: each for each in recorded.failed_attempts
            }
            self.steps.progress = {each.completion: each for each in recorded.progress}
            self.steps.crash = recorded.crash
            self._reported = _OUTDATED

    def _report_counts(self) -> None:
        """Schedules a report of how often each step has failed, subject to a rate limit."""
        now, interval = self.clock.monotonic(), COUNT_REPORT_INTERVAL_MS / 1000
        if not self._is_count_due:
            earliest = now - (COUNT_REPORTS_BURST - 1) * interval
            self._counts_due_at = max(self._counts_due_at + interval, earliest)
            self._is_count_due = True
            self._report_later(max(self._counts_due_at - now, 0))

    def _report_later(self, seconds: float) -> None:
        loop, timer = self.loop.outer, self._report_timer
        if loop is None or (timer is not None and self._report_due_at <= loop.time() + seconds):
            return
        if timer is not None:
            timer.cancel()
        self._report_due_at = loop.time() + seconds
        self._report_timer = loop.call_later(seconds, self._on_report_due)

    def _on_report_due(self) -> None:
        self._report_timer, self._is_count_due = None, False
        self.report_steps()

    def _detach(self) -> None:
        if self._report_timer is not None:
            self._report_timer.cancel()
        if (live := self.steps.live) is not None:
            self.steps.live = None
            live.detach(self, is_finished=self.has_ended)

    def _begin_steps(self) -> bool:
        """Starts pending steps, and returns True if there were any. Quick steps finish inline."""
        if not self.runs_steps or self._is_writing_paused or self.steps.are_stopping:
            return False
        if self.next_declaration is not None:
            return False  # the run is ending
        self._is_driving = True  # so that a step that finishes inline doesn't re-enter this method
        try:
            return self.steps.begin(self)
        finally:
            self._is_driving = False

    def _flush_and_continue(self) -> None:
        """Sends the buffered output, and resumes a handler that had filled the buffer."""
        self.loop.is_held = False
        self._flush()
        if self.loop.outer is not None:
            self.loop.outer.call_soon(self.drive)
        else:
            self.drive()

    def _run(self) -> None:
        loop = self.loop
        if self._task is None:
            if self.start.run is not None:
                enter_part(self)
            self._task = loop.create_task(self._main(self), context=self.context)
        while True:
            loop.run_until_idle()
            if loop.is_paused or loop.is_held:
                return
            if self.fault is not None:
                raise AttemptOver
            # The handler may have caught the mismatch, but the attempt must still fail.
            if self.journal.mismatch is not None:
                raise self.journal.mismatch
            for check in self.on_idle:
                check()
            if self._task.done() and not self.unsent_cancels:
                if self._appends_in_flight():
                    # Deliver nothing while waiting, so that signals are left for the next run.
                    self.steps.stop_all()
                else:
                    self._finish(self._task)
                return
            # Notifications are delivered one at a time, and only once all tasks are waiting. That
            # makes races between tasks end the same way in every replay.
            if not self.journal.notifications:
                break
            self._deliver(self.journal.take_notification())
        self.journal.check_complete("the code waits without it")
        if self.journal.arguments is not None and self.runs_steps:
            self._warn_of_changed_arguments()

    def _warn_of_changed_arguments(self) -> None:
        assert self.journal.arguments is not None
        if differences := self.journal.arguments.take_unreported():
            from perdure.sdk.runtime import changed_arguments  # rarely needed

            changed_arguments.warn_of_changed_arguments(self.start.name, differences)

    def _deliver(self, notification: Notification) -> None:
        completion, signal = notification.completion, notification.signal
        self._completions_before = self.journal.last_completion
        if completion is not None:
            found = self.steps.complete(completion, notification)
            if completion in self.steps.failed_attempts:
                del self.steps.failed_attempts[completion]
                self._report_counts()
            receive = self._results.pop(completion, None)
            if receive is not None:
                self.add_to_history(completion, found.content)
                receive(found)
        elif signal == CANCEL_SIGNAL:
            self._on_cancel_signal()
        elif signal is not None:
            self._count_signal(signal)
            self.add_to_history(signal, notification.content)
            waiting = self._signals.get(signal, ())
            while waiting:
                future = waiting.popleft()
                if not future.done() and future.read is not None:
                    future.settle(future.read, notification)
                    return
            self._early_signals.setdefault(signal, deque()).append(notification)

    def _count_signal(self, signal: int | str) -> None:
        if self._received is None:
            self._received = Counter()
        self._received[signal] += 1

    # --- Ending the attempt -----------------------------------------------------------------------

    def _appends_in_flight(self) -> list[int]:
        """Returns the completion IDs of the stream writes that must finish before this run ends.

        The list is empty unless the handler continues as a new run. Without this wait, the next run
        could overtake the writes, or even close the stream first.
        """
        if self.next_declaration is None or not self.appends or not self.runs_steps:
            return []
        return [each for each in self.appends if not self.journal.has_completion(each)]

    def _finish(self, task: "asyncio.Task[bytes]") -> None:
        is_cancelled = task.cancelled()
        failure = None if is_cancelled else task.exception()
        if is_cancelled and not self._is_cancelled:
            failure = self.loop.refusal  # a library may have turned the error into a cancellation
        if is_cancelled and failure is None:
            origin = "" if self._is_cancelled else " by its own code"
            result: bytes | Failure = Failure(409, f"cancelled{origin}", {})
        elif failure is None:
            self.steps.check_awaited(self._completions_before)
            warn_of_unawaited(self.loop, is_replay=not self.runs_steps)
            result = task.result()
        elif isinstance(failure, TerminalError):
            result = self.payloads.encode_error(failure)
            self._add_logs(failure)
        elif isinstance(failure, JournalMismatch):
            raise failure
        else:
            self.fault = failure
            return
        location = find_raising_line(failure) if failure is not None else "?"
        output = commands.output(result)
        if (self.next_declaration is not None or self.undone) and self.start.knows_runs:
            early = Counter({name: len(each) for name, each in self._early_signals.items()})
            received = (self._received or Counter()) - early
            output = commands.with_ending(output, encode_ending(self, received))
        self.journal.add(output, location)
        self.journal.check_complete("the end of the handler")
        if self.runs_steps:
            if self.loop.unawaited:
                log_unawaited(self.loop)
            self.loop.log_unseen_failures()
            if self.journal.arguments is not None:
                self._warn_of_changed_arguments()
        if self.next_declaration is not None:
            self.steps.stop_all()  # the next run can't adopt or cancel them
        if self.steps.live is not None and self.steps.live.unreported:
            self._add_attempts()
        self.has_ended = True
        self.journal.end(MessageType.END)
        self._unwind()

    def _suspend(self) -> None:
        condition = self._find_condition()
        payload = encode_suspension(condition, self.journal.version)
        if self.steps.live is not None and self.steps.live.unreported:
            self._add_attempts()
        self.journal.end(MessageType.SUSPENSION, payload)
        self._unwind()

    def _find_condition(self) -> Condition:
        assert self._task is not None
        if not self.unsent_cancels and (appends := self._appends_in_flight()):
            return find_condition((), appends, (), ())
        signals = [
            name
            for name, futures in self._signals.items()
            if not all(future.done() for future in futures)
        ]
        tasks, first = self.loop.tasks.values(), {*self._timers.values(), *self.steps.announcements}
        condition = find_condition(tasks, first, self._results, signals)
        if self._task.done():  # only the cancellations of its calls are outstanding
            condition.completions.update(self._results)
        elif condition.count_operands() > 2:  # one is the cancel signal
            mark_needed(condition, self._task, self._results, self._timers, self._signals)
        return condition

    def _fail(self, payload: bytes) -> None:
        self._add_report(is_failing=True)
        self._add_logs()
        self.journal.end(MessageType.ERROR, payload)
        self._unwind()

    def _unwind(self) -> None:
        """Ends the handler's tasks and frees their memory, once the attempt is over.

        If a synchronous handler's thread is still running, ``resume`` does this later.
        """
        if self.observer is not None:
            self.observer.on_halt(self._task)
            return
        self.steps.keep_unrecorded()
        loop = self.loop
        loop.is_held = False
        if loop.is_paused or (loop.tasks and not loop.end_tasks()):
            return
        if (on_end := self.on_end) is not None:
            self.on_end = None
            on_end(self._task)
        # Break reference cycles, so that payloads are freed without waiting for the garbage
        # collector.
        self._results.clear()
        self._signals.clear()
        self._timers.clear()
        self.on_idle.clear()
        loop.release(self._task)
        self._task = None
        for error in (self.fault, self.journal.mismatch):
            if error is not None:
                drop_tracebacks(error)

    def _flush(self) -> None:
        if self.steps.are_stopping:
            # Calls, compensations and the invocation's end must not overtake a cancelled step.
            # They keep their order in the journal, and are only sent later.
            self._add_report()
            return
        if self.steps.delays is not None:
            self.steps.delays.update_soon()
        if data := self.journal.take_output():
            self._output.write(data)
        if self.is_over:
            self._output.close()
            self._output = ClosedOutput()  # breaks the reference cycle with the output
            self._detach()


def current() -> HandlerAttempt:
    """Returns the invocation of the calling handler.

    Raises:
        OutsideHandler: The caller isn't a handler.
        AttemptOver: The handler's attempt has ended.
    """
    invocation = current_if_any()
    if invocation is None:
        raise OutsideHandler("this only works in a handler that perdure runs, and not in a step")
    return invocation


def current_if_any() -> HandlerAttempt | None:
    """Returns the invocation of the calling handler, or None outside of a handler.

    Raises:
        AttemptOver: The handler's attempt has ended.
    """
    loop = asyncio._get_running_loop()
    if not isinstance(loop, DurableLoop):
        return None
    invocation: HandlerAttempt | None = loop.invocation
    if invocation is None or invocation.journal.is_ended:
        raise AttemptOver
    return invocation


def running_invocation() -> HandlerAttempt:
    """Returns the invocation that owns the running event loop.

    Unlike ``current``, this still works after the attempt has ended.
    """
    loop = asyncio._get_running_loop()
    assert isinstance(loop, DurableLoop)
    invocation: HandlerAttempt = loop.invocation
    return invocation


def is_in_handler() -> bool:
    return isinstance(asyncio._get_running_loop(), DurableLoop)
