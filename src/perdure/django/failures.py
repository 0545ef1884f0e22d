"""Converts task exceptions to text for the server, and back to Django's ``TaskError``.

The server stores the message and stack trace of each failed attempt, and ``get_result`` parses them
later. The format of the ``AttemptFailed`` message must therefore stay backward compatible.
"""

import re
from collections.abc import Mapping
from traceback import format_exception
from typing import Any, ClassVar, NamedTuple

from perdure.core.limits import KIB
from perdure.django.tasks_api import TaskError
from perdure.sdk.errors import text_of
from perdure.sdk.retries import Retry
from perdure.sdk.source_location import find_raising_line

# Longer tracebacks are truncated in the middle.
DJANGO_TRACEBACK_CHARACTERS_MAX = 64 * KIB


_MESSAGE = re.compile(r"AttemptFailed: attempt \d+ on (\S+) raised (([^\s:]+).*)", re.DOTALL)
_INTERRUPTION = re.compile(r"(TimeoutError|ChildProcessError): ")  # not raised by the task
_CAUSED = "\nThe above exception was the direct cause of the following exception:\n"


class AttemptFailed(Exception):
    """Raised when a task's attempt has failed and will be retried.

    The message includes the attempt's number, because the server merges identical failures.
    """

    is_mistake = False  # true if the task's ``Retry(on=...)`` doesn't list the original error

    @classmethod
    def of(
        cls, error: BaseException, attempt: int, worker: str, is_mistake: bool
    ) -> "AttemptFailed":
        place = find_raising_line(error)
        text = f"{class_path(error)}: {storable(text_of(error))}{place and f' ({place})'}"
        failure = cls(f"attempt {attempt} on {worker} raised {text}")
        failure.is_mistake = is_mistake
        return failure


class TaskRetry(Retry, frozen=True, kw_only=True):
    """A task's own retry policy, which sees through ``AttemptFailed``."""

    # ``get_result`` only finds the errors of attempts that the server has retried.
    _is_scheduled_by_server: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Skips the checks and warnings, which the declared policy has been through."""

    def is_mistake(self, error: BaseException) -> bool:
        return error.is_mistake if isinstance(error, AttemptFailed) else super().is_mistake(error)


class FailedAttempt(NamedTuple):
    worker: str
    error: Any


def read_failed_attempt(failure: Mapping[str, Any]) -> FailedAttempt | None:
    """Extracts the worker's ID and the ``TaskError`` from an invocation's failure event.

    Returns None if the task didn't cause the failure, for example if its worker disconnected.
    """
    message = failure.get("message", "")
    if interruption := _INTERRUPTION.match(message):
        traceback = failure.get("stacktrace") or message
        path = f"builtins.{interruption[1]}"
        return FailedAttempt("", TaskError(exception_class_path=path, traceback=traceback))
    found = _MESSAGE.match(message)
    if found is None:
        return None
    worker, summary, path = found.groups()
    stack = failure.get("stacktrace", "")
    if f"{AttemptFailed.__module__}.AttemptFailed: " in stack:
        traceback = stack.rpartition(_CAUSED)[0]
    else:  # the server has truncated the stack trace
        traceback = f"{stack}\n...\n{summary}\n"
    return FailedAttempt(worker, TaskError(exception_class_path=path, traceback=traceback))


def to_task_error(error: BaseException) -> Any:
    traceback = storable("".join(format_exception(error)))
    return TaskError(exception_class_path=class_path(error), traceback=traceback)


def class_path(error: BaseException) -> str:
    return f"{type(error).__module__}.{type(error).__qualname__}"


def storable(text: str) -> str:
    """Returns a version of an error message or traceback that the server can store.

    Very long text is truncated in the middle. Lone surrogates, which UTF-8 can't encode, are
    escaped.
    """
    if len(text) > DJANGO_TRACEBACK_CHARACTERS_MAX:
        half = DJANGO_TRACEBACK_CHARACTERS_MAX // 2
        text = f"{text[:half]}\n...\n{text[-half:]}"
    return text.encode(errors="backslashreplace").decode()
