"""Results of applying a command: actions for the leader, and an outcome for the proposer.

Actions are only hints. Followers ignore them, and a new leader finds the same work in the tables.
So nothing is lost if a leader fails before it executes an action.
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
from perdure.engine.tables.invocations import InvocationOutcome, Result, RunningSteps, Spec, Target
from perdure.engine.tables.schedules import RunStatus


class StartAttempt(msgspec.Struct, frozen=True):
    """The invocation runs in ``session``: start an attempt. If it waits for a retry, start now.

    ``counters``: retries and failures of the session before, if a long retry delay ended it.
    """

    id: InvocationId
    session: int
    counters: tuple[int, int] = (0, 0)


class QueueChanged(msgspec.Struct, frozen=True):
    """The invocation is in another queue of the ``invoked`` index."""

    id: InvocationId


class AbortAttempt(msgspec.Struct, frozen=True):
    """The invocation doesn't run any longer: abort its attempt, and stop its steps.

    ``steps`` are those that its row recorded, and ``lock`` is the object that it had locked.
    """

    id: InvocationId
    steps: RunningSteps | None = None
    lock: bytes = b""


class FinishAttempt(msgspec.Struct, frozen=True):
    """A pause was requested: let the session's current attempt end, and start no other."""

    id: InvocationId
    session: int


class PermitGranted(msgspec.Struct, frozen=True):
    """A pool allows the running attempt to retry a step."""

    id: InvocationId
    pool: str


class NotificationsAppended(msgspec.Struct, frozen=True):
    """Notifications were appended: send them to the running attempt, if there is one."""

    id: InvocationId
    journal_length: int


class InvocationEnded(msgspec.Struct, frozen=True, eq=False):
    """The invocation has a result: return it to clients that wait.

    ``spec`` is for observers, because the tables may have deleted the invocation already.
    """

    id: InvocationId
    result: Result
    spec: Spec | None = None
    outcome: InvocationOutcome = InvocationOutcome.SUCCEEDED

    def __eq__(self, other: object) -> bool:
        """Compares what the invocation ended with, and not ``spec``."""
        if not isinstance(other, InvocationEnded):
            return NotImplemented
        return (self.id, self.result) == (other.id, other.result)

    def __hash__(self) -> int:
        return hash((self.id, self.result))


class SetTimer(msgspec.Struct, frozen=True):
    """A timer was stored in ``timers`` or ``expiries``."""

    key: bytes


class SendMessage(msgspec.Struct, frozen=True):
    """A message to another partition was stored in the outbox."""

    partition: int
    sequence: int


class MessageApplied(msgspec.Struct, frozen=True):
    """Messages from another partition's outbox were applied up to ``sequence``."""

    partition: int
    sequence: int


class ScanLostCalls(msgspec.Struct, frozen=True):
    """Some partition has lost records: request the results of calls again (``RequestResults``)."""


class ScanPools(msgspec.Struct, frozen=True):
    """Invocations may wait although there is room: look at all pools (``RefreshPools``)."""


class LeaderAnnounced(msgspec.Struct, frozen=True):
    """An announcement was applied: its writer leads now.

    ``previous_time_ms`` is the time of the record before it, when its predecessor was still alive.
    """

    epoch: int
    incarnation: int
    previous_time_ms: int = 0


class WorkflowDropped(msgspec.Struct, frozen=True):
    """State was dropped with a workflow's run. Replicas of older releases may still have it."""

    service: str
    key: str


class ScheduleDue(msgspec.Struct, frozen=True):
    """The time of a schedule was stored in ``schedule_times``."""

    key: bytes


class ScheduleChanged(msgspec.Struct, frozen=True):
    """A schedule was changed or removed, or one of its runs has ended. Only for statistics."""

    key: bytes


class RunCounted(msgspec.Struct, frozen=True):
    """A run of a schedule has a new status."""

    status: RunStatus


class HookCalled(msgspec.Struct, frozen=True):
    """An event has called a hook. Only for statistics."""

    hook: str
    event: str


class CallsCoalesced(msgspec.Struct, frozen=True):
    """An invocation that ``count`` calls share has started. Only for statistics."""

    target: Target
    count: int


class CallRejected(msgspec.Struct, frozen=True):
    """A client's call was refused, because rule ``pattern`` lets no further one wait.

    Only for statistics.
    """

    pattern: str


class SubscriptionsChanged(msgspec.Struct, frozen=True):
    """Subscriptions, or the systems that they read from, have changed."""


class SourcePartitionChanged(msgspec.Struct, frozen=True):
    """Invocations of a part have ended, so that it may have room for more."""

    key: bytes


class CallDecided(msgspec.Struct, frozen=True):
    """A shared pool has decided about a client's call that it could refuse."""

    id: InvocationId
    refusal: "Rejected | None"


Action = (
    StartAttempt
    | QueueChanged
    | AbortAttempt
    | FinishAttempt
    | NotificationsAppended
    | InvocationEnded
    | SetTimer
    | SendMessage
    | MessageApplied
    | ScanLostCalls
    | ScanPools
    | LeaderAnnounced
    | WorkflowDropped
    | StreamChanged
    | ForkDecided
    | ScheduleDue
    | ScheduleChanged
    | RunCounted
    | HookCalled
    | CallsCoalesced
    | CallRejected
    | SubscriptionsChanged
    | SourcePartitionChanged
    | CallDecided
    | PermitGranted
)


class OperatorResult(Enum):
    """Result of an operator's request."""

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


class Accepted(msgspec.Struct, frozen=True):
    """A new invocation was accepted. ``execute_at_ms`` 0: it runs immediately.

    ``invocation`` is the invocation that receives the input, if the call shares it with others.
    """

    execute_at_ms: int
    invocation: InvocationId | None = None


class Existing(msgspec.Struct, frozen=True):
    """An invocation with this id exists already.

    ``result`` and ``expires_at_ms`` are set if it has completed. ``is_repeat``: the same request
    created it, and was sent again because its response was lost. ``invocation`` has the same
    meaning as in ``Accepted``.
    """

    execute_at_ms: int
    result: Result | None
    expires_at_ms: int
    is_repeat: bool = False
    invocation: InvocationId | None = None


class Rejected(msgspec.Struct, frozen=True):
    """The call would have to wait in ``pool``, where rule ``pattern`` lets no further one wait.

    Nothing was stored. ``retry_after_ms``: until the next start, as far as its rate says.
    """

    pool: str
    pattern: str
    retry_after_ms: int


class Recorded(msgspec.Struct, frozen=True, gc=False):
    """The effects of an attempt were recorded.

    - ``indices``: journal index of each appended command or run completion, in order.
    - ``completions``: for each of them, the number of completions that directly follow.
    - ``is_running``: False if a terminal effect ended the attempt.
    """

    indices: tuple[int, ...]
    completions: tuple[int, ...]
    journal_length: int
    is_running: bool


class Stale(msgspec.Struct, frozen=True):
    """The effects came from an old attempt. They were ignored."""


class NoOutput(msgspec.Struct, frozen=True):
    """The attempt ended without an Output in the journal, so it failed."""

    recorded: Recorded


class RunsAccepted(msgspec.Struct, frozen=True):
    """Runs of a schedule were started, queued or skipped: the status of each."""

    statuses: tuple[RunStatus, ...]


class Ingested(msgspec.Struct, frozen=True):
    """Records of a source were applied, or ignored because its part isn't where the reader was."""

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
"""Result of a command for its proposer."""
