"""Rebuilds a step's original exception for callers that select errors by class."""

import json
import sys
from functools import lru_cache
from typing import Any, cast

from perdure.sdk.errors import StepFailed
from perdure.sdk.serialization.responses import read_response, write_excerpt

# Larger arguments and attributes are omitted, so that failures stay small.
_VALUE_CHARACTERS_MAX = 2_000
_CLASSES_MAX = 1_000  # bounds the cache if a program creates exception classes dynamically


class RebuiltError(Exception):
    """An exception that is both a ``StepFailed`` and an instance of the original class."""

    step_failure: StepFailed  # the invocation's result if nothing catches the exception

    def __init_subclass__(cls) -> None:
        """Keeps these classes out of the registry of terminal errors."""

    def __str__(self) -> str:
        return self.step_failure.exception_message

    def __reduce__(self) -> tuple[Any, ...]:
        return self.step_failure.__reduce__()


def encode_state(error: BaseException) -> str:
    """Serializes an exception's plain arguments and public attributes, and its HTTP response."""
    state = vars(error) | {"args": list(error.args)}
    kept = {k: v for k, v in state.items() if not k.startswith("_") and _is_plain(v)}
    if excerpt := write_excerpt(state.get("response"), _VALUE_CHARACTERS_MAX):
        kept["_response"] = excerpt.decode("latin-1")  # retry policies read its status
    return json.dumps(kept)


def rebuild_error(failure: StepFailed, state: str) -> StepFailed:
    """Combines a failure with its original class, or the nearest base class that allows it."""
    for name in failure._original.classes:
        module, _, path = name.partition(":")
        base: Any = sys.modules.get(module)  # code that catches a class has imported it
        for part in path.split("."):
            base = getattr(base, part, None)
        if not (isinstance(base, type) and issubclass(base, Exception)):
            continue
        try:
            kind = _combine(cast("type", base), failure.exception_type.rpartition(".")[2])
            error: StepFailed = kind.__new__(kind)
        except TypeError:
            continue  # the class is final, or needs arguments
        attributes = json.loads(state)
        if excerpt := attributes.pop("_response", None):
            response = attributes["response"] = read_response(excerpt.encode("latin-1"))
            attributes["request"] = attributes["_request"] = response.request  # a property in httpx
        object.__setattr__(error, "args", attributes.pop("args", [failure.exception_message]))
        vars(error).update(vars(failure) | attributes, step_failure=failure)
        return error
    return failure


@lru_cache(maxsize=_CLASSES_MAX)
def _combine(base: type[Exception], name: str) -> Any:
    bases = (StepFailed,) if base is Exception else (base, StepFailed)
    members = {"__module__": base.__module__, "__new__": base.__new__}
    return type(name, (RebuiltError, *bases), members)


def _is_plain(value: Any) -> bool:
    try:
        return len(json.dumps(value)) <= _VALUE_CHARACTERS_MAX
    except (TypeError, ValueError):
        return False
