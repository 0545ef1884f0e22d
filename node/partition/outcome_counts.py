"""Counts finished invocations by outcome for each handler and Django task, for the metrics."""

from collections import defaultdict

from perdure.core.django_tasks import DJANGO_SERVICE, task_name
from perdure.core.limits import NAME_BYTES_MAX, STATISTICS_ROWS_PER_DAY_MAX
from perdure.engine.commands.actions import InvocationEnded
from perdure.engine.outcomes import DEADLINE_EXCEEDED
from perdure.engine.tables.daily_totals import DAY_MS
from perdure.engine.tables.invocations import Failure, InvocationOutcome, Target

OUTCOMES = ("succeeded", "failed", "timed_out", "rejected", "canceled", "killed")
"""The values of the ``outcome`` label.

``failed``, ``timed_out`` and ``rejected`` add up to the failures in the hourly statistics.
"""

_SUCCEEDED = InvocationOutcome.SUCCEEDED


class OutcomeCounts:
    """The number and total duration of one handler's or task's finished invocations."""

    __slots__ = ("counts", "duration_ms", "unawaited_rejections")

    def __init__(self) -> None:
        self.counts = dict.fromkeys(OUTCOMES, 0)
        self.duration_ms = 0
        # The rejected invocations for which neither a client nor a handler was waiting.
        self.unawaited_rejections = 0

    def add(self, ended: InvocationEnded, has_waiting_client: bool) -> None:
        outcome = "succeeded" if ended.outcome is _SUCCEEDED else _unsuccessful(ended)
        self.counts[outcome] += 1
        self.duration_ms += ended.duration_ms
        if outcome == "rejected" and ended.is_unheard_failure and not has_waiting_client:
            self.unawaited_rejections += 1

    def copy(self) -> "OutcomeCounts":
        copied = OutcomeCounts()
        copied.counts, copied.duration_ms = self.counts.copy(), self.duration_ms
        copied.unawaited_rejections = self.unawaited_rejections
        return copied


class Outcomes:
    """A node's counts for each handler, and additionally for each Django task.

    A task's name is its invocation's key, which callers choose, so the number of tasks has the same
    limit as in the stored statistics. Further tasks share the empty name until the next UTC day.
    """

    def __init__(self) -> None:
        # Keyed by service and handler.
        self.handlers = defaultdict[tuple[str, str], OutcomeCounts](OutcomeCounts)
        # Keyed by service, handler and task.
        self.tasks = defaultdict[tuple[str, str, str], OutcomeCounts](OutcomeCounts)
        self._day = 0

    def add(
        self, target: Target, ended: InvocationEnded, has_waiting_client: bool, now_ms: int
    ) -> None:
        """Counts an invocation of ``target`` that ends now."""
        self.handlers[target.service, target.handler].add(ended, has_waiting_client)
        # The first test saves other handlers a call.
        if DJANGO_SERVICE in target.service and (task := task_name(target.service, target.key)):
            self._find_task(target, task, now_ms // DAY_MS).add(ended, has_waiting_client)

    def _find_task(self, target: Target, task: str, day: int) -> OutcomeCounts:
        if day > self._day:
            self._day = day
            # Otherwise, names that are no longer used would keep out new ones until a restart.
            if len(self.tasks) > STATISTICS_ROWS_PER_DAY_MAX:
                self.tasks.clear()
        key = target.service, target.handler, task[:NAME_BYTES_MAX]
        if key not in self.tasks and len(self.tasks) >= STATISTICS_ROWS_PER_DAY_MAX:
            key = target.service, target.handler, ""
        return self.tasks[key]


def _unsuccessful(ended: InvocationEnded) -> str:
    """Returns the outcome of an invocation that didn't succeed."""
    if not ended.has_failed:
        return "killed" if ended.outcome is InvocationOutcome.KILLED else "canceled"
    if ended.result is DEADLINE_EXCEEDED:
        return "timed_out"
    is_client_error = isinstance(ended.result, Failure) and 400 <= ended.result.code < 500
    return "rejected" if is_client_error else "failed"
