"""Serializes pydantic-ai's errors, so that a replay raises the same exception type.

Capabilities such as ``ModelFallback`` use the type to decide how to handle an error.
"""

from typing import Any

from pydantic_ai import exceptions
from pydantic_ai.exceptions import AgentRunError, ModelAPIError, ModelHTTPError
from pydantic_core import to_jsonable_python

from perdure.sdk.errors import StepFailed

_LEFT_OUT = ("headers",)


def encode_error(error: Exception) -> dict[str, Any] | None:
    """Converts an ``AgentRunError`` to a JSON-serializable dictionary.

    Returns None for any other exception.
    """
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
    }


def decode_error(recorded: dict[str, Any]) -> Exception:
    """Rebuilds an exception from the output of ``encode_error``.

    Returns a ``StepFailed`` instead if the original class no longer exists in the installed version
    of pydantic-ai, or takes different arguments.
    """
    kind = getattr(exceptions, recorded["class"], None)
    fields = dict(recorded["fields"])
    message = fields.pop("message")
    if isinstance(kind, type) and issubclass(kind, AgentRunError):
        try:
            if "status_code" in fields:
                category: Any = None if kind is ModelHTTPError else kind
                return ModelHTTPError.for_category(category, **fields)
            if issubclass(kind, ModelAPIError):
                return kind(message=message, **fields)
            return kind(message)
        except TypeError:
            pass  # its constructor has changed
    return StepFailed(f"{recorded['class']}: {message}")
