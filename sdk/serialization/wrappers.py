"""Determines the effective signature of decorated handlers and other callables.

A decorator may supply some arguments itself, as in ``function(database, *args, **kwargs)``. Callers
don't send those arguments, but ``functools.wraps`` still makes them appear in the wrapper's
signature. This module finds such arguments by reading the wrapper's source.
"""

import ast
import functools
import inspect
from collections.abc import Callable, Iterator
from functools import partial
from textwrap import dedent
from types import FunctionType
from typing import Any


def as_function(called: Any) -> Any:
    """Wraps a callable object, such as a ``partial``, in a function with the same signature.

    Anything that already has a ``__name__``, or isn't callable, is returned unchanged.
    """
    if hasattr(called, "__name__") or not callable(called):
        return called
    inner = called
    while isinstance(inner, partial):
        inner = inner.func
    name = getattr(inner, "__name__", type(inner).__name__)
    inner = inner if hasattr(inner, "__name__") else type(inner).__call__

    async def run(*args: Any, **kwargs: Any) -> Any:
        return await called(*args, **kwargs)

    def run_plainly(*args: Any, **kwargs: Any) -> Any:
        return called(*args, **kwargs)

    made: Any = run if inspect.iscoroutinefunction(inner) else run_plainly
    functools.update_wrapper(made, inner)
    made.__name__, made.__signature__ = name, inspect.signature(called)
    return made


def find_passed(function: Callable[..., Any]) -> set[str]:
    """Returns the names of the parameters that a function's decorators supply."""
    wrappers = list[Callable[..., Any]]()
    while hasattr(function, "__wrapped__") and not hasattr(function, "__signature__"):
        if isinstance(function, FunctionType):  # skips native wrappers such as functools.cache
            wrappers.append(function)
        function = function.__wrapped__
    if not wrappers:
        return set()
    names, passed = [*inspect.signature(function).parameters], set[str]()
    for wrapper in reversed(wrappers):
        passed |= _find_passed_by(wrapper, [name for name in names if name not in passed])
    return passed


def _find_passed_by(wrapper: Callable[..., Any], names: list[str]) -> set[str]:
    """Returns the names of the arguments that one decorator's wrapper supplies.

    ``names`` lists the parameters of the wrapped function.
    """
    parameters = inspect.signature(wrapper, follow_wrapped=False).parameters.values()
    own = {each.name for each in parameters}
    if not any(each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD) for each in parameters):
        return set(names) - own if own <= set(names) else set()
    found = [
        {name for name, value in given if not (isinstance(value, ast.Name) and value.id in own)}
        for given in _find_calls(wrapper, names)
    ]
    return set[str].intersection(*found) if found else set()


def _find_calls(wrapper: Any, names: list[str]) -> Iterator[list[tuple[str, ast.expr]]]:
    """Parses a wrapper's source, and yields the arguments of each call to the wrapped function.

    Each argument is a ``(parameter name, AST expression)`` pair. ``*args`` and ``**kwargs`` are
    left out.
    """
    cells = zip(wrapper.__code__.co_freevars, wrapper.__closure__ or (), strict=True)
    functions = [name for name, cell in cells if cell.cell_contents is wrapper.__wrapped__]
    try:
        tree = ast.parse(dedent("".join(inspect.getsourcelines(wrapper.__code__)[0])))
    except (OSError, SyntaxError):  # the source isn't available
        return
    for node in ast.walk(tree):
        if (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Name)
            and node.func.id in functions
        ):
            stars = [at for at, each in enumerate(node.args) if isinstance(each, ast.Starred)]
            by_position = node.args[: stars[0]] if stars else node.args
            by_name = [(each.arg, each.value) for each in node.keywords if each.arg]
            yield [*zip(names, by_position, strict=False), *by_name]
