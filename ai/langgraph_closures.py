"""Looks inside the callables in which LangGraph hides a run's queues and an agent's middleware."""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType
from typing import Any

from langgraph.pregel.protocol import StreamProtocol


def find_captured(function: object) -> Iterator[Any]:
    """Yields a callable, and everything that it wraps or captures, directly or indirectly."""
    pending, seen = [function], set[int]()
    for value in pending:
        if id(value) in seen:
            continue
        seen.add(id(value))
        yield value
        match value:
            case partial():
                pending += [value.func, *value.args]
            case MethodType():
                pending += [value.__self__, value.__func__]
            case StreamProtocol():
                pending.append(value.__call__)
            case FunctionType():
                for cell in value.__closure__ or ():
                    with suppress(ValueError):  # the variable has no value yet
                        pending.append(cell.cell_contents)
