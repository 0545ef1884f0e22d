"""The attempts of steps and handlers that have failed, for people who debug them.

| table | key | row |
| --- | --- | --- |
| ``attempt_histories`` | id, u32 completion id of a step, or 0 for the handler | its history |

These aren't events, because the invoker and the status depend on an invocation's last event, and
one step's failures would evict those of all others.
"""

from enum import IntEnum

import msgspec


class AttemptOutcome(IntEnum):
    FAILED = 0
    SUCCEEDED = 1
    """Only recorded for a step that has failed before."""
    DISCONNECTED = 2
    """The connection to the worker or service was lost."""
    LEADER_LOST = 3
    """The partition's leader stopped. The attempt ended at or after ``ended_at_ms``."""


class EndedAttempt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An attempt of a step or of a handler.

    Attributes:
        number: Its position in the history, from 1. In an effect, it is the reporter's own count,
            which starts over after a resume, or 0 for "the next one".
        host: The host of the process with ``pid`` that ran it, if that is known.
        logs: Its last log lines. They are a payload, so reading them needs the ``read`` permission.
        retried_at_ms: When the next attempt started, or 0 if that is unknown.
        has_next_stacktrace: ``stacktrace`` is omitted, because the next attempt has the same one.
    """

    number: int
    outcome: int
    started_at_ms: int
    ended_at_ms: int
    host: str = ""
    pid: int = 0
    message: str = ""
    stacktrace: str = ""
    logs: str = ""
    retried_at_ms: int = 0
    has_next_stacktrace: bool = False

    @property
    def is_interrupted(self) -> bool:
        return self.outcome in (AttemptOutcome.DISCONNECTED, AttemptOutcome.LEADER_LOST)

    @property
    def text_size(self) -> int:
        return len(self.message) + len(self.stacktrace) + len(self.logs)


class AttemptHistory(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The first attempt and the latest ones: ``1 <= len(attempts) <= RECORDED_ATTEMPTS_MAX``.

    ``step`` is the name of the step. In the handler's history, it is that of the step whose failure
    ended the latest attempt, if any. ``recorded_at_ms`` and ``command_count`` are the partition's
    time and the journal's number of commands when that attempt was added, and ``reported_number``
    is the number that its effect had.
    """

    step: str
    attempts: tuple[EndedAttempt, ...]
    recorded_at_ms: int
    command_count: int
    reported_number: int

    @property
    def latest(self) -> EndedAttempt:
        return self.attempts[-1]

    def stacktrace_at(self, position: int) -> str:
        """Returns the stack trace of ``attempts[position]``."""
        stored = (each for each in self.attempts[position:] if not each.has_next_stacktrace)
        return next(stored).stacktrace
