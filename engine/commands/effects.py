"""Effects of an attempt on its invocation. ``Effects`` in ``commands.py`` carries them."""

import msgspec

from perdure.core.labels import Labels
from perdure.engine.tables.attempt_history import EndedAttempt
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import Failure, RunningSteps
from perdure.engine.tables.journal import AttemptFailure, CallInfo


class Append(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """The service has sent a command. ``call`` is set for Call and OneWayCall."""

    type_code: int
    payload: bytes
    call: CallInfo | None = None


class CompleteRun(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """The service has proposed the result of a run. ``payload`` is the notification to store."""

    completion_id: int
    payload: bytes
    failed: bool


class Suspend(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The attempt suspended to wait for ``awaiting``. ``delivered`` entries were sent to it."""

    awaiting: Future
    delivered: int


class End(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """The attempt ended. The last Output is the result of the invocation.

    ``content_type`` is what the handler declares for its output, or None if the leader didn't say.
    ``is_empty_typed``: even if the output is empty.
    """

    content_type: str | None = None
    is_empty_typed: bool = False


class Fail(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """The invocation ends with this failure, regardless of its journal.

    ``is_cancellation``: the leader carries out a cancellation that the handler can't receive.
    """

    failure: Failure
    event: AttemptFailure | None = None
    is_cancellation: bool = False


class PauseAttempt(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """The attempt failed, and the invocation waits for an operator."""

    event: AttemptFailure | None = None


class AttemptFailed(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """The attempt failed and will be retried. The failure is recorded for people."""

    event: AttemptFailure


class Yield(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """The attempt ended because of a requested pause.

    Ignored if the request was withdrawn. ``event`` is the failure that ended the attempt, or the
    last one.
    """

    event: AttemptFailure | None = None


class BackOff(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """The attempt failed, and the invocation frees its places in scopes until ``retry_at_ms``.

    ``retries`` and ``failures``: the session's counters, which the next one continues.
    ``needs_start``: the retry counts towards rate limits, unless a cancellation has arrived since
    the ``known_entries`` that the attempt began with.
    """

    retry_at_ms: int
    retries: int
    failures: int
    needs_start: bool = False
    known_entries: int = 0


class Attempted(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Number of attempts that the session has had, for hooks. Not recorded without hooks.

    ``failure``: the last one, if hooks get the event ``retrying``.
    """

    attempts: int
    failure: AttemptFailure | None = None


class ReportSteps(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """The worker has reported its running steps. None: there are none any more."""

    steps: RunningSteps | None


class BindHost(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """A sticky invocation has started on this host. Ignored if an operator has just set another."""

    host: str


class SetLabels(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """The handler has changed its labels. An empty value removes one."""

    changes: Labels


class HoldBack(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """Holds back a shared pool. Ignored unless the invocation counts in it."""

    pool: str
    duration_ms: int


class RequestPermit(msgspec.Struct, frozen=True, array_like=True, tag=16, gc=False):
    """Asks a pool to allow the retry of a step. Ignored unless the invocation counts in it."""

    pool: str


class RecordAttempt(msgspec.Struct, frozen=True, array_like=True, tag=17, gc=False):
    """Adds an attempt to the history of a step, or of the handler if ``completion`` is 0."""

    completion: int
    step: str
    attempt: EndedAttempt


class RecordRetry(msgspec.Struct, frozen=True, array_like=True, tag=18, gc=False):
    """An attempt has started after the last one in the handler's history."""

    started_at_ms: int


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
)
