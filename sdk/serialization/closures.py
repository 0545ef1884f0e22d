"""Copies the closure variables and default arguments of a step that is defined in a handler.

Completed steps are skipped on replay, so any change that they made to the handler's variables would
be missing. The step therefore works on copies. Variables from other scopes, such as the module or a
decorator, stay shared.
"""

import sys
from collections.abc import Callable, Iterator
from types import CellType, CodeType, FunctionType
from typing import Any, NamedTuple

from perdure.sdk.source_location import is_in_user_folder

Copy = Callable[[Any], Any]


class Variable(NamedTuple):
    """A closure variable, with its values from before and after the step ran."""

    name: str
    was: Any
    now: Any


def find_scope(function: Any) -> CodeType | None:
    """Returns the code object of the function that encloses a closure.

    Returns None if ``function`` isn't a closure in user code, or if the enclosing function isn't on
    the current call stack.
    """
    if not getattr(function, "__closure__", None) or not is_in_user_folder(
        function.__code__.co_filename
    ):
        return None
    frame = sys._getframe(1).f_back
    while frame is not None and function.__code__ not in frame.f_code.co_consts:
        frame = frame.f_back
    return frame.f_code if frame is not None and frame.f_code.co_cellvars else None


def copy_function(
    function: FunctionType, scope: CodeType | None, copy: Copy, known: dict[int, Any]
) -> FunctionType:
    """Copies a function, along with its default arguments and captured variables.

    ``scope`` is the code object of the enclosing function, usually the handler. Variables captured
    from anywhere else stay shared. ``known`` holds the copies made so far, keyed by the original's
    ``id()``, and is updated in place.
    """
    own = scope.co_cellvars if scope is not None else ()
    cells = function.__closure__ or ()
    made = FunctionType(
        function.__code__,
        function.__globals__,
        function.__name__,
        copy(function.__defaults__),
        tuple(
            known.setdefault(id(cell), CellType()) if name in own else cell
            for name, cell in zip(function.__code__.co_freevars, cells, strict=True)
        ),
    )
    made.__kwdefaults__ = copy(function.__kwdefaults__)
    made.__qualname__ = function.__qualname__
    known[id(function)] = made
    for before, after in zip(cells, made.__closure__ or (), strict=True):
        if before is after or _content(after) is not _NOTHING:
            continue
        value = _content(before)
        if scope is not None and isinstance(value, FunctionType) and id(value) not in known:
            is_own = value.__code__ in scope.co_consts
            value = copy_function(value, scope, copy, known) if is_own else value
        if value is not _NOTHING:
            after.cell_contents = known.get(id(value)) or copy(value)
    return made


def find_variables(before: Any, after: Any) -> Iterator[Variable]:
    """Yields the closure variables of a step function, so that they can be checked for changes.

    ``before`` is an untouched copy of the function, and ``after`` is the copy that ran. Captured
    functions are searched too. Variables that both copies share are skipped.
    """
    seen, pairs = set[int](), [(before, after)]
    while pairs:
        before, after = pairs.pop()
        if id(before) in seen or not isinstance(before, FunctionType):
            continue
        seen.add(id(before))
        cells = before.__closure__ or (), after.__closure__ or ()
        for name, old, new in zip(before.__code__.co_freevars, *cells, strict=True):
            was, now = _content(old), _content(new)
            if isinstance(was, FunctionType) and isinstance(now, FunctionType):
                pairs.append((was, now))
            elif old is not new:
                yield Variable(name, was, now)


_NOTHING: Any = object()


def _content(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # the variable has no value yet
        return _NOTHING
