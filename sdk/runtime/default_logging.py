"""Preserves the level and traceback of log records for a node that logs in JSON.

Python has two fallbacks for a program that hasn't configured logging: ``logging.lastResort``, and
the handler that functions such as ``logging.error`` add to the root logger. Both are patched to
write the same text in a frame. The program's own handlers are left alone.
"""

import logging
import sys
from functools import cache, wraps
from typing import Any, TextIO

from perdure.core.processes.record_frames import Output, encode_record, find_marker

_Handler = logging.StreamHandler[TextIO]

_BASIC_FORMATTER = logging.Formatter(logging.BASIC_FORMAT)


@cache
def frame_default_logging() -> None:
    """Patches the fallback handlers if a node has asked for frames.

    Call this before importing the program.
    """
    if find_marker(2) is None:
        return
    if isinstance(logging.lastResort, logging.StreamHandler):
        _frame_records(logging.lastResort)
    configure = logging.basicConfig

    @wraps(configure)
    def basic_config(**options: Any) -> None:
        if not options and sys._getframe(1).f_globals is vars(logging):
            options["handlers"] = [handler := logging.StreamHandler()]
            handler.setFormatter(_BASIC_FORMATTER)
            _frame_records(handler)
        configure(**options)

    setattr(logging, "basicConfig", basic_config)  # noqa: B010


def _frame_records(handler: _Handler) -> None:
    """Makes a handler write frames, unless the program changes its format or redirects its stream.

    The handler keeps its class, because programs check it before they add a console handler.
    """

    def emit(record: logging.LogRecord) -> None:
        is_default = (
            handler.formatter in (None, _BASIC_FORMATTER)
            and handler.terminator == "\n"
            and handler.stream is sys.__stderr__
        )
        marker = find_marker(2) if is_default else None
        target: Any = handler if marker is None else _Framer(handler, record, marker)
        logging.StreamHandler.emit(target, record)

    setattr(handler, "emit", emit)  # noqa: B010


class _Framer:
    """A proxy for a log handler and its stream.

    Framing the text only as it is written keeps frames out of the log lines of failure reports.
    """

    def __init__(self, handler: _Handler, record: logging.LogRecord, marker: str) -> None:
        self._handler, self._record, self._marker = handler, record, marker
        self.stream, self.terminator = self, ""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._handler, name)

    def write(self, text: str) -> None:
        exception = self._record.exc_text or ""
        if exception:  # the formatter has put it between the message and any ``stack_info``
            message, _, stack = text.rpartition(exception)
            text = message.removesuffix("\n") + stack
        for frame in encode_record(self._marker, Output(text, self._record.levelno, exception)):
            self._handler.stream.write(frame)
