"""The logger for the SDK's own messages.

These messages often quote untrusted text from callers, so the logger escapes control characters to
prevent log injection.
"""

import logging
from functools import cache

from perdure.core.escaping import escape, format_traceback


def _escape_record(record: logging.LogRecord) -> bool:
    """Escapes a log record's arguments and traceback, making them safe for any log handler.

    The format string and the exception are unchanged, because error trackers group records by them.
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
    """Wraps an exception passed as a log argument, so that its text is escaped when formatted.

    Formatting is deferred so that, if the exception's ``__str__`` fails, ``logging`` handles the
    failure as usual.
    """

    def __init__(self, error: BaseException) -> None:
        self._error = error

    def __str__(self) -> str:
        return escape(str(self._error))

    def __repr__(self) -> str:
        return escape(repr(self._error))


log = logging.getLogger("perdure.handlers")
log.addFilter(_escape_record)


@cache
def warn_unsupported(subject: str, options: str) -> None:
    """Warns that the server will ignore ``options``, because it is too old to support them.

    ``subject`` names whatever uses the options, such as a handler. This function is cached, so that
    each distinct warning is logged only once.
    """
    log.warning(
        "%s uses %s, which this server ignores. Use perdure 0.6.0 or later on every node",
        subject,
        options,
    )
