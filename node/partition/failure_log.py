"""Logs the failures and missed deadlines that would go unnoticed, because no caller is waiting."""

from collections import Counter

from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.structured_logging import logger
from perdure.core.timer import Timer
from perdure.engine.tables.invocations import Failure, InvocationOutcome

log = logger("partition")

# Each handler has its own limit, so that a flood of failures doesn't hide a rare one.
LINES_PER_HANDLER_MAX = 10
WINDOW_SECONDS = 60
_MESSAGE_CHARACTERS = 500


class FailureLog:
    """Logs each handler's first failures in a minute, and then the number of remaining ones.

    Missed deadlines have their own events and limit, because they count as cancellations. All of a
    node's leaders share one instance.
    """

    def __init__(self) -> None:
        self._failures = Counter[str]()
        self._missed_deadlines = Counter[str]()
        self._timer = Timer()
        # The last day on which each handler was reported to have used up its allowance.
        self._full_days: dict[str, int] = {}

    def add(
        self, id: InvocationId, handler: str, failure: Failure, outcome: InvocationOutcome
    ) -> None:
        """Reports an invocation that has failed, or was cancelled at its deadline."""
        if not self._timer.is_pending:
            self._timer.start(WINDOW_SECONDS, self.flush)
        has_failed = outcome is InvocationOutcome.FAILED
        counts = self._failures if has_failed else self._missed_deadlines
        counts[handler] += 1
        if counts[handler] > LINES_PER_HANDLER_MAX:
            return
        if has_failed:
            log.warning(
                "invocation.failed",
                id=format_invocation_id(id),
                handler=handler,
                code=failure.code,
                reason=failure.message[:_MESSAGE_CHARACTERS],
            )
        else:
            log.warning("invocation.deadline.missed", id=format_invocation_id(id), handler=handler)

    def add_unarchived(self, handler: str, day: int) -> None:
        """Warns that a handler's failures no longer fit in the archive, at most once a day.

        Each partition has its own allowance, and reports it separately.
        """
        if self._full_days.get(handler) != day:
            self._full_days[handler] = day
            log.warning(
                "invocation.archive.full",
                handler=handler,
                advice="its failures have exceeded today's allowance: "
                "set retention.failures to keep them all",
            )

    def flush(self) -> None:
        """Reports how many invocations weren't logged, and resets the limits."""
        self._timer.cancel()
        for handler, count in self._failures.items():
            if (omitted := count - LINES_PER_HANDLER_MAX) > 0:
                log.warning("invocation.failures.omitted", handler=handler, count=omitted)
        for handler, count in self._missed_deadlines.items():
            if (omitted := count - LINES_PER_HANDLER_MAX) > 0:
                log.warning("invocation.deadlines.omitted", handler=handler, count=omitted)
        self._failures.clear()
        self._missed_deadlines.clear()
