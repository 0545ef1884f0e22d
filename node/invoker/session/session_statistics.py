"""Read-only views of a session's state, for metrics, the admin API and SQL queries."""

from typing import TYPE_CHECKING

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.labels import format_labels
from perdure.core.limits import PERSISTENT_FAILURES
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import RunningSteps
from perdure.engine.tables.journal import AttemptFailure
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.session.retry_permits import AwaitedPermit
from perdure.node.invoker.session.session_states import (
    AwaitingExitStatus,
    AwaitingHost,
    AwaitingLeadership,
    AwaitingLimiter,
    AwaitingRate,
    AwaitingSlot,
    AwaitingSteps,
    AwaitingWorker,
    BackingOff,
    Running,
    Wait,
)

if TYPE_CHECKING:
    from perdure.node.invoker.session.invocation_session import InvocationSession

_RECOVERED_MS = 300_000
"""An invocation no longer counts as failing once a retry has run for this long."""


class SessionStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """The live status of an invocation: its attempts so far, and any current wait.

    Times are in Unix milliseconds, or 0 if unset.
    """

    is_running: bool
    is_backing_off: bool
    attempts: int
    # Failures that count against the retry policy.
    retries: int
    # The retry count that is sent to SDKs.
    failures_since_command: int
    last_start_at_ms: int
    next_retry_at_ms: int
    deployment_id: str | None
    server: str | None
    failure: AttemptFailure | None
    # The future that the running attempt reported it is awaiting.
    awaiting_on: Future | None
    # The next attempt is waiting for something other than a retry delay, such as a busy service.
    is_held_back: bool = False
    # The node is confirming its leadership, or asking workers for an earlier leader's steps.
    # Also true while a known step is in the way, for which the fields below are more specific.
    is_awaiting_leader: bool = False
    # The node is asking whether the rate limits of the invocation's pools allow it to start.
    is_awaiting_rate: bool = False
    # Every worker is running its maximum number of steps.
    lacks_worker_slot: bool = False
    # No suitable worker is connected.
    lacks_process: bool = False
    # Workers are connected, but their code is incompatible with the journal.
    is_incompatible: bool = False
    # The running steps, as last reported by the worker.
    steps: RunningSteps | None = None
    # A step of the object's previous invocation is still stopping.
    is_behind_stopping_step: bool = False
    # The worker in ``steps`` is disconnected or isn't responding to pings.
    is_worker_unresponsive: bool = False
    # The invocation is suspected of crashing workers, and is waiting for its turn to run.
    is_suspect: bool = False
    # The host that a sticky invocation is waiting for, or an empty string.
    missing_host: str = ""
    awaited_permit: AwaitedPermit | None = None
    # No step is running, and nothing has arrived since the attempt reported ``awaiting_on``.
    is_idle: bool = False


def statistics_of(session: "InvocationSession") -> SessionStatistics:
    attempt = session.attempt
    failed = session.last_failure
    state, placement = session.state, session.placement
    permits = state.permits if isinstance(state, Running) else None
    steps = placement.find_steps()
    worker = steps.worker if steps is not None else None
    return SessionStatistics(
        is_running=attempt is not None,
        is_backing_off=is_backing_off(session),
        attempts=session.attempt_count,
        retries=session.retry_state.retries,
        failures_since_command=session.retry_state.failures_since_command,
        last_start_at_ms=session.last_start_at_ms,
        next_retry_at_ms=session.next_retry_at_ms if is_backing_off(session) else 0,
        deployment_id=session.last_deployment_id,
        server=session.last_server,
        failure=failed.failure if failed is not None else None,
        awaiting_on=attempt.protocol.awaiting_on if attempt is not None else None,
        is_idle=attempt is not None and attempt.protocol.has_reported_wait,
        is_held_back=is_held_back(session),
        is_awaiting_leader=isinstance(state, (AwaitingLeadership, AwaitingSteps)),
        is_awaiting_rate=isinstance(state, AwaitingRate),
        lacks_worker_slot=lacks_worker_slot(session),
        lacks_process=lacks_process(session),
        is_incompatible=is_incompatible(session),
        missing_host=missing_host(session),
        awaited_permit=permits.awaited if permits is not None else None,
        steps=steps,
        is_behind_stopping_step=is_held_back(session) and placement.is_behind_stopping_step(),
        is_worker_unresponsive=worker is not None and not placement.is_responsive(worker.id),
        is_suspect=placement.is_waiting_suspect or isinstance(state, AwaitingExitStatus),
    )


def is_backing_off(session: "InvocationSession") -> bool:
    return isinstance(session.state, BackingOff)


def is_failing(session: "InvocationSession") -> bool:
    """True if several attempts in a row have failed, and there is no sign of recovery."""
    state = session.state
    if isinstance(state, Running) and state.step_failure is not None:
        return session.ports.clock.now_ms() - state.step_failed_at_ms < _RECOVERED_MS
    if session.retry_state.failures_in_a_row < PERSISTENT_FAILURES:
        return False
    if session.attempt is None:
        return True
    return session.ports.clock.now_ms() - session.last_start_at_ms < _RECOVERED_MS


def lacks_process(session: "InvocationSession") -> bool:
    """True if the next attempt is waiting for a suitable worker to connect."""
    return isinstance(session.state, (AwaitingWorker, AwaitingHost))


def missing_host(session: "InvocationSession") -> str:
    """The required host while the invocation waits for a worker there, or an empty string."""
    return session.state.host if isinstance(session.state, AwaitingHost) else ""


def is_incompatible(session: "InvocationSession") -> bool:
    """True if the next attempt is waiting for compatible code after a journal mismatch."""
    return isinstance(session.state, AwaitingWorker) and bool(session.incompatible)


def lacks_handler(session: "InvocationSession") -> bool:
    """True if the next attempt is waiting because no connected worker has the handler."""
    service, _, handler = session.handler.partition("/")
    return lacks_process(session) and session.ports.catalogue().is_handler_missing(service, handler)


def is_held_back(session: "InvocationSession") -> bool:
    """True if the next attempt is waiting for anything other than a retry delay."""
    return isinstance(session.state, Wait) and not isinstance(session.state, BackingOff)


def lacks_worker_slot(session: "InvocationSession") -> bool:
    """True if the next attempt is waiting because all workers are at capacity."""
    return isinstance(session.state, AwaitingSlot)


def lacks_capacity(session: "InvocationSession") -> bool:
    """True if the next attempt is waiting only for more worker capacity."""
    if isinstance(session.state, AwaitingWorker):
        return not session.incompatible
    return isinstance(session.state, (AwaitingSlot, AwaitingLimiter))


def label_text(store: PartitionStore, id: InvocationId) -> str:
    """Formats an invocation's labels for logging."""
    row = store.invocations.get(id)
    return format_labels(row.spec.labels) if row is not None else ""


def find_idle_wait(session: "InvocationSession | None") -> Future | None:
    """Returns what a running attempt is waiting for, if it has nothing else to do."""
    statistics = session.statistics() if session is not None else None
    return statistics.awaiting_on if statistics is not None and statistics.is_idle else None
