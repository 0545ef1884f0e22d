"""Explains mistakes in a handler's signature, and inputs that don't match it.

This module is imported only after such a mistake. Its messages never quote the input, which may be
confidential.
"""

import inspect
import json
from collections.abc import Callable
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any

from perdure.sdk.errors import TerminalError
from perdure.sdk.import_advice import NO_CONTEXT
from perdure.sdk.own_log import log as _log
from perdure.sdk.serialization.hints import UndefinedType
from perdure.sdk.source_location import describe_function

if TYPE_CHECKING:
    from perdure.sdk.serialization.signature import Signature

_CONTEXT_NAMES = ("ctx", "_ctx", "context", "self")
_KEYS_COMPARED_MAX = 20
_DEFINE_FIRST = "Define or import it above this function, and outside `if TYPE_CHECKING:`"


def warn_of_context(function: Callable[..., Any], parameter: inspect.Parameter) -> None:
    """Logs a warning if a handler's first parameter appears to expect a context object.

    This isn't an error, because callers may really send an argument with such a name.
    """
    if _is_context(parameter):
        _log.warning(
            "%s (%s) has a `%s` parameter, but %s. If callers do send this argument, give it a "
            "type annotation",
            *(function.__qualname__, describe_function(function), parameter.name, NO_CONTEXT),
        )


def warn_of_missing_self(function: Callable[..., Any], first: str) -> None:
    """Logs a warning for a method whose first parameter has an unusual name."""
    _log.warning(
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


def explain_input(signature: "Signature", payload: bytes, error: TerminalError) -> TerminalError:
    """Adds advice to the error for a rejected input, if the mistake is a common one."""
    if type(error) is not TerminalError or error.metadata:
        return error  # it comes from the program's own validator, and callers may depend on it
    advice = _advise_on_input(signature, payload)
    return TerminalError(f"{error.message}. {advice}", code=error.code) if advice else error


def _advise_on_input(signature: "Signature", payload: bytes) -> str:
    first, *others = signature.parameters.values()
    try:
        body = json.loads(payload or b"null")
    except (ValueError, RecursionError):
        return "Send valid JSON, with strings in double quotes. In a shell, write '\"text\"'"
    keys = [*body] if isinstance(body, dict) else None
    if _is_context(first) and first.name not in (keys or ()):
        return f"The handler has a `{first.name}` parameter, but {NO_CONTEXT}"
    if others and keys is None:
        fields = ", ".join(f'"{name}": ...' for name in signature.parameters)
        return f"The handler has several parameters, so send a JSON object: {{{fields}}}"
    if not others and keys == [first.name] and _is_accepted(signature, body[first.name]):
        return (
            "The handler has only one parameter, so send the value on its own, without "
            f'{{"{first.name}": ...}} around it'
        )
    unknown = [key for key in keys or () if key not in signature.parameters][:_KEYS_COMPARED_MAX]
    for name in signature.required if others else ():
        if name not in (keys or ()) and get_close_matches(name, unknown, n=1):
            return f'The input has a field with a similar name: check the spelling of "{name}"'
    return ""


def _is_context(parameter: inspect.Parameter) -> bool:
    is_bare = parameter.annotation is parameter.empty and parameter.default is parameter.empty
    return is_bare and parameter.name in _CONTEXT_NAMES


def _is_accepted(signature: "Signature", value: object) -> bool:
    try:
        signature.decode(json.dumps(value).encode())
    except Exception:  # bulkhead: a failing validator mustn't make the original error retryable
        return False
    return True
