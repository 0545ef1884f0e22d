"""Preserves the level and traceback of log records for a node that logs in JSON.

Python has two fallbacks for a program that hasn't configured logging: ``logging.lastResort``, and
the handler that functions such as ``logging.error`` add to the root logger. Both are replaced by
handlers that write the same text in a frame. The program's own handlers are left alone.
"""

import logging
import sys
from functools import cache, wraps
from typing import Any, TextIO

from perdure.core.processes.record_frames import Output, encode_record, find_marker

_BASIC_FORMATTER = logging.Formatter(logging.BASIC_FORMAT)


@cache
def frame_default_logging() -> None:
    """Replaces the fallback handlers if a node has asked for frames.

    Call this before importing the program.
    """
    if find_marker(2) is None:
        return
    logging.lastResort = _LastResort()
    configure = logging.basicConfig

    @wraps(configure)
    def basic_config(**options: Any) -> None:
        if not options and sys._getframe(1).f_globals is vars(logging):
            options["handlers"] = [handler := _FramingHandler()]
            handler.setFormatter(_BASIC_FORMATTER)
        configure(**options)

    setattr(logging, "basicConfig", basic_config)  # noqa: B010


class _FramingHandler(logging.StreamHandler[TextIO]):
    """Writes frames, unless the program has changed the format or redirected the stream."""

    def emit(self, record: logging.LogRecord) -> None:
        is_default = self.formatter in (None, _BASIC_FORMATTER) and self.stream is sys.__stderr__
        marker = find_marker(2) if is_default else None
        target: Any = self if marker is None else _Framer(self, record, marker)
        logging.StreamHandler.emit(target, record)


class _LastResort(_FramingHandler):
    """Follows ``sys.stderr`` when it is reassigned, as Python's handler of last resort does."""

    def __init__(self) -> None:
        logging.Handler.__init__(self, logging.WARNING)

    @property
    def stream(self) -> TextIO:  # type: ignore[override]
        return sys.stderr


class _Framer:
    """A proxy for a log handler and its stream.

    Framing the text only as it is written keeps frames out of the log lines of failure reports.
    """

    def __init__(self, handler: _FramingHandler, record: logging.LogRecord, marker: str) -> None:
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
