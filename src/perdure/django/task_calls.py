"""Lets a handler run Django tasks and wait for their results.

Unlike ``enqueue``, these calls are recorded in the journal, so a replay doesn't repeat them.
"""

import asyncio
from collections.abc import Callable, Coroutine
from datetime import datetime
from typing import Any, ParamSpec, Protocol, TypeVar, overload

from django.utils import timezone

from perdure.django.backend import as_call
from perdure.django.execution import Enqueued, call_options
from perdure.django.tasks_api import Task
from perdure.sdk.api.calls import Call
from perdure.sdk.api.context import sleep_until
from perdure.sdk.api.sync import Pending
from perdure.sdk.errors import OutsideHandler
from perdure.sdk.protocol.notifications import Notification
from perdure.sdk.runtime.handler_attempt import current, is_in_handler
from perdure.sdk.runtime.pending import is_in_sync_handler
from perdure.sdk.runtime.results import read_result
from perdure.sdk.runtime.threads import wait

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)


class TaskLike(Protocol[P, R_co]):
    """A function decorated with Django's ``@task``."""

    @property
    def func(self) -> Callable[P, R_co]: ...


@overload
def run_task(
    task: TaskLike[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
) -> R: ...
@overload
def run_task(task: TaskLike[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
def run_task(task: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Runs a Django task from a synchronous handler, and returns its return value.

        text = run_task(read_page, 1)

    The task runs on its own queue, with its priority, options and ``run_after``. Cancelling the
    handler cancels the task. As with ``enqueue``, arguments and results are converted to JSON.

    Args:
        task: A function decorated with Django's ``@task``. It can be async or synchronous.
        args: The task's positional arguments.
        kwargs: The task's keyword arguments.

    Raises:
        TaskFailed: The task's last attempt failed.
        TerminalError: The task raised this error, or was cancelled.
    """
    if is_in_handler() and not is_in_sync_handler():
        raise OutsideHandler("run_task would block an async handler. Use `await arun_task(...)`")
    return wait(_start(task, args, kwargs))


@overload
def arun_task(
    task: TaskLike[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
) -> Coroutine[object, None, R]: ...
@overload
def arun_task(
    task: TaskLike[P, R], /, *args: P.args, **kwargs: P.kwargs
) -> Coroutine[object, None, R]: ...
def arun_task(task: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Like ``run_task``, but for async handlers. Returns an awaitable for the task's result.

        texts = await asyncio.gather(*(arun_task(read_page, page) for page in pages))

    Args:
        task: A function decorated with Django's ``@task``. It can be async or synchronous.
        args: The task's positional arguments.
        kwargs: The task's keyword arguments.
    """
    if is_in_sync_handler():
        raise OutsideHandler("a synchronous handler can't await. Use run_task or start_task")
    return _start(task, args, kwargs)


@overload
def start_task(
    task: TaskLike[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
) -> Pending[R]: ...
@overload
def start_task(task: TaskLike[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Pending[R]: ...
def start_task(task: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Starts a Django task and returns a ``sync.Pending``, so that tasks can run concurrently.

        calls = [start_task(read_page, page) for page in pages]
        texts = [call.result() for call in calls]

    See ``run_task``.

    Args:
        task: A function decorated with Django's ``@task``. It can be async or synchronous.
        args: The task's positional arguments.
        kwargs: The task's keyword arguments.
    """
    return Pending(_start(task, args, kwargs))


def call_task(handler: Any, call: Enqueued, headers: dict[str, str] | None = None) -> Call[Any]:
    """Calls a task's handler with the task's options, and returns a future for its return value."""
    options = call_options(handler.target[1], call)
    options["headers"] |= headers or {}
    future: Call[Any] = handler.using(**options)(call)

    def read_value(notification: Notification) -> Any:
        return read_result(handler.target[0].signature.result, notification).value

    current().expect_into(future, read_value)
    return future


def _start(task: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> "asyncio.Future[Any]":
    if not isinstance(task, Task):
        raise TypeError(f"{task!r} is not a Django task. Pass a function decorated with @task")
    if not is_in_handler():
        raise OutsideHandler(
            f"only a handler can wait for {task.module_path}. In a view, task or step, use "
            f"{task.name}.enqueue(...)"
        )
    handler, call = as_call(task, *args, **kwargs)
    if call.run_after is None:
        return call_task(handler, call)
    return asyncio.ensure_future(_call_later(handler, call, call.run_after))


async def _call_later(handler: Any, call: Enqueued, due: datetime) -> Any:
    """Sleeps until a task is due, and then calls it.

    Unlike a delayed send, this ensures that cancelling the handler also cancels the task.
    """
    if timezone.is_naive(due):
        due = due.replace(tzinfo=timezone.get_default_timezone())
    await sleep_until(due)
    return await call_task(handler, call)
