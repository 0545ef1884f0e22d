"""Reads from bytecode how a handler uses the attributes of its object.

The answers only decide whether to stop a program, and never what is recorded. Wherever the code is
unclear, they favour letting it run.
"""

import dis
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from perdure.sdk.api.guard_names import walk_code
from perdure.sdk.runtime.call_origins import is_program

_LOADS = ("LOAD_ATTR", "LOAD_METHOD")
_LOOKUPS = ("get", "keys")  # the methods of a mapping that don't change it


class Uses(NamedTuple):
    """The attributes that a handler and the functions that it mentions use, by name."""

    assigned: set[str]  # on ``self``
    read: set[str]  # from ``self``
    may_assign: set[str]  # on any object, or perhaps with ``setattr``
    only_looked_up: set[str]  # each use is followed by one of a mapping's ``_LOOKUPS``


def find_uses(owner: type, function: object) -> Uses:
    """Returns the uses in a method of ``owner``, and in the program's code that it may call."""
    return _find_uses(owner, function)


@lru_cache(maxsize=4096)
def _find_uses(owner: Any, function: Any) -> Uses:
    assigned, read, may_assign, looked_up, other = (set[str]() for _ in range(5))
    for code, is_method in _find_code(owner, function):
        may_assign.update(each for each in code.co_consts if isinstance(each, str))
        instructions = [
            each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"
        ]
        is_self = False  # it is on top of the stack
        for each, following in pairwise(instructions):
            if each.opname == "STORE_ATTR":
                may_assign.add(each.argval)
                assigned.update([each.argval] * is_self)
            elif each.opname in _LOADS:
                read.update([each.argval] * is_self)
                is_lookup = following.opname in _LOADS and following.argval in _LOOKUPS
                (looked_up if is_lookup else other).add(each.argval)
            elif each.opname == "COPY" and following.opname in _LOADS:  # as in `self.total += 1`
                assigned.update([following.argval] * is_self)
            is_self = is_method and _loads_self(each)
    return Uses(assigned, read, may_assign, looked_up - other - may_assign)


def list_names(owner: type[Any]) -> set[str]:
    """Returns the names in the methods of a class, which takes far less time than ``find_uses``."""
    members = (each for base in _find_own_bases(owner) for each in vars(base).values())
    functions = (function for each in members for function in _find_functions(each))
    return {
        name for each in functions for code in walk_code(each.__code__) for name in code.co_names
    }


def _loads_self(instruction: dis.Instruction) -> bool:
    names = instruction.argval if isinstance(instruction.argval, tuple) else [instruction.argval]
    is_variable = "LOAD_FAST" in instruction.opname or instruction.opname == "LOAD_DEREF"
    return is_variable and names[-1] == "self"


def _find_code(owner: type[Any], start: Any) -> Iterator[tuple[CodeType, bool]]:
    """Yields the code that a function may run, and whether its ``self`` is the handler's object."""
    bases, seen = _find_own_bases(owner), set[FunctionType]()
    pending = [(each, True) for each in _find_functions(start)]
    for function, is_method in pending:
        if function in seen or not is_program(function.__module__, function.__code__.co_filename):
            continue
        seen.add(function)
        for code in walk_code(function.__code__):
            yield code, is_method
            found = [function.__globals__.get(name) for name in code.co_names]
            modules = [vars(each) for each in found if type(each) is ModuleType]
            found += [each.get(name) for each in modules for name in code.co_names]
            classes = [each for each in found if issubclass(type(each), type) and each not in bases]
            found += [member for each in classes for member in vars(each).values()]
            members = (vars(base).get(name) for base in bases for name in code.co_names)
            pending += [(each, True) for member in members for each in _find_functions(member)]
            pending += [(each, False) for value in found for each in _find_functions(value)]


def _find_own_bases(owner: type[Any]) -> list[type[Any]]:
    return [each for each in owner.__mro__[:-1] if not each.__module__.startswith("perdure.")]


def _find_functions(member: object) -> list[FunctionType]:
    """Returns the functions behind a decorated function, a property, a handler or a step."""
    values: list[Any] = [member]
    for value in values:
        kind = type(value)
        if issubclass(kind, property):
            values += [value.fget, value.fset]
        elif issubclass(kind, classmethod | staticmethod):
            values.append(value.__func__)
        elif kind is FunctionType or kind.__module__.startswith(("perdure.sdk.api", "functools")):
            inner = (getattr(value, "__dict__", {}).get(name) for name in _INNER_NAMES)
            values += [each for each in inner if each is not None and each not in values]
    return [each for each in values if type(each) is FunctionType]


_INNER_NAMES = ("__wrapped__", "function", "func")
