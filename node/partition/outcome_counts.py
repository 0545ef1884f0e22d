"""Counts finished invocations by handler and outcome, for the metrics."""

from perdure.engine.commands.actions import InvocationEnded
from perdure.engine.outcomes import DEADLINE_EXCEEDED
from perdure.engine.tables.invocations import Failure, InvocationOutcome

OUTCOMES = ("succeeded", "failed", "timed_out", "rejected", "canceled", "killed")
"""The values of the ``outcome`` label.

``failed``, ``timed_out`` and ``rejected`` add up to the failures in the hourly statistics.
"""

_SUCCEEDED = InvocationOutcome.SUCCEEDED


class OutcomeCounts:
    """The number and total duration of one handler's finished invocations."""

    __slots__ = ("counts", "duration_ms")

    def __init__(self) -> None:
        self.counts = dict.fromkeys(OUTCOMES, 0)
        self.duration_ms = 0

    def add(self, ended: InvocationEnded) -> None:
        self.counts["succeeded" if ended.outcome is _SUCCEEDED else _unsuccessful(ended)] += 1
        self.duration_ms += ended.duration_ms

    def copy(self) -> "OutcomeCounts":
        copied = OutcomeCounts()
        copied.counts, copied.duration_ms = self.counts.copy(), self.duration_ms
        return copied


def _unsuccessful(ended: InvocationEnded) -> str:
    """Returns the outcome of an invocation that didn't succeed."""
    if not ended.has_failed:
        return "killed" if ended.outcome is InvocationOutcome.KILLED else "canceled"
    if ended.result is DEADLINE_EXCEEDED:
        return "timed_out"
    is_client_error = isinstance(ended.result, Failure) and 400 <= ended.result.code < 500
    return "rejected" if is_client_error else "failed"
