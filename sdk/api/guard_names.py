"""Finds the names of a handler's ``changed()`` guards without running it.

A journal shows only the guards that an invocation has reached. To notice that an edit has moved
one into the invocation's past, perdure also needs those that lay ahead.
"""

import dis
import inspect
from collections.abc import Callable, Iterator
from itertools import pairwise
from types import CodeType, FunctionType
from typing import Any

from perdure.proto.definition_stamps import GUARDS_METADATA
from perdure.sdk.source_location import is_users


def describe_guards(function: Callable[..., Any]) -> dict[str, str]:
    """Returns the handler metadata that lists a function's guards, if it has any."""
    names = find_guard_names(function)
    return {GUARDS_METADATA: "\n".join(sorted(names))} if names else {}


def find_guard_names(function: Callable[..., Any]) -> set[str]:
    """Returns the literal names in a function, and in the global functions that it refers to."""
    names = set[str]()
    for code, helpers in walk_with_helpers(function):
        guards = {"changed"}.intersection(code.co_names)
        # A helper may pass its argument on.
        guards |= {name for name, each in helpers.items() if "changed" in each.__code__.co_names}
        if guards:
            names.update(_find_first_arguments(code, guards))
    return names


def walk_with_helpers(
    function: Callable[..., Any],
) -> Iterator[tuple[CodeType, dict[str, FunctionType]]]:
    """Yields the code that a function can reach, with the global functions that each part uses."""
    functions = [inspect.unwrap(function)]
    for each in functions:
        for code in walk_code(getattr(each, "__code__", None)):
            helpers = {}
            for name in code.co_names:
                helper = each.__globals__.get(name)
                # `isinstance` would evaluate a lazy object, such as Django's settings.
                if type(helper) is FunctionType and is_users(helper.__code__.co_filename):
                    helpers[name] = helper
                    if helper not in functions:
                        functions.append(helper)
            yield code, helpers


def walk_code(code: object) -> Iterator[CodeType]:
    """Yields a code object, and those of its nested functions."""
    if isinstance(code, CodeType):
        yield code
        for constant in code.co_consts:
            yield from walk_code(constant)


def _find_first_arguments(code: CodeType, functions: set[str]) -> Iterator[str]:
    loads = (
        each for each in dis.get_instructions(code) if each.opname.startswith(("LOAD", "CALL"))
    )
    for callee, argument in pairwise(loads):
        is_text = argument.opname == "LOAD_CONST" and isinstance(argument.argval, str)
        if is_text and callee.opcode in dis.hasname and callee.argval in functions:
            yield argument.argval
