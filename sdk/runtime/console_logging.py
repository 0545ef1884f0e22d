"""Preserves the level and traceback of log records for a node that logs in JSON.

The streams that lead to the node are patched to put whatever a log handler writes to them in a
frame. Patching the streams rather than the handlers covers every kind of handler, and keeps frames
out of files and failure reports. It also adds nothing to the stack of a handler or a formatter,
which loguru and structlog inspect to find the caller.
"""

import io
import logging
import sys
import threading
from functools import cache
from types import FrameType
from typing import Any, NamedTuple

from perdure.core.processes.record_frames import Output, encode_record, find_marker

# Text that is written under one of these functions belongs to its argument ``record``.
_HANDLER_FUNCTIONS = frozenset({"Handler.handle", "StreamHandler.emit"})


class _Record(NamedTuple):
    """What a frame needs from the record that is being written."""

    identity: object
    level: int
    exception: str = ""


@cache
def frame_console_records() -> None:
    """Patches the console's streams if a node has asked for frames.

    Call this before importing the program.
    """
    if find_marker(2) is None:
        return
    _patch_if_console(sys.stdout)
    _patch_if_console(sys.stderr)

    # A handler may open the console again, for example as ``/dev/stdout``.
    def set_attribute(handler: logging.StreamHandler[Any], name: str, value: object) -> None:
        if name == "stream":
            _patch_if_console(value)
        super(logging.StreamHandler, handler).__setattr__(name, value)

    setattr(logging.StreamHandler, "__setattr__", set_attribute)  # noqa: B010


def _patch_if_console(stream: object) -> None:
    # Any other class may copy its text to a file, even if it has the console's file descriptor.
    if type(stream) is io.TextIOWrapper and "write" not in vars(stream) and _marker_for(stream):
        framer = _Framer(stream)
        vars(stream).update(write=framer.write, flush=framer.flush)


def _marker_for(stream: io.TextIOWrapper) -> str | None:
    try:
        return find_marker(stream.fileno())
    except ValueError:  # the stream is closed, or has no file descriptor
        return None


class _Unfinished(threading.local):
    """The start of a record. ``print``, for one, writes the line end separately."""

    record: _Record | None = None
    text = ""


class _Framer:
    """Replaces a stream's ``write`` and ``flush``. A line end or a flush completes a record."""

    def __init__(self, stream: io.TextIOWrapper) -> None:
        self._stream, self._write, self._flush = stream, stream.write, stream.flush
        self._unfinished = _Unfinished()
        self._is_finalizing = sys.is_finalizing

    def write(self, text: str, /) -> int:
        if self._is_finalizing():  # this module's globals may be gone
            return self._write(text)
        record, unfinished = _find_record(text, sys._getframe().f_back), self._unfinished
        if unfinished.record and (not record or record.identity is not unfinished.record.identity):
            self._finish_record()
        if record is None:
            return self._write(text)
        unfinished.record, unfinished.text = record, unfinished.text + text
        if text.endswith("\n"):
            self._finish_record()
        return len(text)

    def flush(self) -> None:
        self._finish_record()
        self._flush()

    def _finish_record(self) -> None:
        record, text = self._unfinished.record, self._unfinished.text
        self._unfinished.record, self._unfinished.text = None, ""
        if record is None or not text:
            return
        marker = _marker_for(self._stream)
        if marker is None:  # the program has redirected the file descriptor
            self._write(text)
            return
        for frame in encode_record(marker, _make_output(record, text.removesuffix("\n"))):
            self._write(frame)


def _find_record(text: str, caller: FrameType | None) -> _Record | None:
    """Returns the record that the text belongs to, or None if the text is merely printed."""
    match getattr(text, "record", None):  # loguru attaches its record to the text
        case {"level": object(no=int(level))}:
            return _Record(text, level)
    while caller is not None:
        if caller.f_code.co_qualname in _HANDLER_FUNCTIONS and caller.f_globals is vars(logging):
            match caller.f_locals["record"]:
                case logging.LogRecord(levelno=int(level)) as record:
                    return _Record(record, level, record.exc_text or "")
        caller = caller.f_back
    return None


def _make_output(record: _Record, text: str) -> Output:
    """Separates the traceback from the text, if the formatter has appended it in the usual way.

    Otherwise, the formatter may have left it out on purpose, redacted it or embedded it in JSON.
    """
    message, found, stack_info = text.rpartition(f"\n{record.exception}")
    if record.exception and found:
        return Output(message + stack_info, record.level, record.exception)
    return Output(text, record.level)
