"""Warns, in strict mode, if a handler tries to catch a step's exception by its original class.

Such a clause never matches: the step is retried, and if it gives up, it raises ``StepFailed``.
"""

import ast
import asyncio
import linecache
import sys
import warnings
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from traceback import walk_stack

from perdure.sdk.errors import StepFailed, TerminalError
from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.source_location import is_users

Line = tuple[str, int]  # a file and a line number

# A handler can receive these from a step, or from a timeout around it.
_CATCHABLE = (*StepFailed.__mro__, TimeoutError, asyncio.CancelledError)


def find_callers() -> tuple[Line, ...]:
    """Returns the lines of user code that the handler's current task is executing."""
    lines = []
    with isolating_check():
        for frame, line in walk_stack(sys._getframe(1)):
            if frame.f_code is DurableLoop.run_until_idle.__code__:
                break
            if is_users(frame.f_code.co_filename):
                lines.append((frame.f_code.co_filename, line))
    return tuple(lines)


@isolating_check()
def warn_of_except_clauses(step: str, error: BaseException, callers: tuple[Line, ...]) -> None:
    """Warns about each clause around ``callers`` that would catch ``error`` in plain Python."""
    if isinstance(error, TerminalError):  # these keep their class
        return
    names = {kind.__name__ for kind in type(error).__mro__ if kind not in _CATCHABLE}
    for file, line in callers:
        for name in sorted(names & _find_caught_names(file, line)):
            warn_of_mistake(
                "unmatched-except",
                f"{Path(file).name}:{line} tries to catch {name} from step {step}, but a failing "
                f"step is retried, and then raises StepFailed. Catch {name} inside the step, or "
                f"set `final={name}`, catch StepFailed and check `error.caused_by({name})`",
            )


@lru_cache(maxsize=4096)
def _find_caught_names(file: str, line: int) -> set[str]:
    try:
        with warnings.catch_warnings(action="ignore"):  # the import has reported them
            tree = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):  # the file is being edited
        return set()
    classes: list[ast.expr] = []
    for node in ast.walk(tree):  # from the outside in
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() if _contains(node.body, line):
                classes.clear()
            case ast.Try() | ast.TryStar() if _contains(node.body, line):
                classes += [clause.type for clause in node.handlers if clause.type]
            case ast.With() if _contains(node.body, line):
                managers = (item.context_expr for item in node.items)
                classes += [each for each in managers if "suppress" in _find_names(each)]
    return {name for each in classes for name in _find_names(each)}


def _contains(body: list[ast.stmt], line: int) -> bool:
    return body[0].lineno <= line <= (body[-1].end_lineno or 0)


def _find_names(expression: ast.expr) -> Iterator[str]:
    for node in ast.walk(expression):
        if isinstance(node, ast.Name | ast.Attribute):
            yield node.id if isinstance(node, ast.Name) else node.attr
