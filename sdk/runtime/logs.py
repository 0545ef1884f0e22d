"""Logging for handlers: suppresses duplicate records in replays, and adds the invocation ID."""

import asyncio
import logging
from contextvars import ContextVar

from perdure.sdk.runtime.labels import current_labels
from perdure.sdk.runtime.loop import DurableLoop

invocation_id: ContextVar[str] = ContextVar("invocation_id", default="")
"""The ID of the invocation whose handler or step is running."""


class ReplayFilter(logging.Filter):
    """Drops a handler's log records while it is replaying.

    Formats may use ``%(invocation)s`` and ``%(invocation_labels)s``, which are empty outside of
    handlers and steps.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        record.invocation = invocation_id.get()
        record.invocation_labels = str(current_labels.get() or "")
        loop = asyncio._get_running_loop()
        if not isinstance(loop, DurableLoop):
            return True
        return loop.invocation.runs_steps and not loop.invocation.journal.is_replaying


_FILTER = ReplayFilter()


def logger(name: str) -> logging.Logger:
    """Returns a standard logger that drops records while a handler is replaying.

    ``perdure run`` and ``perdure dev`` already filter the log handlers that exist at startup, so
    there you only need this if you add log handlers later.

    Args:
        name: The name of the logger, as for ``logging.getLogger``.
    """
    found = logging.getLogger(name)
    found.addFilter(_FILTER)
    return found


def filter_all_handlers() -> None:
    """Adds the replay filter to every existing log handler."""
    loggers = [logging.getLogger(), *map(logging.getLogger, logging.root.manager.loggerDict)]
    handlers = {handler for each in loggers for handler in each.handlers}
    for handler in (*handlers, logging.lastResort):
        if handler is not None:
            handler.addFilter(_FILTER)
