"""A container that keeps background tasks alive, and cancels them when their owner closes.

The event loop holds only weak references to tasks, so an unreferenced task may be garbage
collected. Tasks are cancelled in the order in which they were added, which keeps simulations
reproducible. A ``TaskSet`` doesn't handle failures: for tasks whose failure must stop the process,
see ``task_supervisor``.
"""

import asyncio
from collections.abc import Coroutine, Iterator
from typing import Any, TypeVar

T = TypeVar("T")


class TaskSet:
    """An ordered set of tasks, from which each task is removed when it finishes."""

    __slots__ = ("_tasks",)

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        """Iterates over a copy, so the caller may await or add tasks in the loop."""
        return iter(list(self._tasks))

    def start(self, work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        """Runs ``work`` in a new task, and returns the task."""
        return self.add(asyncio.create_task(work, name=name))

    def add(self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        """Takes ownership of an existing task, and returns it."""
        if task not in self._tasks:
            self._tasks[task] = None
            task.add_done_callback(self._tasks.pop)
        return task

    def cancel(self) -> None:
        """Cancels all tasks without waiting for them."""
        for task in self._tasks:
            task.cancel()

    async def aclose(self) -> None:
        """Cancels all tasks and waits for them to finish, discarding their exceptions."""
        await cancel_and_wait(*self._tasks)


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancels the tasks in order and waits for them to finish, discarding their exceptions."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
