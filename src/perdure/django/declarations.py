"""The ``task_options`` decorator, for settings that Django's ``@task`` doesn't accept.

The options are stored on the task's function, so they survive ``using`` and work with any backend.
"""

from collections.abc import Callable
from typing import Any, Literal, TypeVar

import msgspec

from perdure.core.limits import STOP_GRACE_MS
from perdure.sdk.api.schedules import Schedule
from perdure.sdk.api.steps import StepOptions
from perdure.sdk.options import Duration

T = TypeVar("T")
ATTRIBUTE = "perdure_options"
"""The name of the function attribute in which ``task_options`` stores a ``TaskOptions``."""


class TaskOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The retry, timeout and subprocess settings given to a task's ``@task_options``."""

    tries: int | None = None
    timeout: Duration | None = None
    stop_grace: Duration = STOP_GRACE_MS / 1000
    process: bool | Literal["fork"] = False


_DEFAULTS = TaskOptions()
scheduled_tasks = dict[str, Schedule | Duration | str]()
"""The schedules declared with ``task_options``, keyed by the task's dotted path."""


def task_options(
    *,
    schedule: Schedule | Duration | str | None = None,
    tries: int | None = None,
    timeout: Duration | None = None,
    stop_grace: Duration = STOP_GRACE_MS / 1000,
    process: bool | Literal["fork"] = False,
) -> Callable[[T], T]:
    """Decorator that gives a Django task a schedule, a time limit or a number of attempts.

        @task
        @task_options(schedule="0 3 * * *", timeout=600, process=True)
        def clean_up() -> None: ...

    You can put it above or below ``@task``. It only applies when perdure runs the task.

    Args:
        schedule: Runs the task on a schedule, given as a cron expression, an interval or a
            ``Schedule``. The time zone defaults to the ``TIME_ZONE`` setting. To pass arguments,
            use the backend's ``schedules`` option instead. Off by default.
        tries: The maximum number of attempts. Defaults to the backend's ``tries`` option.
        timeout: How long each attempt may run before it fails with ``TimeoutError`` and is retried.
            Unlimited by default.
        stop_grace: How long the task has to stop after a timeout or cancellation. Defaults to 30
            seconds.
        process: If True, each attempt runs in a new process, so that a timeout interrupts even
            synchronous code. The process is killed if it doesn't exit within ``stop_grace`` of a
            timeout or cancellation. For a much faster start, pass ``"fork"`` to fork from a
            process that has already set up Django. Defaults to False.
    """
    if tries is not None and (type(tries) is not int or tries < 1):
        raise ValueError(f"tries must be a whole number of at least 1, not {tries!r}")
    StepOptions(timeout=timeout, stop_grace=stop_grace, process=process)  # validates them
    options = TaskOptions(tries=tries, timeout=timeout, stop_grace=stop_grace, process=process)

    def decorate(target: T) -> T:
        function: Any = getattr(target, "func", target)
        path = f"{function.__module__}.{function.__qualname__}"
        if hasattr(function, ATTRIBUTE):
            raise TypeError(f"{path} has two @task_options decorators. Combine them into one")
        setattr(function, ATTRIBUTE, options)
        if schedule is not None:
            scheduled_tasks[path] = schedule
        return target

    return decorate


def options_of(task: Any) -> TaskOptions:
    """Returns the options that were declared for a task, or the defaults."""
    return getattr(task.func, ATTRIBUTE, _DEFAULTS)
