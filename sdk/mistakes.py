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
from collections.abc import Iterator
from contextlib import contextmanager
from typing import get_args

from perdure.sdk.own_log import log as _log
from perdure.sdk.warning_names import WarningName

MISTAKE_FORMAT = "likely mistake: %s"
_REPORTED_MAX = 10_000  # far more than a program has faulty lines

reported = set[str]()
"""The warnings so far. Each test starts with an empty set."""

ignored_by_worker = frozenset[str]()
"""In a step's process, the result of the worker's ``find_ignored``."""


def warn_of_mistake(name: WarningName, text: str = "", *, invocation: str = "") -> None:
    """Logs a warning once, however many invocations repeat the mistake.

    The pytest plugin adds it to the warnings summary. Pass ``invocation`` if the reader needs an
    example to look up.
    """
    if not text:  # some of the AI adapters don't name their warnings yet
        name, text = "agent-in-step", name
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


@contextmanager
def isolating_check() -> Iterator[None]:
    """Abandons a check that can't inspect the program's objects. Also works as a decorator."""
    try:
        yield
    except Exception:  # bulkhead: looking for a mistake must never fail a working program
        _log.debug("skipped a check for likely mistakes", exc_info=True)


def _matches(pattern: re.Pattern[str] | str | None, text: str) -> bool:
    """Tests one field of a filter. Python's default filters hold plain strings."""
    if isinstance(pattern, str):
        return pattern == text
    return pattern is None or pattern.match(text) is not None
