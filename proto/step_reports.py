"""How a worker tells the server about the steps that it is running.

This extends the service protocol. The server offers it by setting ``step_report`` in the Start
message, and only to workers. If it sets ``attempts_report``, it also stores the failed attempts of
steps, which are all that a service at an address reports.

Payloads are MessagePack; new fields are appended with a default.
"""

from typing import Annotated

import msgspec
from msgspec.structs import replace

REPORT = 0x03F2
"""The type of the frame that carries a ``StepReport``, in the response of an attempt."""

ATTEMPT = 0x03F6
"""The type of the frame that carries an ``AttemptReport``. It needs apply version 7."""

HANDLER = 0
"""Stands for the handler where the completion id of a step is expected."""

CLAIMS_PATH = "/steps"
"""``GET`` returns the ids of all invocations for which the worker has steps, concatenated."""

STOP_PATH = "/steps/stop"
"""``POST`` with an invocation id stops its steps. The response is sent once they have ended."""


class StepProgress(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The last value that a step passed to ``progress``. ``completion`` identifies the step."""

    completion: int
    name: str
    value: bytes


class StepFailure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A step that keeps failing, and that the worker retries without ending the attempt."""

    name: str
    count: int
    message: str


class FailedAttempts(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How many attempts of an unfinished step have failed. ``completion`` identifies the step.

    ``retry_at_ms``: when its next attempt is due, by the worker's clock. 0 if it needn't wait.
    ``command``: its position among the journal's commands, which tells apart steps with one name.
    """

    completion: int
    name: str
    count: int
    retry_at_ms: int = 0
    command: int = 0


class StepCrash(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A step whose isolated worker has died. ``cause`` is a phrase such as "died with SIGSEGV".

    ``attempts``: how many attempts the step has used, including the one that crashed.
    """

    completion: int
    name: str
    attempts: int
    cause: str


class StepReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of an invocation's steps on a worker. Each report replaces the previous one.

    Attributes:
        step: The name of the oldest step that is running or being stopped. Empty if there is none.
        since_ms: When that step started, by the worker's clock.
        is_stopping: Whether a cancelled step has yet to end.
        is_lasting: Whether the report is worth a write to the log.
        progress: The progress of unfinished steps, including those that wait for a retry.
        failure: A recent failure of a step that the worker is retrying.
        crash: The last crash of an unfinished step. Only the server sets this.
        awaited_limit: The limit that ``step`` is waiting for a slot of, if no step is running.
        has_waiting_steps: Whether any step is waiting for a slot, even if others are running.
        failed_attempts: The counts of the steps that have failed and have no recorded result yet.
        attempt: The number of the running or next attempt of ``step``. 0 if it is unknown.
        retry_at_ms: When that attempt is or was due, if it is a retry. No report marks its start.
    """

    step: str = ""
    since_ms: int = 0
    is_stopping: bool = False
    is_lasting: bool = False
    progress: tuple[StepProgress, ...] = ()
    failure: StepFailure | None = None
    crash: StepCrash | None = None
    awaited_limit: str = ""
    has_waiting_steps: bool = False
    failed_attempts: tuple[FailedAttempts, ...] = ()
    attempt: int = 0
    retry_at_ms: int = 0


_Unsigned = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF_FFFF)]
_Time = Annotated[int, msgspec.Meta(ge=0)]


class AttemptReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An attempt of a step that has failed, or that has succeeded after a failure.

    For the ``HANDLER``, it only adds details to the failure that ends the invocation's attempt.
    ``host`` and ``pid`` are set only at an address. A codec encodes the three texts.
    ``is_pending`` means that this is not an attempt: the invocation's attempt is about to end only
    because the step's retry isn't due yet.
    """

    completion: _Unsigned
    name: str = ""
    number: _Unsigned = 0
    started_at_ms: _Time = 0
    ended_at_ms: _Time = 0
    is_success: bool = False
    host: str = ""
    pid: _Unsigned = 0
    message: str = ""
    stacktrace: str = ""
    logs: str = ""
    is_pending: bool = False


NO_STEPS = StepReport()

encode_report = msgspec.msgpack.Encoder().encode
decode_report = msgspec.msgpack.Decoder(StepReport).decode
decode_attempt = msgspec.msgpack.Decoder(AttemptReport).decode


def without_delays(encoded: bytes) -> bytes:
    """Returns an encoded report in which every retry is due."""
    report = decode_report(encoded) if encoded else NO_STEPS
    if not any(each.retry_at_ms for each in report.failed_attempts):
        return encoded
    counts = tuple(replace(each, retry_at_ms=0) for each in report.failed_attempts)
    return encode_report(replace(report, failed_attempts=counts))
