"""Logs failed invocations that have no waiting caller, and would otherwise go unnoticed."""

from collections import Counter

from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.structured_logging import logger
from perdure.core.timer import Timer
from perdure.engine.tables.invocations import Failure

log = logger("partition")

# Each handler has its own limit, so that a flood of failures doesn't hide a rare one.
LINES_PER_HANDLER_MAX = 10
WINDOW_SECONDS = 60
_MESSAGE_CHARACTERS = 500


class FailureLog:
    """Logs each handler's first failures in a minute, and then the number of remaining ones.

    All of a node's leaders share one instance.
    """

    def __init__(self) -> None:
        self._counts = Counter[str]()
        self._timer = Timer()

    def add(self, id: InvocationId, handler: str, failure: Failure) -> None:
        if not self._timer.is_pending:
            self._timer.start(WINDOW_SECONDS, self.flush)
        self._counts[handler] += 1
        if self._counts[handler] <= LINES_PER_HANDLER_MAX:
            log.warning(
                "invocation.failed",
                id=format_invocation_id(id),
                handler=handler,
                code=failure.code,
                reason=failure.message[:_MESSAGE_CHARACTERS],
            )

    def flush(self) -> None:
        """Reports the failures that weren't logged, and resets the limits."""
        self._timer.cancel()
        for handler, count in self._counts.items():
            if (omitted := count - LINES_PER_HANDLER_MAX) > 0:
                log.warning("invocation.failures.omitted", handler=handler, count=omitted)
        self._counts.clear()
