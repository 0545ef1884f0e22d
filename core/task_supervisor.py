"""Supervises a process's background tasks.

The supervisor records the first exception from any task, and ``wait_failed`` returns it. The
process can then exit with that error instead of silently continuing without the task.
"""

import asyncio
import sys
from collections.abc import Awaitable, Coroutine
from typing import Any, TypeVar

from perdure.core.structured_logging import logger
from perdure.core.task_set import cancel_and_wait

log = logger("tasks")

T = TypeVar("T")


class RestartRequested(Exception):
    """Pass this to ``Supervisor.fail`` to restart the node."""


class Supervisor:
    """Runs named background tasks, and reports the first failure."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[None], str] = {}
        self._failed = asyncio.Event()
        self.failure: BaseException | None = None

    def start(self, name: str, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Runs ``work`` in a named background task, whose failure ``wait_failed`` will report."""
        task = asyncio.create_task(work, name=name)
        self._tasks[task] = name
        task.add_done_callback(self._on_done)
        return task

    def fail(self, failure: BaseException) -> None:
        """Reports a fatal error to ``wait_failed``, unless one has already been reported.

        Failed tasks are reported automatically. Call this for other errors, such as in callbacks.
        """
        if self.failure is None:
            self.failure = failure
            self._failed.set()

    async def wait_failed(self) -> BaseException:
        """Waits for the first failure and returns it."""
        await self._failed.wait()
        assert self.failure is not None
        return self.failure

    async def aclose(self) -> None:
        """Cancels the remaining tasks and waits for them."""
        await cancel_and_wait(*self._tasks)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        name = self._tasks.pop(task)
        if task.cancelled():
            return
        failure = task.exception()
        if failure is not None:
            log.error("task.failed", cause=failure, task=name)
            self.fail(failure)


def spawn_critical(work: Coroutine[None, None, None], name: str) -> asyncio.Task[None]:
    """Starts a background task whose failure is fatal.

    An exception is passed immediately to the event loop's exception handler, which stops the node.
    """
    task = asyncio.create_task(work, name=name)
    task.add_done_callback(lambda done: None if done.cancelled() else done.result())
    return task


async def run_together(*works: Awaitable[T]) -> list[T]:
    """Runs awaitables concurrently, and returns their results in order.

    If one of them fails, the others are cancelled and its exception is raised as is, whereas a task
    group would wrap it in an ``ExceptionGroup``.
    """
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        return await asyncio.gather(*tasks)
    finally:
        if unfinished := [task for task in tasks if task.cancel()]:
            await asyncio.gather(*unfinished, return_exceptions=True)


def _fix_timeout_errors() -> None:
    """Patches ``asyncio.timeout`` so that an expired timeout reliably raises TimeoutError.

    Before Python 3.11.4 (Debian 12 has 3.11.2), it raises CancelledError in a task that has
    survived an earlier cancellation, as happens with task groups. A loop that waits with a timeout
    would then exit silently.
    """
    timeout: Any = asyncio.Timeout
    enter, leave = timeout.__aenter__, timeout.__aexit__

    async def remember(self: Any) -> Any:
        task: Any = asyncio.current_task()
        self.task, self.cancelled_before = task, task.cancelling()
        return await enter(self)

    async def end(self: Any, kind: Any, error: Any, trace: Any) -> None:
        await leave(self, kind, error, trace)
        is_ours = self.expired() and self.task.cancelling() <= self.cancelled_before
        if is_ours and kind is asyncio.CancelledError:
            raise TimeoutError from error

    timeout.__aenter__, timeout.__aexit__ = remember, end


if sys.version_info < (3, 11, 4):
    _fix_timeout_errors()
