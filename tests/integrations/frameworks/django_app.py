"""Tasks of a Django project."""

import asyncio
import copy
import functools
import sys
import threading
from contextvars import ContextVar
from typing import Any

from django.db import connections

from perdure import TerminalError
from perdure.django import tasks_api

task: Any = getattr(__import__(tasks_api.Task.__module__, fromlist=["task"]), "task")  # noqa: B009


@task
def add(a: int, b: int = 1) -> int:
    return a + b


@task(queue_name="mail")
async def add_later(a: int, b: int) -> list[int]:
    return [a + b]


@task(takes_context=True)
def count_tries(context: Any, failures: int) -> list[Any]:
    if context.attempt <= failures:
        raise OSError(f"try {context.attempt}")
    return [context.attempt, context.task_result.id]


tenant = ContextVar("django_tenant", default="nobody")


@task
def read_tenant() -> str:
    return tenant.get()


@task
def fail(text: str) -> None:
    raise ValueError(text)


@task
def make_set() -> set[int]:
    return {1}


@task
def note_connection() -> bool:
    connection = connections["default"]
    connection.ensure_connection()
    seen.append(connection)
    return connection.connection is not None


seen: list[Any] = []


@task
def echo(*args: Any, **kwargs: Any) -> Any:
    return ascii([list(args), kwargs])


NOT_UTF8 = "caf\udce9"
ENDINGS: dict[str, Any] = {
    "exit": SystemExit(1),
    "interrupt": KeyboardInterrupt(),
    "cancelled": asyncio.CancelledError(),
    "generator": GeneratorExit(),
    "group": ExceptionGroup("both", [KeyError(1), OSError(2)]),
    "surrogate error": ValueError(NOT_UTF8),
    "long error": ValueError("x" * 2_000_000),
    "terminal": TerminalError("sold out", code=404),
    "nan": {"mean": float("nan")},
    "surrogate": NOT_UTF8,
    "set": {1},
    "keys": {1: "a", "1": "b"},
}


@task
def end(how: str) -> Any:
    ending = "x" * 34_000_000 if how == "oversized" else ENDINGS[how]
    if isinstance(ending, BaseException):
        raise copy.copy(ending)
    return ending


@task(takes_context=True)
def end_on_last_attempt(context: Any, how: str) -> Any:
    if context.attempt == 1:
        raise OSError("the first attempt fails")
    return end.func(how)


@task
async def end_async(how: str) -> Any:
    return end.func(how)


@task
async def end_under_gather(how: str) -> Any:
    return await asyncio.gather(end_async.func(how))


@task
async def enqueue_blocking() -> str:
    return add.get_result(add.enqueue(1).id).id


@task
async def wait_forever() -> None:
    seen.append("waiting")
    try:
        await asyncio.Event().wait()
    finally:
        seen.append("stopped")


faults: list[Exception] = []
export_lock = threading.Lock()


@task
def export(month: str) -> str:
    with export_lock:
        if faults:
            raise faults.pop()
    return f"{month}.csv"


def logged(function):
    @functools.wraps(function)
    def call(*args, **kwargs):
        return function(*args, **kwargs)

    return call


@task
@logged
async def add_when_decorated(a: int, b: int) -> int:
    await asyncio.sleep(0)
    return a + b


@task
def run_command() -> None:
    sys.exit(0)


@task
async def run_command_async():
    await asyncio.to_thread(sys.exit)
