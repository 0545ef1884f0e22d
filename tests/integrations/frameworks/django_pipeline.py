"""Django tasks with options, and handlers that run them."""

import asyncio
import threading
from datetime import timedelta
from typing import Any

from tests.integrations.frameworks.django_app import add, add_later, fail, task

from perdure import now, sync
from perdure.django import TaskFailed, arun_task, as_call, run_task, start_task, task_options

pipeline = sync.Service("DjangoPipeline")
runs: list[Any] = []


@task(queue_name="mail", priority=40, takes_context=True)
def note_run(context: Any, label: str = "") -> str:
    runs.append(context.task_result)
    return context.task_result.id


@task
@task_options(timeout=0.05, tries=1)
async def overrun() -> None:
    await asyncio.Event().wait()


@task_options(timeout=0.05, stop_grace=1, process=True, tries=1)
@task
def block() -> None:
    threading.Event().wait()


@pipeline.handler
def sync_chord(count: int) -> int:
    calls = [start_task(add, number) for number in range(count)]
    return run_task(add_later, sum(call.result() for call in calls), 0)[0]


@pipeline.handler
async def async_chord(count: int) -> int:
    numbers = await asyncio.gather(*(arun_task(add, number) for number in range(count)))
    return (await arun_task(add_later, sum(numbers), 0))[0]


@pipeline.handler
async def with_as_call() -> int:
    handler, call = as_call(add, 1)
    return (await handler(call)).value


@pipeline.handler
def describe_failure(name: str) -> list[Any]:
    try:
        run_task(fail, "no tea") if name == "fail" else run_task(globals()[name])
    except TaskFailed as error:
        return [error.exception_type, error.exception_message, error.caused_by(Exception)]
    return []


@pipeline.handler
def note_after(hours: int) -> str:
    task = note_run.using(run_after=now() + timedelta(hours=hours)) if hours else note_run
    return start_task(task).result()
