"""Warns about the program's tasks that are still waiting when their invocation ends.

Such a task is asleep, waits for a signal, or has run out of time (see ``remaining_tasks``).
``awaited`` only knows whether a task was ever awaited, and only in strict mode.
"""

import asyncio
from typing import Any

from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.runtime.asyncio_internals import (
    callbacks_of,
    dependent_of,
    error_of,
    outer_of,
    waiter_of,
)
from perdure.sdk.runtime.loop import DurableFuture, DurableLoop, DurableTask, wraps_future
from perdure.sdk.runtime.remaining_tasks import serves_lost_race
from perdure.sdk.runtime.waiting import has_lost_race
from perdure.sdk.source_location import UNKNOWN_LINE, find_waiting_line


@isolating_check()
def warn_of_dropped_tasks(loop: DurableLoop, main: "asyncio.Task[Any]") -> None:
    """Logs a warning for each unfinished task. ``main`` is the handler's own task."""
    has_failed = main.cancelled() or error_of(main) is not None
    for number, task in loop.tasks.items():
        if number in loop.unawaited or not _loses_work(task, has_failed):
            continue
        if (location := _find_location(task)) is None:
            continue
        advice = "Await the task or cancel it, or use `.send()` to run a handler in the background"
        if task.cancelling():
            advice = "Await the task after cancelling it, so that it can clean up"
        warn_of_mistake(
            "dropped-task",
            f"the task at {location} is still waiting when the invocation ends, so it will never "
            f"finish. {advice}",
        )


def _find_location(task: DurableTask[Any]) -> str | None:
    """Returns the program's line at which a task is waiting. A library's own task has none."""
    if (location := find_waiting_line([task])) != UNKNOWN_LINE:
        return location
    # ``create_task(mail())`` wraps a step in a coroutine of the loop. A call finishes anyway.
    waiter = waiter_of(task)
    if not wraps_future(task) or not isinstance(waiter, DurableFuture) or has_lost_race(task):
        return None
    return None if waiter.is_call or waiter.signal is not None else waiter.place or None


def _loses_work(task: DurableTask[Any], has_failed: bool) -> bool:
    if task.cancelling() or task.is_shielded:
        return True
    if serves_lost_race(task):  # the handler has chosen to continue without it
        return False
    callbacks = callbacks_of(task)
    if any(isinstance(dependent_of(each), asyncio.Task) for each in callbacks):
        return False  # the task that awaits this one is reported instead
    # A handler that lets the error of a ``gather`` propagate has no use for the other results.
    return not (has_failed and any(outer_of(each) is not None for each in callbacks))
