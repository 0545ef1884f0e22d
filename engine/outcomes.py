"""Failures of invocations: their own, and those that an operator causes."""

from typing import Literal

from perdure.core.labels import DEADLINE_MESSAGE
from perdure.engine.tables.invocations import Failure

CANCELED = Failure(409, "canceled")
DEADLINE_EXCEEDED = Failure(409, DEADLINE_MESSAGE)
KILLED = Failure(409, "killed")
ERASED = Failure(409, "killed")
"""Callers see a kill, but hooks, history and traces see nothing. Compare it by identity."""
QUEUE_FULL = Failure(429, "too many calls wait for a limit")
"""The call never ran, and counts as one that never existed."""

# Handlers and SDKs spell the failure of a cancelled invocation in both ways.
_CANCELLED = ("canceled", "cancelled", DEADLINE_MESSAGE)


def outcome_of(code: int, message: str) -> Literal["failed", "cancelled", "killed"]:
    """Returns how an invocation ended, from the code and message of its failure."""
    if code == CANCELED.code and message.lower() in _CANCELLED:
        return "cancelled"
    return "killed" if (code, message) == (KILLED.code, KILLED.message) else "failed"
