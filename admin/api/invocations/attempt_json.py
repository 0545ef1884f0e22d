"""Response bodies for the recorded attempts of steps and handlers."""

from typing import Literal

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, Time, format_time
from perdure.engine.tables.attempt_history import AttemptHistory, AttemptOutcome, EndedAttempt

_Outcome = Literal["failed", "succeeded", "interrupted"]
_OUTCOMES: dict[int, _Outcome] = {
    AttemptOutcome.FAILED: "failed",
    AttemptOutcome.SUCCEEDED: "succeeded",
    AttemptOutcome.DISCONNECTED: "interrupted",
    AttemptOutcome.LEADER_LOST: "interrupted",
}


class RecordedAttempt(msgspec.Struct, kw_only=True):
    """A finished attempt. Step attempts are timed by the worker's clock.

    `host` and `pid` identify the process that ran the attempt. If `is_end_estimated` is true, the
    server was interrupted, and `ended_at` is when the attempt was last known to be running.
    `are_logs_hidden` is true if the attempt has log lines, but the caller may not read them.
    """

    number: Count
    outcome: _Outcome
    started_at: Time
    ended_at: Time
    is_end_estimated: Given[bool] = UNSET
    host: Given[str] = UNSET
    pid: Given[Count] = UNSET
    message: Given[str] = UNSET
    stacktrace: Given[str] = UNSET
    logs: Given[str] = UNSET
    are_logs_hidden: Given[bool] = UNSET


class RecordedAttempts(msgspec.Struct, kw_only=True):
    """The attempt history of a step, or of the handler if `completion_id` is 0.

    Only the first and latest attempts are listed, and `omitted` counts the rest. A step has no
    history until it fails. The handler's history includes only failed or interrupted attempts.
    """

    completion_id: Count
    step: Given[str] = UNSET
    attempts: list[RecordedAttempt]
    omitted: Count


def history_json(
    completion: int, history: AttemptHistory, *, has_details: bool = False, shows_logs: bool = False
) -> RecordedAttempts:
    """Converts an attempt history to its API representation.

    Stack traces are included only with ``has_details``. Log lines also require ``shows_logs``.
    """
    attempts = [_attempt_json(attempt) for attempt in history.attempts]
    for position, (document, attempt) in enumerate(zip(attempts, history.attempts, strict=True)):
        if has_details:
            document.stacktrace = history.stacktrace_at(position) or UNSET
            document.logs = (shows_logs and attempt.logs) or UNSET
            document.are_logs_hidden = bool(attempt.logs and not shows_logs) or UNSET
    return RecordedAttempts(
        completion_id=completion,
        step=history.step if completion else UNSET,
        attempts=attempts,
        omitted=history.latest.number - len(attempts),
    )


def _attempt_json(attempt: EndedAttempt) -> RecordedAttempt:
    message = attempt.message
    if attempt.outcome == AttemptOutcome.DISCONNECTED:
        message = f"the worker stopped or lost its connection ({message})"
    elif attempt.outcome == AttemptOutcome.LEADER_LOST:
        message = "the server stopped, or another node took over"
    return RecordedAttempt(
        number=attempt.number,
        outcome=_OUTCOMES[attempt.outcome],
        started_at=format_time(attempt.started_at_ms),
        ended_at=format_time(attempt.ended_at_ms),
        is_end_estimated=attempt.outcome == AttemptOutcome.LEADER_LOST or UNSET,
        host=attempt.host or UNSET,
        pid=attempt.pid or UNSET,
        message=message or UNSET,
    )
