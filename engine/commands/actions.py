"""The results of applying a command: actions and an outcome.

An action tells the leader to do something outside the state machine, such as starting an attempt.
The outcome is the return value for the code that proposed the command.

Actions are only hints. Followers ignore them, and a new leader finds the same work in the tables,
so nothing is lost if a leader fails before performing an action.
"""

from enum import Enum

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.commands.stream_commands import (
    ForkDecided,
    Published,
    StreamChanged,
    StreamOutcome,
)
from perdure.engine.tables.invocations import (
    InvocationOutcome,
    Pin,
    Result,
    RunningSteps,
    Spec,
    Target,
)
from perdure.engine.tables.schedules import RunStatus


class StartAttempt(msgspec.Struct, frozen=True):
    """Tells the leader to start an attempt of the invocation, skipping any retry delay.

    The attempt's effects are tagged with ``session``, so that the engine can ignore effects from
    outdated attempts.
    """

    id: InvocationId
    session: int
    # The previous session's retry and failure counts, if it ended with a stored retry delay.
    counters: tuple[int, int] = (0, 0)


class PausesChanged(msgspec.Struct, frozen=True):
    """Tells the leader that a service or a handler has been paused or resumed."""

    # The targets that were paused before the change.
    former: frozenset[str]


class QueueChanged(msgspec.Struct, frozen=True):
    """Tells the leader that an invocation has moved to another queue in the ``invoked`` index.

    Invocations wait in these queues for their next attempt. A move happens when an invocation
    changes host, or is cancelled before doing any work.
    """

    id: InvocationId


class AbortAttempt(msgspec.Struct, frozen=True):
    """Tells the leader to abort an invocation's attempt and stop any running steps."""

    id: InvocationId
    # The running steps that were recorded in the invocation's row.
    steps: RunningSteps | None = None
    # The object or unique key that the invocation had locked.
    lock: bytes = b""


class FinishAttempt(msgspec.Struct, frozen=True):
    """Tells the leader to end the current attempt gracefully, and then pause the invocation."""

    id: InvocationId
    session: int


class PermitGranted(msgspec.Struct, frozen=True):
    """Tells the leader that a pool's rate limit now allows the invocation to retry a step."""

    id: InvocationId
    pool: str


class StartDecided(msgspec.Struct, frozen=True):
    """Tells the leader whether a pool's rate limit allows an invocation to start late."""

    id: InvocationId
    pool: str
    is_allowed: bool


class NotificationsAppended(msgspec.Struct, frozen=True):
    """Tells the leader to forward new completions or signals to the running attempt, if any."""

    id: InvocationId
    journal_length: int


class CheckBackOff(msgspec.Struct, frozen=True):
    """Asks the leader whether a notification should end a queued invocation's retry delay."""

    id: InvocationId


class InvocationEnded(msgspec.Struct, frozen=True, eq=False):
    """Tells the leader to return an invocation's result to waiting clients."""

    id: InvocationId
    result: Result
    # Included for observers, because the invocation's row may already have been deleted.
    spec: Spec | None = None
    outcome: InvocationOutcome = InvocationOutcome.SUCCEEDED
    # True if the invocation has failed or missed its deadline, and no handler awaits its result.
    is_unheard_failure: bool = False
    # How all statistics count the invocation. A missed deadline is a failure, unlike other
    # cancellations, and the duration starts when the invocation was due.
    has_failed: bool = False
    duration_ms: int = 0
    pin: Pin | None = None

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, InvocationEnded):
            return NotImplemented
        return (self.id, self.result) == (other.id, other.result)

    def __hash__(self) -> int:
        return hash((self.id, self.result))


class SagaFlagged(msgspec.Struct, frozen=True):
    """Tells observers that a run has reported its first incomplete saga."""

    target: Target
    deployment: str


class ArgumentsChanged(msgspec.Struct, frozen=True):
    """Tells observers that an invocation has been marked as replayed with different arguments."""


class SetTimer(msgspec.Struct, frozen=True):
    """Tells the leader to wake up when a newly stored timer is due."""

    key: bytes


class SendMessage(msgspec.Struct, frozen=True):
    """Tells the leader to deliver a new outbox message to another partition."""

    partition: int
    sequence: int


class MessageApplied(msgspec.Struct, frozen=True):
    """Tells the leader to acknowledge the messages from ``partition``, up to ``sequence``."""

    partition: int
    sequence: int


class ScanLostCalls(msgspec.Struct, frozen=True):
    """Tells the leader to look for invocations whose calls may be affected by data loss.

    The leader then proposes ``RequestResults`` commands to ask for the missing results again.
    """


class ScanPools(msgspec.Struct, frozen=True):
    """Tells the leader to propose ``RefreshPools``, which starts eligible queued invocations."""


class LeaderAnnounced(msgspec.Struct, frozen=True):
    """Reports that the writer of an ``Announce`` record is now the leader."""

    epoch: int
    incarnation: int
    # The time of the preceding record, at which the previous leader was still alive.
    previous_time_ms: int = 0


class ScheduleDue(msgspec.Struct, frozen=True):
    """Tells the leader when a schedule is next due.

    ``key`` identifies the row in the ``schedule_times`` table.
    """

    key: bytes


class ScheduleChanged(msgspec.Struct, frozen=True):
    """Reports, for statistics, that a schedule was changed or removed, or that a run ended."""

    key: bytes


class RunCounted(msgspec.Struct, frozen=True):
    """Reports, for statistics, that a schedule's run has reached ``status``."""

    status: RunStatus


class HookCalled(msgspec.Struct, frozen=True):
    """Reports, for statistics, that a hook was called."""

    hook: str
    event: str


class CallsCoalesced(msgspec.Struct, frozen=True):
    """Reports, for statistics, that an invocation shared by ``count`` calls has started."""

    target: Target
    count: int


class CallRejected(msgspec.Struct, frozen=True):
    """Reports, for statistics, that a client's call was rejected because a queue was full."""

    # The pattern of the rule that limits the queue.
    pattern: str


class ArchiveFull(msgspec.Struct, frozen=True):
    """Reports the first failure of the day that didn't fit in its handler's allowance."""

    # The handler, as ``Service/handler``.
    handler: str
    # The UTC day, counted from the Unix epoch.
    day: int


class SubscriptionsChanged(msgspec.Struct, frozen=True):
    """Tells the leader that the subscriptions or their source connections have changed."""


class SourcePartitionChanged(msgspec.Struct, frozen=True):
    """Tells the leader that it may be able to resume reading a source partition.

    A subscription stops reading while too many of its invocations are unfinished. This action
    reports that their number has dropped.
    """

    key: bytes


class CallDecided(msgspec.Struct, frozen=True):
    """Reports that a shared pool has admitted or rejected a client's call.

    This applies only to pools with a bounded queue. ``refusal`` is None if the call was admitted.
    """

    id: InvocationId
    refusal: "Rejected | None"


Action = (
    StartAttempt
    | QueueChanged
    | PausesChanged
    | AbortAttempt
    | FinishAttempt
    | NotificationsAppended
    | CheckBackOff
    | InvocationEnded
    | SetTimer
    | SendMessage
    | MessageApplied
    | ScanLostCalls
    | ScanPools
    | LeaderAnnounced
    | StreamChanged
    | ForkDecided
    | ScheduleDue
    | ScheduleChanged
    | RunCounted
    | HookCalled
    | SagaFlagged
    | ArgumentsChanged
    | CallsCoalesced
    | CallRejected
    | ArchiveFull
    | SubscriptionsChanged
    | SourcePartitionChanged
    | CallDecided
    | PermitGranted
    | StartDecided
)


class OperatorResult(Enum):
    """The outcome of an administrative command, such as ``Cancel``, ``Purge`` or ``Rerun``."""

    DONE = "done"
    ACCEPTED = "accepted"
    NOT_FOUND = "not_found"
    COMPLETED = "completed"
    NOT_COMPLETED = "not_completed"
    NOT_STARTED = "not_started"
    JOURNAL_TOO_SHORT = "journal_too_short"
    NOT_RESTARTABLE = "not_restartable"
    TOO_MANY = "too_many"
    KEY_HELD = "key_held"
    SUPERSEDED = "superseded"
    EXISTS = "exists"


class Accepted(msgspec.Struct, frozen=True):
    """The outcome of a call that created a new invocation or joined a shared one."""

    # The scheduled start time, or 0 to start immediately.
    execute_at_ms: int
    # The invocation that receives the input, if the call shares one with other calls.
    invocation: InvocationId | None = None


class Existing(msgspec.Struct, frozen=True):
    """The outcome of a duplicate call: an invocation with the same ID already exists."""

    execute_at_ms: int
    # The result and its expiry time are set only if the invocation has completed.
    result: Result | None
    expires_at_ms: int
    # True if this same request created the invocation, and was resent after a lost response.
    is_repeat: bool = False
    # See ``Accepted.invocation``.
    invocation: InvocationId | None = None


class Rejected(msgspec.Struct, frozen=True):
    """The outcome of a call that will never run because a pool's queue was full."""

    pool: str
    # The pattern of the rule that limits the queue.
    pattern: str
    # The time until the pool's rate limit or hold allows the next start.
    retry_after_ms: int


class Recorded(msgspec.Struct, frozen=True, gc=False):
    """The outcome of a successful ``Effects`` command, with the indices of the new entries."""

    # The journal index of each appended command or step result, in order.
    indices: tuple[int, ...]
    # For each of those entries, the number of completions that directly follow it.
    completions: tuple[int, ...]
    journal_length: int
    # False if a terminal effect ended the attempt.
    is_running: bool


class Stale(msgspec.Struct, frozen=True):
    """The outcome of an ``Effects`` command that was ignored because its attempt is outdated."""


class NoOutput(msgspec.Struct, frozen=True):
    """The outcome of an ``Effects`` command whose attempt ended without a result.

    The journal has no ``Output`` entry, so the attempt counts as failed.
    """

    recorded: Recorded


class RunsAccepted(msgspec.Struct, frozen=True):
    """The outcome of a ``StartRuns`` command.

    ``statuses`` gives the status of each requested run, such as running, queued or skipped.
    """

    statuses: tuple[RunStatus, ...]


class Ingested(msgspec.Struct, frozen=True):
    """The outcome of an ``Ingest`` command.

    ``is_applied`` is false if the batch was ignored as stale.
    """

    is_applied: bool


Outcome = (
    Accepted
    | Existing
    | Rejected
    | Recorded
    | Stale
    | NoOutput
    | OperatorResult
    | StreamOutcome
    | Published
    | RunsAccepted
    | Ingested
    | None
)
"""The result that is returned to a command's proposer."""
