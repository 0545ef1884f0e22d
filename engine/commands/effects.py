"""The effects that an attempt can have on its invocation, as logged in an ``Effects`` command."""

import msgspec

from perdure.core.labels import Labels
from perdure.engine.tables.attempt_history import EndedAttempt
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import Failure, RunningSteps
from perdure.engine.tables.journal import AttemptFailure, CallInfo


class Append(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """Records one of the handler's operations as a new journal entry.

    ``call`` is set for ``Call`` and ``OneWayCall`` entries, which call another handler.
    """

    type_code: int
    payload: bytes
    call: CallInfo | None = None


class CompleteRun(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Records the result of a step.

    "Run" is the service protocol's term for a step. ``payload`` is the encoded completion to append
    to the journal.
    """

    completion_id: int
    payload: bytes
    failed: bool


class Suspend(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Suspends the invocation until the future ``awaiting`` completes."""

    awaiting: Future
    # The number of journal entries that were sent to the attempt.
    delivered: int


class End(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Ends the run with the result in the journal's last ``Output`` entry.

    The invocation completes, unless it continues as new or must first wait for cancelled children.
    """

    # The handler's declared output type, or None if the leader didn't provide it.
    content_type: str | None = None
    # True if the content type also applies to an empty output.
    is_empty_typed: bool = False


class Fail(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Fails the invocation permanently, even if its journal already contains an output."""

    failure: Failure
    event: AttemptFailure | None = None
    # True if the leader is completing a cancellation that the handler can't receive.
    is_cancellation: bool = False


class PauseAttempt(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Pauses the invocation after a failed attempt, until an operator resumes it."""

    event: AttemptFailure | None = None


class AttemptFailed(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Records diagnostics for a failed attempt that will be retried."""

    event: AttemptFailure


class Yield(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Carries out an operator's request to pause, now that no attempt is running.

    If the request has since been withdrawn, the invocation continues instead.
    """

    # The failure that ended the attempt, or otherwise the most recent failure.
    event: AttemptFailure | None = None


class BackOff(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """Releases the invocation's slots after a failed attempt, and retries at ``retry_at_ms``."""

    retry_at_ms: int
    # The retry and failure counts carry over to the next session.
    retries: int
    failures: int
    # True if the retry queues like a new call, and counts towards rate limits.
    needs_start: bool = False
    # The journal length when the attempt started. A cancellation that arrived later exempts the
    # retry from rate limits.
    known_entries: int = 0


class Attempted(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Reports the number of attempts so far, for use in hook events.

    The leader logs this effect only if hooks are configured.
    """

    attempts: int
    # The latest failure. It is set only to trigger the ``retrying`` event.
    failure: AttemptFailure | None = None


class ReportSteps(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Reports the state of the invocation's steps. ``steps=None`` clears the previous report."""

    steps: RunningSteps | None


class BindHost(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """Binds a sticky invocation to the current attempt's host, so that later attempts run there.

    Ignored if an operator has since moved the invocation to another host.
    """

    host: str


class SetLabels(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Updates the invocation's labels at the handler's request. An empty value removes a label."""

    changes: Labels


class HoldBack(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """Stops a shared pool from starting invocations for ``duration_ms``.

    Ignored unless the requesting invocation is a member of the pool.
    """

    pool: str
    duration_ms: int


class RequestPermit(msgspec.Struct, frozen=True, array_like=True, tag=16, gc=False):
    """Asks ``pool`` for permission to retry a step.

    The retry counts towards the pool's rate limit. The request is ignored unless the invocation
    belongs to the pool.
    """

    pool: str


class RecordAttempt(msgspec.Struct, frozen=True, array_like=True, tag=17, gc=False):
    """Adds a failed or interrupted attempt to the invocation's attempt history.

    ``completion`` is the completion ID of the step, or 0 for an attempt of the handler itself.
    """

    completion: int
    step: str
    attempt: EndedAttempt


class RecordRetry(msgspec.Struct, frozen=True, array_like=True, tag=18, gc=False):
    """Records a retry's start time in the latest entry of the handler's attempt history.

    Has no effect if that entry already has a retry time.
    """

    started_at_ms: int


class AwaitHost(msgspec.Struct, frozen=True, array_like=True, tag=19, gc=False):
    """Reports that the host of an invocation in a pool or scope is missing.

    The session continues. If it releases its slots, it must end with ``RejoinPools`` instead of
    starting an attempt.
    """

    releases_slots: bool


class SwitchPools(msgspec.Struct, frozen=True, array_like=True, tag=27, gc=False):
    """Ends the session, and queues the invocation in the shared pools that its handler now has."""

    pools: tuple[str, ...]
    priority: int
    # The retry and failure counts carry over to the next session.
    retries: int
    failures: int


class RejoinPools(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """Ends the session, and queues the invocation in its pools again."""

    # The retry and failure counts carry over to the next session.
    retries: int
    failures: int


class NoteSaga(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """Records that the invocation's handler uses sagas."""


class LeavePools(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """Releases the slots of an invocation whose handler is paused.

    It must record ``RejoinPools`` before its next attempt.
    """


class Requeue(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """Ends the session, and starts a new one at the back of the invoker's backlog."""

    # The retry and failure counts carry over to the next session.
    retries: int
    failures: int


class NoteWait(msgspec.Struct, frozen=True, array_like=True, tag=24, gc=False):
    """Records a wait like ``Suspend``, but lets the attempt continue."""

    awaiting: Future
    delivered: int


class NoteChangedArguments(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """Reports that the step or call at journal ``index`` was replayed with different arguments."""

    index: int
    location: str


class RequestStart(msgspec.Struct, frozen=True, array_like=True, tag=26, gc=False):
    """Asks ``pool`` whether an invocation that has had to wait for a worker may start now."""

    pool: str


Effect = (
    Append
    | CompleteRun
    | Suspend
    | End
    | Fail
    | PauseAttempt
    | AttemptFailed
    | Yield
    | Attempted
    | BackOff
    | ReportSteps
    | BindHost
    | SetLabels
    | HoldBack
    | RequestPermit
    | RecordAttempt
    | RecordRetry
    | AwaitHost
    | RejoinPools
    | SwitchPools
    | Requeue
    | NoteSaga
    | LeavePools
    | NoteWait
    | NoteChangedArguments
    | RequestStart
)
