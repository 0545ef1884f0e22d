"""Removes tracebacks, which quote a worker's source code, from the failures that callers see."""

import msgspec
from msgspec.structs import replace

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.engine.tables.invocations import Failure, Target
from perdure.proto.step_errors import TRACEBACK

# The SDK stores an error's class and fields in its metadata. A Django task's traceback is a field.
_TASK_FAILED = {"perdure-error": "TaskFailed", "perdure-module": "perdure.django.execution"}
_FIELDS = "perdure-fields"


def visible_failure(failure: Failure, caller: Caller, target: Target) -> Failure:
    """Returns a failure without its tracebacks, unless the admin API would show them too."""
    if caller.may(Permission.LOOK, target.service, target.handler, target.key):
        return failure
    metadata = dict(failure.metadata)
    metadata.pop(TRACEBACK, None)  # workers before 0.7.0 pass it on from a step's journal entry
    if _TASK_FAILED.items() <= metadata.items() and _FIELDS in metadata:
        metadata[_FIELDS] = _clear_traceback(metadata[_FIELDS])
    return replace(failure, stacktrace="", metadata=tuple(metadata.items()))


def _clear_traceback(fields: str) -> str:
    """Empties the field instead of removing it, because clients need it to rebuild the error."""
    try:
        values = msgspec.json.decode(fields, type=dict[str, msgspec.Raw])
    except (msgspec.DecodeError, RecursionError):
        return "{}"
    return msgspec.json.encode({**values, "traceback": ""}).decode()
