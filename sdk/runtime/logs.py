"""Logging for handlers: suppresses duplicate records in replays, and adds the invocation ID."""

import asyncio
import logging
from collections.abc import Callable
from contextvars import ContextVar

from perdure.sdk.runtime.labels import current_labels
from perdure.sdk.runtime.loop import DurableLoop

invocation_id: ContextVar[str] = ContextVar("invocation_id", default="")
"""The ID of the invocation whose handler or step is running."""

FAILURE_LINES_VARIABLE = "PERDURE_FAILURE_LOG_LINES"
"""The environment variable that sets how many log lines are reported with a failure."""

observer: Callable[[logging.LogRecord], None] | None = None
"""Called with every log record, after the log handlers have processed it."""


class ReplayFilter(logging.Filter):
    """Drops log records while a handler is replaying.

    The filter also sets attributes on each record, so that format strings can use
    ``%(invocation)s`` and ``%(invocation_labels)s``. Both are empty outside of handlers and steps.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        record.invocation = invocation_id.get()
        record.invocation_labels = str(current_labels.get() or "")
        loop = asyncio._get_running_loop()
        # There is no invocation while an async generator that outlived its handler is closing.
        if not isinstance(loop, DurableLoop) or loop.invocation is None:
            return True
        return loop.invocation.runs_steps and not loop.invocation.journal.is_replaying


_FILTER = ReplayFilter()


def logger(name: str) -> logging.Logger:
    """Returns a standard logger that drops records while a handler is replaying.

    ``perdure run`` and ``perdure dev`` already filter every ``logging.Handler`` that exists at
    startup. With those commands, you only need this function if you add a ``logging.Handler``
    later.

    Args:
        name: The name of the logger, as for ``logging.getLogger``.
    """
    found = logging.getLogger(name)
    found.addFilter(_FILTER)
    return found


def observe_records(new_observer: Callable[[logging.LogRecord], None] | None) -> None:
    """Sets a callback that receives every emitted log record, or removes it if given None.

    It takes effect when the next handler or step runs. See ``stdlib_patches``.
    """
    global observer
    observer = new_observer


def filter_all_handlers() -> None:
    """Adds ``ReplayFilter`` to every existing log handler, so that replays don't repeat logs."""
    loggers = [logging.getLogger(), *map(logging.getLogger, logging.root.manager.loggerDict)]
    handlers = {handler for each in loggers for handler in each.handlers}
    for handler in (*handlers, logging.lastResort):
        if handler is not None:
            handler.addFilter(_FILTER)
