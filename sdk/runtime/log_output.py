"""Observes the text that a program's log handlers write, after all of its filters and formatters.

Only ``StreamHandler.emit``, which file handlers also use, is known to write exactly what it has
formatted. Other log handlers, such as ``QueueHandler`` and Sentry's, format a record first and
redact it later, so their text is never observed.
"""

import logging
from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any, NamedTuple

from perdure.sdk.runtime import logs

CallHandlers = Callable[[logging.Logger, logging.LogRecord], None]
Emit = Callable[[Any, logging.LogRecord], None]


class _Output(NamedTuple):
    """What has been written for the record that is being logged."""

    record: logging.LogRecord
    to_streams: list[str]
    to_files: list[str]


_output = ContextVar[_Output | None]("log_output", default=None)


def wrap_call_handlers(call_handlers: CallHandlers) -> CallHandlers:
    """Makes ``Logger.callHandlers`` pass each written record to ``logs.observer``, once."""

    @wraps(call_handlers)
    def call_and_observe(logger: logging.Logger, record: logging.LogRecord) -> None:
        output = _Output(record, [], [])
        token = _output.set(output)
        try:
            call_handlers(logger, record)
        finally:
            _output.reset(token)
        # A file may be private, and so contain more than the console does.
        texts = output.to_streams or output.to_files
        if texts and logs.observer is not None:
            logs.observer(record, texts[0])

    return call_and_observe


def wrap_emit(emit: Emit) -> Emit:
    """Makes ``StreamHandler.emit`` note the text that it writes."""

    @wraps(emit)
    def emit_and_note(handler: Any, record: logging.LogRecord) -> None:
        output = _output.get()
        # A MemoryHandler also flushes the records of other invocations. The timestamp object
        # identifies a record even if a filter has replaced it with a redacted copy.
        if output is not None and record.created is output.record.created:
            is_file = isinstance(handler, logging.FileHandler)
            handler = _Tap(handler, output.to_files if is_file else output.to_streams)
        emit(handler, record)

    return emit_and_note


class _Tap:
    """A proxy for a log handler. Formatting twice would repeat the formatter's side effects."""

    def __init__(self, handler: logging.Handler, texts: list[str]) -> None:
        self._handler, self._texts = handler, texts

    def __getattr__(self, name: str) -> Any:
        return getattr(self._handler, name)

    def format(self, record: logging.LogRecord) -> object:
        text: object = self._handler.format(record)
        if isinstance(text, str):
            self._texts.append(text)
        return text
