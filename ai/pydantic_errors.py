"""Serializes pydantic-ai's errors, so that a replay raises the same exception type.

Capabilities such as ``ModelFallback`` use the type to decide how to handle an error.
"""

from typing import Any

from pydantic_ai import exceptions
from pydantic_ai.exceptions import (
    AgentRunError,
    FallbackExceptionGroup,
    ModelAPIError,
    ModelHTTPError,
    UnexpectedModelBehavior,
)
from pydantic_core import to_jsonable_python

from perdure.sdk.errors import StepFailed
from perdure.sdk.runtime.rebuilt_errors import RebuiltError

_LEFT_OUT = ("headers",)


def encode_error(error: Exception) -> dict[str, Any] | None:
    """Converts an ``AgentRunError``, or a fallback's group of them, to a serializable dictionary.

    Returns None for any other exception.
    """
    if isinstance(error, FallbackExceptionGroup):
        members = [encode_error(each) for each in error.exceptions]
        group = {"class": type(error).__name__, "fields": {"message": error.message}}
        return group | {"members": members} if all(members) else None
    if not isinstance(error, AgentRunError):
        return None
    fields = {
        name: value
        for name, value in vars(error).items()
        if not name.startswith("_") and name not in _LEFT_OUT
    }
    fields.setdefault("message", str(error))
    return {
        "class": type(error).__name__,
        "fields": to_jsonable_python(fields, fallback=str),
        "is_exact": True,
    }


def decode_error(recorded: dict[str, Any]) -> Exception:
    """Rebuilds an exception from the output of ``encode_error``.

    Returns a ``StepFailed`` instead if the original class no longer exists in the installed version
    of pydantic-ai.
    """
    kind = getattr(exceptions, recorded["class"], None)
    fields = dict(recorded["fields"])
    message = fields.pop("message")
    if "members" in recorded:
        return _FallbackFailed(message, [decode_error(each) for each in recorded["members"]])
    if isinstance(kind, type) and issubclass(kind, AgentRunError):
        try:
            if "status_code" in fields:
                category: Any = None if kind is ModelHTTPError else kind
                return ModelHTTPError.for_category(category, **fields)
            if issubclass(kind, ModelAPIError):
                return kind(message=message, **fields)
            if issubclass(kind, UnexpectedModelBehavior) and fields.get("body"):
                return kind(message, body=fields["body"])
            return kind(message)
        except TypeError:
            # Without this flag, from before release 0.9.0, the handler has seen a ``StepFailed``.
            if recorded.get("is_exact"):
                error = kind.__new__(kind, message)
                vars(error).update(recorded["fields"])
                return error
    return StepFailed(f"{recorded['class']}: {message}")


class _FallbackFailed(RebuiltError, FallbackExceptionGroup, StepFailed):
    """The errors of all fallback models, which a handler can also catch as a failed step."""

    message = ""  # replaces the group's read-only attribute
    __str__ = FallbackExceptionGroup.__str__

    def __init__(self, _message: str, _members: list[Exception]) -> None:
        self.step_failure = StepFailed(f"FallbackExceptionGroup: {self}")
        vars(self).update(vars(self.step_failure))
