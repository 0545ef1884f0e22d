"""Warns of likely mistakes in a program, without changing what the program does.

Each warning has a name, and a filter such as ``ignore:perdure.dropped-task`` silences it. Filters
select a warning by message rather than by category, because ``-W`` and ``PYTHONWARNINGS`` are
processed before a third-party class can be imported.

Most warnings are logged, because ``warnings.warn`` raises under ``-W error``. New ones should use
``warn_of_mistake``.
"""

import logging
import re
import sys
import warnings
from contextlib import ContextDecorator
from traceback import walk_tb
from types import TracebackType
from typing import get_args

from perdure.sdk.own_log import log as _log
from perdure.sdk.warning_names import WarningName

MISTAKE_FORMAT = "likely mistake: %s"
_REPORTED_MAX = 10_000  # far more than a program has faulty lines

reported = set[str]()
"""The warnings so far. Each test starts with an empty set."""

ignored_by_worker = frozenset[str]()
"""In a step's process, the result of the worker's ``find_ignored``."""


def warn_of_mistake(name: WarningName, text: str, *, invocation: str = "") -> None:
    """Logs a warning once, however many invocations repeat the mistake.

    The pytest plugin adds it to the warnings summary. Pass ``invocation`` if the reader needs an
    example to look up.
    """
    if text in reported or len(reported) >= _REPORTED_MAX:
        return
    if not is_ignored(name, text, MISTAKE_FORMAT % text):
        reported.add(text)
        text = f"{invocation}: {text}" if invocation else text
        _log.warning(MISTAKE_FORMAT, add_filter_hint(name, text))


def log_warning(
    name: WarningName, template: str, *args: object, log: logging.Logger = _log
) -> None:
    """Logs a warning every time. The record keeps ``template``, by which error trackers group."""
    if not is_ignored(name, template % args):
        log.warning(add_filter_hint(name, template), *args)


def issue_warning(
    name: WarningName, text: str, category: type[Warning] = RuntimeWarning, *, stacklevel: int
) -> None:
    """Calls ``warnings.warn``, which raises under an ``error`` filter.

    The message starts with ``text`` rather than the name, so that filters on the text match too.
    """
    frame = sys._getframe(1)
    for _ in range(stacklevel - 1):
        frame = frame.f_back or frame
    module = str(frame.f_globals.get("__name__"))
    if not is_ignored(name, text, category=category, module=module, line=frame.f_lineno):
        warnings.warn(add_filter_hint(name, text), category, stacklevel=stacklevel + 1)


def add_filter_hint(name: WarningName, text: str) -> str:
    """Appends the instructions for silencing a warning."""
    return (
        f"{text}. To silence this warning, add ignore:perdure.{name} to PYTHONWARNINGS or to "
        "pytest's filterwarnings"
    )


def is_ignored(
    name: WarningName,
    *texts: str,
    category: type[Warning] = RuntimeWarning,
    module: str = "perdure",
    line: int = 0,
) -> bool:
    """Returns whether the first filter that matches a warning's name or text says ``ignore``."""
    if name in ignored_by_worker:
        return True
    messages = (f"perdure.{name}", *texts)
    # From Python 3.14 on, ``catch_warnings`` may store the filters in a context variable.
    filters = warnings._get_filters() if hasattr(warnings, "_get_filters") else warnings.filters
    for action, message, base, modules, lineno in [*filters]:
        if (
            issubclass(category, base)
            and any(_matches(message, each) for each in messages)
            and _matches(modules, module)
            and lineno in (0, line)
        ):
            return bool(action == "ignore")
    return False


def find_ignored() -> frozenset[str]:
    """Returns the names of the warnings that this process ignores."""
    return frozenset(filter(is_ignored, get_args(WarningName)))


def isolating_check(*verdicts: type[Exception]) -> "_Isolation":
    """Skips a check that fails. Use it in a ``with`` statement, or to decorate a procedure.

    A check may be unable to inspect the program's objects, or may use a private name that a library
    has dropped. Only what it raises on purpose gets through: the exceptions in ``verdicts``, and a
    warning that the program's filters turn into an error.
    """
    return _Isolation(verdicts)


class _Isolation(ContextDecorator):
    def __init__(self, verdicts: tuple[type[Exception], ...]) -> None:
        self._verdicts = verdicts

    def __enter__(self) -> None:
        pass

    def __exit__(self, _: object, error: BaseException | None, trace: TracebackType | None) -> bool:
        if not isinstance(error, Exception) or isinstance(error, self._verdicts):
            return False
        *_, (raiser, line) = walk_tb(trace)
        if isinstance(error, Warning) and raiser.f_code is issue_warning.__code__:
            return False
        # A traceback would keep the handler's variables alive in a stored record. Formatting one
        # reads source files, which would call the guard again, even if it is the check that failed.
        name, file = type(error).__name__, raiser.f_code.co_filename
        _log.debug("skipped a check for likely mistakes: %s at %s:%d", name, file, line)
        return True


def _matches(pattern: re.Pattern[str] | str | None, text: str) -> bool:
    """Tests one field of a filter. Python's default filters hold plain strings."""
    if isinstance(pattern, str):
        return pattern == text
    return pattern is None or pattern.match(text) is not None
