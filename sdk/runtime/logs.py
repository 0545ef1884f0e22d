"""Logging for handlers: suppresses duplicate records in replays, and adds the invocation ID."""

import asyncio
import logging
from collections.abc import Callable
from contextvars import ContextVar

from perdure.sdk.own_log import log as own_log
from perdure.sdk.runtime.labels import current_labels
from perdure.sdk.runtime.loop import DurableLoop

invocation_id: ContextVar[str] = ContextVar("invocation_id", default="")
"""The ID of the invocation whose handler or step is running."""

FAILURE_LINES_VARIABLE = "PERDURE_FAILURE_LOG_LINES"
"""The environment variable that sets how many log lines are reported with a failure."""

observer: Callable[[logging.LogRecord, str], None] | None = None
"""Called with every record that a log handler has written, and with the text that it wrote."""


def is_repeated(record: logging.LogRecord) -> bool:
    """Returns whether a record is being logged by a handler that is replaying its journal."""
    loop = asyncio._get_running_loop()
    # There is no invocation while an async generator that outlived its handler is closing.
    if not isinstance(loop, DurableLoop) or (attempt := loop.attempt) is None:
        return False
    if not attempt.runs_steps:
        return True
    if record.name == own_log.name:
        return False  # The SDK has to report problems with the replay, and avoids its own repeats.
    return attempt.journal.is_replaying and not attempt.journal.is_newly_awake


class InvocationFilter(logging.Filter):
    """Adds the current invocation to log records.

    The filter sets attributes on each record, so that format strings can use
    ``%(invocation)s`` and ``%(invocation_labels)s``. Both are empty outside of handlers and steps.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        record.invocation = invocation_id.get()
        record.invocation_labels = str(current_labels.get() or "")
        return True


_FILTER = InvocationFilter()


def logger(name: str) -> logging.Logger:
    """Returns a standard logger whose records have the ID and labels of the current invocation.

    Log formats can show them with ``%(invocation)s`` and ``%(invocation_labels)s``. Workers already
    provide these fields to every ``logging.Handler`` that exists at startup, so they only need this
    function if you add one later. Like any other logger, it drops records during a replay.

    Args:
        name: The name of the logger, as for ``logging.getLogger``.
    """
    found = logging.getLogger(name)
    found.addFilter(_FILTER)
    return found


def observe_records(new_observer: Callable[[logging.LogRecord, str], None] | None) -> None:
    """Sets ``observer``, or removes it if given None.

    It takes effect when the next handler or step runs. See ``stdlib_patches``.
    """
    global observer
    observer = new_observer


def filter_all_handlers() -> None:
    """Adds ``InvocationFilter`` to every existing log handler."""
    loggers = [logging.getLogger(), *map(logging.getLogger, [*logging.root.manager.loggerDict])]
    handlers = {handler for each in loggers for handler in each.handlers}
    for handler in (*handlers, logging.lastResort):
        if handler is not None:
            handler.addFilter(_FILTER)
