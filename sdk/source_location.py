"""Finds locations in user code for error messages and warnings."""

import asyncio
import inspect
import sys
from collections.abc import Iterable
from functools import lru_cache, partial
from pathlib import Path
from types import CodeType, FrameType, TracebackType
from typing import Any, cast

from perdure.sdk.installed_files import is_library_file

UNKNOWN_LINE = "the handler"  # stands in for a location in messages

_OURS = str(Path(sys._getframe().f_code.co_filename).parent.parent)  # matches paths in tracebacks
_STANDARD = str(Path(asyncio.__file__).parent.parent)
_TURNS = ("run_until_idle", "_run")  # the SDK functions that drive a handler
_INSTALLED = ("/site-packages/", "/dist-packages/")


def find_user_code() -> str:
    """Returns the location of the user code that called the SDK, such as ``shop.py:41 in buy``.

    Returns ``?`` if there is no user code on the stack.
    """
    frame = sys._getframe(1).f_back  # skip the caller, which is always SDK code
    while frame is not None:
        code = frame.f_code
        if is_users(code.co_filename):
            return _describe(code.co_filename, frame.f_lineno, code.co_name)
        if code.co_name in _TURNS and code.co_filename.startswith(_OURS):
            break  # the remaining frames belong to the event loop, not the handler
        frame = frame.f_back
    return "?"


def describe_line(frame: FrameType) -> str:
    """Formats a frame's file, line number and function, as in ``shop.py:41 in buy``."""
    return _describe(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name)


def find_raising_line(error: BaseException) -> str:
    """Returns the innermost location in user code that an error passed through.

    Returns "" if the traceback contains no user code.
    """
    found = ""
    trace = error.__traceback__
    while trace is not None:
        code = trace.tb_frame.f_code
        if is_users(code.co_filename):
            found = _describe(code.co_filename, trace.tb_lineno, code.co_name)
        trace = trace.tb_next
    return found


def find_last_line(error: BaseException) -> tuple[str, int]:
    """Returns the file and line that raised an error, whether in user code or a library.

    Returns ``("", 0)`` if the error has no traceback.
    """
    trace, found = error.__traceback__, ("", 0)
    while trace is not None:
        found = trace.tb_frame.f_code.co_filename, trace.tb_lineno
        trace = trace.tb_next
    return found


def skip_to_users(trace: TracebackType | None) -> TracebackType | None:
    """Returns the part of a traceback that starts at the first frame of user code.

    A traceback without user code is returned unchanged.
    """
    found = trace
    while found is not None and not is_users(found.tb_frame.f_code.co_filename):
        found = found.tb_next
    return found or trace


def describe_function(function: object) -> str:
    """Returns where a function is defined, such as ``shop.py:38``.

    Partials and decorators are unwrapped first. For a native function, returns the name instead.
    """
    while isinstance(function, partial):
        function = function.func
    code = getattr(inspect.unwrap(cast("Any", function)), "__code__", None)
    if isinstance(code, CodeType):
        return f"{Path(code.co_filename).name}:{code.co_firstlineno}"
    return getattr(function, "__qualname__", repr(function))


@lru_cache(maxsize=4096)
def is_users(path: str) -> bool:
    """Returns whether a file is user code, rather than part of perdure, Python or a package."""
    return is_in_user_folder(path) and not is_library_file(path)


@lru_cache(maxsize=4096)
def is_in_user_folder(path: str) -> bool:
    """Returns whether a file is outside perdure, the standard library and ``site-packages``.

    Use this instead of ``is_users`` to decide what a journal records. In-flight journals depend on
    the result, so the rule must never change.
    """
    if path.startswith((_OURS, _STANDARD, "<")):
        return False
    return not any(folder in path for folder in _INSTALLED)


@lru_cache(maxsize=4096)
def _describe(path: str, line: int, function: str) -> str:
    return f"{Path(path).name}:{line} in {function}"


def find_waiting_line(tasks: Iterable[object]) -> str:
    """Returns the location in user code at which a task is waiting, as in ``shop.py:41 in buy``.

    The first task with a frame in user code is used. If there is no such task, returns
    ``UNKNOWN_LINE``.
    """
    for task in tasks:
        place: Any = task.get_coro() if isinstance(task, asyncio.Task) else None
        found = ""
        while frame := getattr(place, "cr_frame", None):
            if is_users(frame.f_code.co_filename):
                found = describe_line(frame)
            place = place.cr_await
        if found:
            return found
    return UNKNOWN_LINE
