"""Finds the updates that a function makes to global variables, and warns if a replay repeats them.

This reads bytecode, because assignments raise no audit or profile event, and because comparing
values would blame a handler for what concurrent steps have changed.
"""

import asyncio
import dis
from collections import deque
from functools import lru_cache
from inspect import CO_GENERATOR
from pathlib import Path
from types import CodeType, FrameType
from typing import NamedTuple

from perdure.sdk.mistakes import warn_of_mistake
from perdure.sdk.runtime.loop import DurableLoop

# Repeating these changes the outcome, unlike filling a cache or adding to a set.
_CUMULATIVE_OPERATORS = ("+=", "-=", "*=", "/=")
_CUMULATIVE_METHODS = ("append", "appendleft", "extend", "insert")
_OPERATIONS = (*_CUMULATIVE_OPERATORS, *_CUMULATIVE_METHODS, "set", "reset")


class Update(NamedTuple):
    """An operator or method that is applied to a global, or to one of its items or attributes."""

    name: str
    operation: str
    line: int


def warn_of_repeated_updates(frame: FrameType) -> None:
    """Warns if a handler is replaying a function that accumulates data in a global variable."""
    code, loop = frame.f_code, asyncio._get_running_loop()
    attempt = loop.attempt if isinstance(loop, DurableLoop) else None
    if attempt is None or not attempt.runs_steps or not attempt.journal.is_replaying:
        return
    if code.co_flags & CO_GENERATOR:  # middleware is meant to run in every attempt
        return
    for name, operation, line in find_updates(code):
        is_container = issubclass(type(frame.f_globals.get(name)), list | deque | dict)
        if operation in _CUMULATIVE_OPERATORS or (
            is_container and operation in _CUMULATIVE_METHODS
        ):
            warn_of_mistake(
                "global-update",
                f"{Path(code.co_filename).name}:{line} in {code.co_name} updates the global "
                f"variable {name}, which a replay can repeat. Store the data in an Object's state, "
                "or update it in a step",
            )


@lru_cache(maxsize=4096)
def find_updates(code: CodeType) -> tuple[Update, ...]:
    """Returns updates such as ``total += 1`` and ``orders[user].append(order)``."""
    # An operation applies to the variable that starts at the same position in the source.
    names: dict[tuple[int, int], str] = {}
    updates = []
    for instruction in dis.get_instructions(code):
        position = instruction.positions
        if position is None or position.lineno is None or position.col_offset is None:
            continue
        start = position.lineno, position.col_offset
        if instruction.opname == "LOAD_GLOBAL":
            names[start] = instruction.argval
        elif start in names and instruction.opname in ("BINARY_OP", "LOAD_ATTR", "LOAD_METHOD"):
            is_operator = instruction.opname == "BINARY_OP"
            operation = instruction.argrepr if is_operator else instruction.argval
            if operation in _OPERATIONS:
                updates.append(Update(names[start], operation, position.lineno))
        elif instruction.opname.startswith("CALL"):
            names.pop(start, None)  # what follows applies to the call's result
    return tuple(updates)
