"""Warns, in strict mode, of a context variable that a step sets but its handler won't see."""

from contextvars import ContextVar
from inspect import unwrap
from types import FunctionType
from typing import Any

from perdure.sdk.detectors.global_updates import find_updates
from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.source_location import describe_function, is_users


@isolating_check()
def warn_of_lost_variables(step: str, called: Any) -> None:
    """Logs each variable once per step."""
    if hasattr(called, "is_stub"):
        return
    function = unwrap(getattr(called, "__func__", called))
    if not isinstance(function, FunctionType) or not is_users(function.__code__.co_filename):
        return
    updates = find_updates(function.__code__)
    restored = {update.name for update in updates if update.operation == "reset"}
    for name, operation, _ in updates:
        is_variable = type(function.__globals__.get(name)) is ContextVar
        if is_variable and operation == "set" and name not in restored:
            warn_of_mistake(
                "lost-context-variable",
                f"step {step} ({describe_function(function)}) sets the context variable {name}, "
                "which the handler won't see. Return the new value instead. If only the step needs "
                "it, call `reset` before returning",
            )
