"""The registry of steps that are running in this process.

A step can outlive the attempt that started it, for example when the connection is lost. The next
attempt finds the step here and adopts it instead of running it again.
"""

import asyncio
import weakref
from collections.abc import Callable
from functools import partial
from math import ceil, inf
from typing import TYPE_CHECKING, Protocol

from msgspec.structs import asdict

from perdure.core.limits import RECORDED_ATTEMPTS_MAX, STEP_LASTING_MS
from perdure.proto.step_reports import (
    AttemptReport,
    FailedAttempts,
    StepFailure,
    StepProgress,
    StepReport,
    TimedReport,
)
from perdure.sdk.errors import Failure
from perdure.sdk.runtime.cancellation import Cancellation
from perdure.sdk.runtime.slots import Limit

if TYPE_CHECKING:
    from perdure.sdk.runtime.step_reporter import StepReporter

# How long the result of a step that outlived its attempt is retained for the next attempt.
STEP_RESULT_KEPT_MS = 300_000
# A longer timeout, such as `sys.maxsize`, stands for none, and might not fit in a report.
_TIMEOUT_S_MAX = 2**32


class LiveStep(Protocol):
    """A step that is running, is being stopped, or has a result that isn't recorded yet."""

    completion: int
    name: str
    started_at_ms: int
    slot_taken_at_ms: int  # 0 unless it had to wait for its slot
    awaited_limit: Limit | None
    failure: StepFailure | None
    failed_attempts: int
    retry_at_ms: int  # when the next retry is due
    key_read_at_ms: int  # when it first read its idempotency key, or 0 if that left no doubt
    is_awaiting_retry: bool
    pause_reason: BaseException | None  # set once the step has to pause the invocation
    history: tuple[int, bytes]  # the run's seed and the handler's history when the step was called
    outcome: bytes | Failure | None

    @property
    def invocation_id(self) -> str: ...

    @property
    def clear_token(self) -> str:
        """The token of an at-most-once step's marks if the step is safe to run, otherwise empty."""
        ...

    @property
    def is_running(self) -> bool: ...

    @property
    def timeout_s(self) -> float:
        """How long the step may be silent before one of its timeouts stops it, or infinity."""
        ...

    @property
    def blocked_limits(self) -> list[Limit]:
        """The concurrency limits in which this step holds a slot while blocked.

        A step is blocked while it waits for another invocation. Otherwise, the list is empty.
        """
        ...

    @property
    def is_queued(self) -> bool:
        """True if the step hasn't started because it is waiting for a slot or a thread."""
        ...

    def withdraw(self) -> None:
        """Drops a queued step, which a later attempt will start again."""
        ...

    def leave_queue(self) -> None:
        """Holds the step back if it is still queued, because its handler has been paused."""
        ...

    def cancel(self, *, is_killed: bool = False) -> None: ...

    def when_ended(self, callback: Callable[[], None]) -> None: ...


class Attempt(Protocol):
    """The interface through which running steps use their current attempt.

    The ``HandlerAttempt`` class implements this protocol.
    """

    cancellation: Cancellation

    @property
    def can_be_recalled(self) -> bool: ...

    def end_recalled(self) -> None: ...

    def on_steps_stopped(self) -> None: ...

    @property
    def reporter(self) -> "StepReporter": ...

    def stop(self) -> None: ...


Registry = dict[bytes, "LiveSteps"]
"""The live steps of a process, by invocation id."""


class LiveSteps:
    """Tracks the unfinished steps of one invocation across attempts.

    These steps are running, are stopping, or have unrecorded results. A new instance adds itself to
    ``registry``. The entry is removed once no attempt is attached and no steps remain.
    """

    __slots__ = (
        "_id",
        "_on_stopped",
        "_registry",
        "attempt",
        "steps",
        "stopping",
        "unattended",
        "unreported",
    )

    def __init__(self, registry: Registry, id: bytes) -> None:
        self.steps: dict[int, LiveStep] = {}  # by completion id
        self.stopping: list[LiveStep] = []  # cancelled, but their functions haven't ended
        # Steps that are still running after the handler finished. They are tracked because a kill
        # can still reach the server before the handler's result does.
        self.unattended: dict[LiveStep, None] = {}
        self.unreported: dict[int, list[AttemptReport]] = {}  # by completion id
        self.attempt: Attempt | None = None
        self._on_stopped: list[Callable[[], None]] = []
        self._registry, self._id = registry, id
        registry[id] = self

    @property
    def are_running(self) -> bool:
        if self.stopping or self.unattended:
            return True
        return any(step.is_running for step in self.steps.values())

    def add_attempt(self, report: AttemptReport) -> None:
        """Queues the report of a step's attempt for the server.

        Like the server, this keeps at most ``RECORDED_ATTEMPTS_MAX`` reports per step: the first
        one and the most recent ones.
        """
        reports = self.unreported.setdefault(report.completion, [])
        reports.append(report)
        del reports[1 : 1 - RECORDED_ATTEMPTS_MAX]

    def remove(self, step: LiveStep) -> None:
        if self.steps.get(step.completion) is step:
            del self.steps[step.completion]
        elif step in self.unattended:
            del self.unattended[step]
        else:
            return
        if self.attempt is None:
            self._leave_if_empty()

    def detach(self, attempt: Attempt, is_finished: bool) -> None:
        """Detaches the steps from an attempt that has ended.

        Set ``is_finished`` if the handler has finished. The remaining steps are then tracked until
        they exit, but no later attempt can adopt them.
        """
        if self.attempt is attempt:
            self.attempt = None
            while is_finished and self.steps:
                _, step = self.steps.popitem()
                self.unattended[step] = None
                step.when_ended(partial(self.remove, step))
            self._leave_if_empty()

    def stop_all(self, done: Callable[[], None]) -> None:
        """Cancels all steps and stops the attempt.

        ``done`` is called once the steps have ended or been abandoned.
        """
        for step in [*self.steps.values(), *self.unattended]:
            step.cancel(is_killed=True)
        if self.attempt is not None:
            self.attempt.stop()
        if self.stopping:
            self._on_stopped.append(done)
        else:
            done()

    def stop_gracefully(self, done: Callable[[], None]) -> None:
        """Cancels all steps, and stops the attempt only after they have exited.

        ``done`` is called last. The order matters because the server retries a stopped attempt
        immediately. ``stop_all`` doesn't wait, so the next attempt may overlap with the old steps.
        """
        for step in [*self.steps.values(), *self.unattended]:
            step.cancel()
        if self.stopping:
            self._on_stopped.append(partial(self.stop_all, done))
        else:
            self.stop_all(done)

    def on_stopped(self, step: LiveStep) -> None:
        """Stops tracking a cancelled step that has ended or been abandoned.

        Once no cancelled steps remain, this runs the pending stop callbacks and notifies the
        attempt.
        """
        if step not in self.stopping:
            return
        self.stopping.remove(step)
        if self.stopping:
            return
        callbacks, self._on_stopped = self._on_stopped, []
        for callback in callbacks:
            callback()
        if self.attempt is not None:
            self.attempt.on_steps_stopped()
        else:
            self._leave_if_empty()

    def _leave_if_empty(self) -> None:
        is_empty = not (self.steps or self.stopping or self.unattended)
        if is_empty and self._registry.get(self._id) is self:
            del self._registry[self._id]


class KeptResult:
    """Holds a step's result temporarily, so that a later attempt can record it.

    This placeholder replaces the step in the registry, which frees the step's arguments and the old
    attempt.

    A step that is waiting for a retry has no result yet. The placeholder then preserves the failure
    count and the retry time, in case the server didn't receive them.
    """

    is_running = is_queued = is_awaiting_retry = False
    slot_taken_at_ms = 0
    timeout_s = inf
    awaited_limit: Limit | None = None
    failure: StepFailure | None = None

    def __init__(self, step: LiveStep, live: LiveSteps, loop: asyncio.AbstractEventLoop) -> None:
        self.completion, self.name, self.history = step.completion, step.name, step.history
        self.invocation_id, self.started_at_ms = step.invocation_id, step.started_at_ms
        self.outcome, self.failed_attempts = step.outcome, step.failed_attempts
        self.retry_at_ms, self.pause_reason = step.retry_at_ms, step.pause_reason
        self.clear_token, self.key_read_at_ms = step.clear_token, step.key_read_at_ms
        self.blocked_limits: list[Limit] = []
        self._live = live
        loop.call_later(STEP_RESULT_KEPT_MS / 1000, _expire, weakref.ref(self))

    def cancel(self, *, is_killed: bool = False) -> None:
        self._live.remove(self)

    withdraw = leave_queue = cancel

    def when_ended(self, callback: Callable[[], None]) -> None:
        callback()


def make_report(
    live: LiveSteps | None,
    progress: dict[int, StepProgress],
    counts: tuple[FailedAttempts, ...],
    now_ms: int,
    is_failing: bool,
) -> StepReport:
    """Builds the report that tells the server about an invocation's running steps.

    Set ``is_failing`` if the attempt is about to fail. The server is then asked to write the report
    to its log, because the retry may happen much later or under another leader.
    """
    running: list[LiveStep] = []
    if live is not None:
        steps = [*live.steps.values()]  # a handler's thread may be cancelling one
        running = [*live.stopping, *(step for step in steps if step.is_running)]
    if is_failing:  # a step that is waiting for a retry ends with the attempt
        running = [step for step in running if not step.is_awaiting_retry]
    values = tuple(progress.values())
    if live is None or not running:
        return StepReport(
            is_lasting=bool(values or counts), progress=values, failed_attempts=counts
        )
    oldest = min(running, key=_rank)
    is_stopping = bool(live.stopping)
    is_old = now_ms - min(step.started_at_ms for step in running) >= STEP_LASTING_MS
    is_lasting = is_old or is_stopping or is_failing or bool(values or counts)
    failure = next((step.failure for step in running if step.failure is not None), None)
    since_ms, awaited = oldest.slot_taken_at_ms or oldest.started_at_ms, oldest.awaited_limit
    report = StepReport(
        oldest.name,
        since_ms,
        is_stopping,
        is_lasting,
        values,
        failure,
        awaited_limit=str(awaited or ""),
        has_waiting_steps=any(step.awaited_limit is not None for step in running),
        failed_attempts=counts,
        attempt=oldest.failed_attempts + 1,
        retry_at_ms=oldest.retry_at_ms,
    )
    if is_lasting and awaited is None and (timeout_s := oldest.timeout_s) < _TIMEOUT_S_MAX:
        return TimedReport(**asdict(report), timeout_ms=ceil(timeout_s * 1000))
    return report


def _rank(step: LiveStep) -> tuple[bool, int, int]:
    """Returns a sort key for steps. A ``StepReport`` describes the step that sorts first.

    Executing steps come first, then those waiting for a retry, and then those waiting for a slot.
    """
    retry_at_ms = step.retry_at_ms if step.is_awaiting_retry else 0
    return step.awaited_limit is not None, retry_at_ms, step.started_at_ms


def _expire(kept: "weakref.ref[KeptResult]") -> None:
    if (result := kept()) is not None:
        result.cancel()
