"""The protocol extension that lets a worker report its running steps.

The server advertises it to connected workers by setting ``step_report`` in the Start message. A
second field, ``attempts_report``, says that the server also stores reports of failed step attempts.
Services that are registered by URL report their attempts, but not their running steps.

Payloads are MessagePack arrays, so new fields must be appended and must have a default.
``StepReport`` can change only with a new apply version, because ``without_delays`` encodes it
again. Fields that it may drop belong in ``TimedReport``.
"""

from typing import Annotated

import msgspec
from msgspec.structs import replace

HANDLER = 0
"""The pseudo completion id that refers to the handler itself rather than to a step."""

CLAIMS_PATH = "/steps"
"""The worker endpoint (``GET``) that lists the invocations for which the worker has steps.

The response body is their ids, concatenated.
"""

STOP_PATH = "/steps/stop"
"""The worker endpoint (``POST``) that stops the steps of the invocation whose id is the body.

The response is sent once those steps have ended.
"""


class StepProgress(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The last value that a step passed to ``progress``.

    The step is identified by ``completion``, the ID under which the journal will record its result.
    """

    completion: int
    name: str
    value: bytes


class StepFailure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes a step that keeps failing.

    The worker retries the step itself, without ending the invocation's attempt.
    """

    name: str
    count: int
    message: str


class FailedAttempts(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Records how many times an unfinished step has failed, and when to retry it.

    The step is identified by ``completion``, the ID under which the journal will record its result.
    """

    completion: int
    name: str
    count: int
    # When the next attempt is due by the worker's clock, or 0 to retry immediately.
    retry_at_ms: int = 0
    # The step's command index, which distinguishes steps with the same name.
    command: int = 0


class StepCrash(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes a step attempt that crashed its worker process.

    The crash can be attributed to the step because its invocation was running alone, in an
    *isolated* worker.
    """

    completion: int
    name: str
    # The number of attempts used, including the one that crashed.
    attempts: int
    # A phrase such as "died with SIGSEGV".
    cause: str


class StepReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of an invocation's steps on a worker. Each report replaces the previous one."""

    # The name of the oldest step that is running or being stopped, if any.
    step: str = ""
    # When that step started, by the worker's clock.
    since_ms: int = 0
    # True if a cancelled step hasn't finished yet.
    is_stopping: bool = False
    # True if the report should be written to the log.
    is_lasting: bool = False
    # The progress of unfinished steps, including any that are waiting to be retried.
    progress: tuple[StepProgress, ...] = ()
    # A recent failure of a step that the worker is retrying.
    failure: StepFailure | None = None
    # The last crash of an unfinished step. Only the server sets this.
    crash: StepCrash | None = None
    # If no step is running, the concurrency limit that is blocking ``step``.
    awaited_limit: str = ""
    # True if any step is waiting for a slot, even if others are running.
    has_waiting_steps: bool = False
    # The failure counts of the steps that have no recorded result yet.
    failed_attempts: tuple[FailedAttempts, ...] = ()
    # The number of the current or next attempt of ``step``, or 0 if unknown.
    attempt: int = 0
    # If that attempt is a retry, when it is due. No report is sent when it actually starts.
    retry_at_ms: int = 0


class TimedReport(StepReport, frozen=True):
    """The report for a step that has a timeout."""

    # Only reserves the position that ``node/invoker/protocol/wakeups.py`` uses.
    wake_index: int | None = None
    # The shorter of the ``timeout`` and ``stall_timeout`` of ``step``.
    timeout_ms: int = 0


_Unsigned = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF_FFFF)]
_Time = Annotated[int, msgspec.Meta(ge=0)]


class AttemptReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Reports a step attempt that failed, or that succeeded after an earlier failure.

    If ``completion`` is ``HANDLER``, the report isn't about a step. It adds details to the
    handler's own failure, which ends the invocation's attempt, unless ``changed_index`` is set.
    """

    completion: _Unsigned
    name: str = ""
    number: _Unsigned = 0
    started_at_ms: _Time = 0
    ended_at_ms: _Time = 0
    is_success: bool = False
    # Only services registered by URL set the host and pid.
    host: str = ""
    pid: _Unsigned = 0
    # If the program has a payload codec, it encodes the message, stack trace and logs.
    message: str = ""
    stacktrace: str = ""
    logs: str = ""
    # If true, no step attempt took place. The invocation's attempt is about to end only because the
    # step's retry isn't due yet.
    is_pending: bool = False
    # If set, nothing has failed. The step or call at this journal index and source location was
    # replayed with different arguments. Only sent if Start has `wants_changed_arguments`.
    changed_index: _Unsigned = 0
    changed_location: str = ""


NO_STEPS = StepReport()

encode_report = msgspec.msgpack.Encoder().encode
decode_report = msgspec.msgpack.Decoder(StepReport).decode
decode_attempt = msgspec.msgpack.Decoder(AttemptReport).decode
decode_timed_report = msgspec.msgpack.Decoder(TimedReport).decode


def decode_worker_report(encoded: bytes) -> StepReport:
    """Decodes a report, as a ``TimedReport`` only if it has a timeout."""
    report = decode_timed_report(encoded)
    return report if report.timeout_ms else decode_report(encoded)


def without_delays(encoded: bytes) -> bytes:
    """Returns an encoded ``StepReport`` with the retry times in ``failed_attempts`` cleared.

    This is used when an invocation is resumed, so that its failed steps are retried immediately.
    """
    report = decode_report(encoded) if encoded else NO_STEPS
    if not any(each.retry_at_ms for each in report.failed_attempts):
        return encoded
    counts = tuple(replace(each, retry_at_ms=0) for each in report.failed_attempts)
    return encode_report(replace(report, failed_attempts=counts))
