"""Read-only snapshots of a session's state, for the admin API and SQL queries."""

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.labels import format_labels
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import RunningSteps
from perdure.engine.tables.journal import AttemptFailure
from perdure.engine.tables.partition_store import PartitionStore


class AwaitedPermit(msgspec.Struct, frozen=True):
    """Describes a failed step that is waiting for a pool's permission to retry.

    A pool delays retries to enforce its rate limit, or because it is temporarily paused. If
    ``has_rate_limit`` is false, a pause is the only possible cause.
    """

    step: str
    pool: str
    has_rate_limit: bool
    since_ms: int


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


def label_text(store: PartitionStore, id: InvocationId) -> str:
    """Formats an invocation's labels for logging."""
    row = store.invocations.get(id)
    return format_labels(row.spec.labels) if row is not None else ""
