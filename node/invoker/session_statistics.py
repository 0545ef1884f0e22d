"""The state of a session, for the admin API and queries."""

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.labels import format_labels
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import RunningSteps
from perdure.engine.tables.journal import AttemptFailure
from perdure.engine.tables.partition_store import PartitionStore


class AwaitedPermit(msgspec.Struct, frozen=True):
    """A step's retry that is waiting for a pool. Without a rate limit, only a hold delays it."""

    step: str
    pool: str
    has_rate_limit: bool
    since_ms: int


class SessionStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a session, for the admin API and queries.

    Times are in milliseconds since the epoch, 0 for none. ``retries`` counts against the retry
    policy; ``failures_since_command`` is sent to SDKs. ``awaiting_on``: the future that the running
    attempt reported to await. ``is_held_back``: the next one waits, because its service is busy,
    or because ``lacks_process``: none is connected. ``is_incompatible``: the code of those that are
    connected doesn't do what the journal has recorded. ``steps``: as its worker last reported
    them. ``is_behind_stopping_step``: a step of the object's previous invocation has yet to end.
    ``is_worker_unresponsive``: the worker in ``steps`` is disconnected or doesn't answer pings.
    ``lacks_worker_slot``: every worker is running as many steps as it may.
    ``is_suspect``: it is waiting for its turn, because workers have died under it.
    ``missing_host``: the host that a sticky invocation is waiting for, or empty.
    """

    is_running: bool
    is_backing_off: bool
    attempts: int
    retries: int
    failures_since_command: int
    last_start_at_ms: int
    next_retry_at_ms: int
    deployment_id: str | None
    server: str | None
    failure: AttemptFailure | None
    awaiting_on: Future | None
    is_held_back: bool = False
    lacks_worker_slot: bool = False
    lacks_process: bool = False
    is_incompatible: bool = False
    steps: RunningSteps | None = None
    is_behind_stopping_step: bool = False
    is_worker_unresponsive: bool = False
    is_suspect: bool = False
    missing_host: str = ""
    awaited_permit: AwaitedPermit | None = None


def label_text(store: PartitionStore, id: InvocationId) -> str:
    """Returns an invocation's labels for a log event."""
    row = store.invocations.get(id)
    return format_labels(row.spec.labels) if row is not None else ""
