"""Locates a ``process=True`` step's function in the child process.

The module and qualified name are usually enough, but a decorator can make a function unreachable by
name. Declaring a step therefore also adds its function to a registry. The child fills its own
registry by importing the same module, and looks the function up there.
"""

import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType, MethodType
from typing import Any, NamedTuple

from perdure.sdk.errors import PauseForPeople


class Location(NamedTuple):
    """Identifies a function across processes."""

    module: str
    # The qualified name or, if ``index_in_module`` is set, a label from ``_make_label``.
    name: str
    # The function's position among the module's step declarations with that label.
    index_in_module: int | None = None


_declared = dict[tuple[str, str], list[Any]]()  # by module and label


def declare(function: Callable[..., Any], step_name: str) -> None:
    """Registers a step's function so that a child process can find it.

    The function is listed under the module currently being imported, which the child will import
    too. Nothing is registered outside an import.

    Raises:
        TypeError: A new process has no way to find the function.
    """
    function = split_call(function).func
    if (module := _find_importing_module()) is not None:
        _declared.setdefault((module, _make_label(function)), []).append(function)
    elif "<" in getattr(function, "__qualname__", "<") and _find_declared(function) is None:
        raise TypeError(_describe_unreachable(step_name))


def split_call(function: Any) -> partial[Any]:
    """Unwraps partials and bound methods into a single ``partial`` of the underlying function.

    For example, ``partial(obj.method, 1)`` becomes ``partial(Class.method, obj, 1)``.
    """
    args: tuple[Any, ...] = ()
    keywords = dict[str, Any]()
    while True:
        if type(function) is partial:
            args, keywords = (*function.args, *args), function.keywords | keywords
            function = function.func
        elif type(function) is MethodType:
            function, args = function.__func__, (function.__self__, *args)
        elif type(function) is staticmethod:
            function = function.__func__
        else:
            return partial(function, *args, **keywords)


def locate(function: Callable[..., Any], step_name: str) -> Location:
    """Returns a ``Location`` that identifies ``function`` to another process.

    The other process resolves the location with ``find``.

    Raises:
        PauseForPeople: A new process has no way to find the function.
    """
    function = split_call(function).func
    with suppress(AttributeError, LookupError):
        location = Location(function.__module__, function.__qualname__)
        if find(sys.modules[location.module], location) is function:
            return location
    if (declared := _find_declared(function)) is None:
        raise PauseForPeople(_describe_unreachable(step_name))
    return declared


def find(module: Any, location: Location) -> Any:
    """Looks up the function that ``location`` identifies in a module.

    The result is the function that was passed to ``@step``, without any decorators applied on top
    of the step.
    """
    if location.index_in_module is not None:
        functions = _declared.get((module.__name__, location.name), [])
        if location.index_in_module >= len(functions):
            raise PauseForPeople(_describe_unreachable(location.name))
        return functions[location.index_in_module]
    value = module
    for name in location.name.split("."):
        value = getattr(value, name)
    inner = inspect.unwrap(value, stop=_is_step)
    return split_call(inner.function if _is_step(inner) else value).func


def _is_step(value: Any) -> bool:
    # `functools.wraps` copies a step's attributes to the wrapper, but not those of its class.
    return hasattr(value, "process_function") and hasattr(value.__class__, "function")


def _find_declared(function: object) -> Location | None:
    for (module, label), functions in _declared.items():
        for index, candidate in enumerate(functions):
            if candidate is function:
                return Location(module, label, index)
    return None


def _make_label(function: Any) -> str:
    """Returns the name under which a step's function is stored in the registry.

    All wrappers from one decorator have the same name, so the names of the wrapped functions are
    appended, as in ``retry.<locals>.wrapper/resize``. This tells the wrappers apart even if the
    module is edited.
    """
    parts = [function, *getattr(function, "__dict__", {}).values()]
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # the cell is empty
            parts.append(cell.cell_contents)
    names = [each.__qualname__ for each in parts if inspect.isfunction(each)]
    return "/".join(names) or type(function).__qualname__


def _find_importing_module() -> str | None:
    """Returns the name of the module currently being imported, or None outside an import."""
    frame: FrameType | None = sys._getframe()
    is_in_function = False
    while frame is not None:
        module: str = frame.f_globals.get("__name__", "")
        if frame.f_code.co_name == "<module>" and module in sys.modules:
            # The script's top-level frame is always on the stack, so it doesn't imply an import.
            return None if module == "__main__" and is_in_function else module
        if frame.f_code.co_flags & inspect.CO_OPTIMIZED and not module.startswith("perdure.sdk."):
            is_in_function = True
        frame = frame.f_back
    return None


def _describe_unreachable(step_name: str) -> str:
    return (
        "process=True requires an importable function, but a new process can't import "
        f"{step_name}. Define both the function and its step at the top level of a module or class"
    )
