"""The failed attempts of steps and handlers, stored for debugging.

| table | key | row |
| --- | --- | --- |
| ``attempt_histories`` | id, u32 completion id of a step (0 for the handler) | ``AttemptHistory`` |

Attempts aren't stored in the ``events`` table, for two reasons. First, new rows would change an
invocation's last event, and both the invoker and the reported status depend on that event. Second,
a step that keeps failing would evict the history of all other steps.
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
    """A finished attempt of a step or handler."""

    # The attempt number, starting at 1. In an effect, this is the reporter's own count, which
    # restarts after a resume, or 0 to use the next number.
    number: int
    outcome: int
    started_at_ms: int
    ended_at_ms: int
    # The host and process that ran the attempt, if known.
    host: str = ""
    pid: int = 0
    message: str = ""
    stacktrace: str = ""
    # The last log lines. They count as a payload, so they require the ``read`` permission.
    logs: str = ""
    # When the next attempt started, or 0 if unknown.
    retried_at_ms: int = 0
    # True if ``stacktrace`` is omitted because the next attempt has the same one.
    has_next_stacktrace: bool = False

    @property
    def is_interrupted(self) -> bool:
        return self.outcome in (AttemptOutcome.DISCONNECTED, AttemptOutcome.LEADER_LOST)

    @property
    def text_size(self) -> int:
        return len(self.message) + len(self.stacktrace) + len(self.logs)


class AttemptHistory(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The recorded attempts of a step or handler. Only the first and the latest few are kept."""

    # The step's name. In a handler's history, this is the step whose failure ended the latest
    # attempt, if any.
    step: str
    # Invariant: 1 <= len(attempts) <= RECORDED_ATTEMPTS_MAX.
    attempts: tuple[EndedAttempt, ...]
    # The partition's time and the journal's command count when the latest attempt was added.
    recorded_at_ms: int
    command_count: int
    # The latest attempt's number as it was reported in its effect.
    reported_number: int

    @property
    def latest(self) -> EndedAttempt:
        return self.attempts[-1]

    def stacktrace_at(self, position: int) -> str:
        """Returns the stack trace of ``self.attempts[position]``.

        It may come from a later attempt, because consecutive identical traces are stored once.
        """
        stored = (each for each in self.attempts[position:] if not each.has_next_stacktrace)
        return next(stored).stacktrace
