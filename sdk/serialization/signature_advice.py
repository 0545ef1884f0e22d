"""Explains mistakes in a handler's signature."""

import inspect
from collections.abc import Callable
from typing import Any

from perdure.sdk.import_advice import NO_CONTEXT
from perdure.sdk.mistakes import isolating_check, log_warning
from perdure.sdk.serialization.hints import UndefinedType
from perdure.sdk.source_location import describe_function

_CONTEXT_NAMES = ("ctx", "_ctx", "context", "self")
_DEFINE_FIRST = "Define or import it above this function, and outside `if TYPE_CHECKING:`"


@isolating_check()
def warn_of_context(function: Callable[..., Any], parameter: inspect.Parameter) -> None:
    """Logs a warning if a handler's first parameter appears to expect a context object.

    This isn't an error, because callers may really send an argument with such a name.
    """
    if is_context(parameter):
        log_warning(
            "context-parameter",
            "%s (%s) has a `%s` parameter, but %s. If callers do send this argument, give it a "
            "type annotation",
            *(function.__qualname__, describe_function(function), parameter.name, NO_CONTEXT),
        )


def warn_of_missing_self(function: Callable[..., Any], first: str) -> None:
    """Logs a warning for a method whose first parameter has an unusual name."""
    log_warning(
        "missing-self",
        "%s (%s) is a method, so `%s` receives the object, not an argument. Add `self` before it",
        *(function.__qualname__, describe_function(function), first),
    )


def explain_undefined(function: Callable[..., Any], error: NameError) -> NameError:
    """Returns a clearer error for a handler whose types refer to an undefined name."""
    advice = NO_CONTEXT if error.name in ("Context", "restate") else _DEFINE_FIRST
    return NameError(
        f"{function.__qualname__} ({describe_function(function)}): its type annotations can't be "
        f"resolved: {error}. {advice}"
    )


def advise_on_type(parameter: str, error: TypeError) -> str:
    """Returns the fix for a parameter or result whose type can't be serialized."""
    if isinstance(error, UndefinedType):
        return _DEFINE_FIRST
    usual = (
        "Use a dataclass, a TypedDict, a pydantic model or a built-in type, or register the type "
        "with perdure.register_type"
    )
    return NO_CONTEXT if parameter in _CONTEXT_NAMES and "Context" in str(error) else usual


def is_context(parameter: inspect.Parameter) -> bool:
    is_bare = parameter.annotation is parameter.empty and parameter.default is parameter.empty
    return is_bare and parameter.name in _CONTEXT_NAMES
