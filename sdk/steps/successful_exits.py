"""Treats ``sys.exit(0)`` in a step like ``return``, because every click command ends that way."""

import dis
import inspect
from collections.abc import Callable
from typing import Any, NoReturn

from perdure.sdk.errors import EarlyExit
from perdure.sdk.serialization.signature import find_innermost, result_type
from perdure.sdk.source_location import describe_function, find_raising_line
from perdure.sdk.steps.task_exits import is_from_signal_handler, is_from_task


def is_successful_exit(error: BaseException | None) -> bool:
    """Returns whether ``error`` has the status 0, unless a signal handler has raised it."""
    if not isinstance(error, SystemExit) or error.code not in (0, None):
        return False
    return not is_from_signal_handler(error)


def check_exit(exit: SystemExit, subject: str, function: Callable[..., Any]) -> None:
    """Checks that a successful exit is equivalent to returning None from ``function``.

    Raises:
        EarlyExit: The function has to return a value, or its work may be incomplete.
    """
    if is_from_task(exit):
        refuse_exit(exit, subject, function, "in one of its tasks, which cancelled the rest of it")
    if _returns_value(function):
        refuse_exit(exit, subject, function, "instead of returning its result")


def refuse_exit(
    exit: SystemExit, subject: str, function: Callable[..., Any], problem: str
) -> NoReturn:
    """Pauses the invocation, because a retry would repeat the work and exit again."""
    raise EarlyExit(
        f"{subject} ({describe_function(function)}) called sys.exit(0) {problem} "
        f"({find_raising_line(exit)}). Catch the SystemExit where it is raised, or pass "
        "standalone_mode=False to a click command. Resuming the invocation runs it again"
    ) from None


def _returns_value(function: Callable[..., Any]) -> bool:
    """Goes by the return annotation, or by the ``return`` statements if there is none."""
    try:
        hint = result_type(function)
    except NameError:  # a class that is only imported for type checking
        return True
    if hint not in (Any, inspect.Parameter.empty):
        return hint not in (None, type(None), NoReturn)
    code = getattr(inspect.unwrap(find_innermost(function)), "__code__", None)
    if code is None:
        return True
    is_none = False  # the value on top of the stack
    for each in dis.get_instructions(code):
        if each.opname == "RETURN_VALUE" and (each.is_jump_target or not is_none):
            return True
        is_none = "_CONST" in each.opname and each.argval is None
        if each.opname == "RETURN_CONST" and not is_none:
            return True
    return False
