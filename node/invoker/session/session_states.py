"""The states of an invocation session, as a tagged union.

A session starts as ``Settling``. It passes through any number of waits until it is ``Running``, and
is ``Settling`` again when the attempt has ended. A retry continues with ``BackingOff``, and then
with ``Queued`` if the session has given up its slot.

Each state owns what it needs: a wait has the timer or queue entry that will wake the session, and
``Running`` has the attempt's resources. A session can end in any state.
"""

import asyncio
from typing import TYPE_CHECKING, ClassVar, Protocol

import msgspec

from perdure.engine.tables.invocations import Pin
from perdure.node.invoker.attempt_stats import FAILURES, AttemptEnd
from perdure.node.invoker.capacity.concurrency_limiter import QueuedStart
from perdure.proto.step_reports import StepFailure

if TYPE_CHECKING:
    from perdure.node.invoker.attempt_stream import AttemptStream
    from perdure.node.invoker.capacity.worker_slots import DeploymentSlots
    from perdure.node.invoker.protocol.attempt_protocol import Failed
    from perdure.node.invoker.session.retry_permits import RetryPermits


class Running(msgspec.Struct):
    """An attempt has been sent, and its end hasn't been recorded yet."""

    attempt: "AttemptStream"
    pin: Pin
    # The deployment's slots and the ID of the worker, if the attempt occupies a slot there.
    worker_slot: "tuple[DeploymentSlots, str] | None" = None
    # Set once the attempt requests a retry permit.
    permits: "RetryPermits | None" = None
    # The failure of a step that the worker is retrying.
    step_failure: StepFailure | None = None
    step_failed_at_ms: int = 0
    # Checks whether the worker has acknowledged the attempt, if that is rate-limited.
    silence: asyncio.TimerHandle | None = None

    def close(self, end: AttemptEnd, last_failure: "Failed | None") -> None:
        """Releases the attempt's resources, and reports its end to metrics and traces."""
        attempt, ports = self.attempt, self.attempt.session.ports
        if self.silence is not None:
            self.silence.cancel()
        try:
            if self.permits is not None:
                self.permits.close()
        finally:
            if self.worker_slot is not None:
                slots, worker = self.worker_slot
                slots.on_end(worker, attempt.session)
        ports.attempt_stats.end(end, ports.clock.monotonic() - attempt.started)
        if attempt.trace is not None:
            failed = last_failure if end in FAILURES else None
            attempt.trace.end(end.value, failed.failure.message if failed is not None else None)


class Settling(msgspec.Struct, frozen=True):
    """Nothing may start until earlier effects are applied and the last stream has closed.

    ``attempt`` is None if that stream belongs to an earlier session, or if no attempt was opened.
    """

    attempt: "AttemptStream | None" = None


class _Idle(msgspec.Struct, frozen=True):
    """The base class for states without an attempt."""

    attempt: ClassVar[None] = None


class Queued(_Idle, frozen=True):
    """The next attempt is due, and the session needs one of the invoker's slots."""


class Ended(_Idle, frozen=True):
    """The invocation has suspended, paused or completed, or no longer runs on this node."""


class BackingOff(_Idle, frozen=True):
    """Waiting for the retry delay to pass."""

    timer: asyncio.TimerHandle
    # True if a new notification ends the delay early.
    is_wakeable: bool

    def cancel(self) -> None:
        self.timer.cancel()


class PendingCheck(Protocol):
    """The part of a ``StartCheck`` that is used while its session waits."""

    def on_answer(self, pool: str, is_allowed: bool) -> None: ...

    def close(self) -> None: ...


class AwaitingRate(_Idle, frozen=True):
    """Waiting to learn whether the rate limits allow a late start. A worker's slot is held."""

    check: PendingCheck

    def cancel(self) -> None:
        self.check.close()


class _InQueue(_Idle, frozen=True):
    """The base class for waits that are backed by a cancellable entry in some queue."""

    entry: QueuedStart

    def cancel(self) -> None:
        self.entry.cancel()


class AwaitingWorker(_InQueue, frozen=True):
    """Waiting for a connection from a worker whose code is compatible with the journal."""


class AwaitingHost(_InQueue, frozen=True):
    """Waiting for a worker to connect from the host that a sticky invocation is bound to."""

    host: str


class AwaitingLimiter(_InQueue, frozen=True):
    """Waiting for the origin's concurrency limiter to admit the attempt."""


class AwaitingSlot(_InQueue, frozen=True):
    """Waiting for a free slot on a worker. The session still holds its slot in the invoker."""


class AwaitingLeadership(_InQueue, frozen=True):
    """Waiting for confirmation that this node still leads the partition."""


class AwaitingSteps(_InQueue, frozen=True):
    """Waiting to avoid overlapping with a step that may still be running."""


class AwaitingIsolation(_InQueue, frozen=True):
    """Waiting to run in isolation, because the invocation is suspected of crashing workers."""


class AwaitingExitStatus(_InQueue, frozen=True):
    """Waiting to learn why a worker died while running the last attempt in isolation."""


Wait = (
    BackingOff
    | AwaitingRate
    | AwaitingWorker
    | AwaitingHost
    | AwaitingLimiter
    | AwaitingSlot
    | AwaitingLeadership
    | AwaitingSteps
    | AwaitingIsolation
    | AwaitingExitStatus
)
State = Wait | Queued | Running | Settling | Ended
