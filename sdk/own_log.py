"""The logger for the SDK's own messages.

These messages often quote untrusted text from callers, so the logger escapes control characters to
prevent log injection.
"""

import logging
from functools import cache

from perdure.core.escaping import escape, format_traceback
from perdure.core.loggers import get_logger


def _escape_record(record: logging.LogRecord) -> bool:
    """Escapes control characters in a log record's arguments and traceback.

    The format string and the exception are unchanged, because error trackers use them to group
    records. As a logging filter, this always returns True to keep the record.
    """
    if isinstance(record.args, tuple):
        record.args = tuple(map(_escape_argument, record.args))
    if record.exc_info and (error := record.exc_info[1]) is not None:
        record.exc_text = format_traceback(error, record.exc_info[2])
    return True


def _escape_argument(value: object) -> object:
    if isinstance(value, str):
        return escape(value)
    return _EscapedError(value) if isinstance(value, BaseException) else value


class _EscapedError:
    """A log argument that escapes the text of a wrapped exception.

    Formatting is deferred because the exception's ``__str__`` may fail. The ``logging`` module then
    handles the failure as usual.
    """

    def __init__(self, error: BaseException) -> None:
        self._error = error

    def __str__(self) -> str:
        return escape(str(self._error))

    def __repr__(self) -> str:
        return escape(repr(self._error))


log = get_logger("perdure.handlers")
log.addFilter(_escape_record)


@cache
def warn_unsupported(subject: str, options: str) -> None:
    """Warns that the server doesn't support ``options``.

    ``subject`` names whatever uses the options, such as a handler. Each distinct warning is logged
    only once.
    """
    log.warning("%s uses %s, which this server ignores. Use perdure's server", subject, options)
