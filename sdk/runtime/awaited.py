"""Warns about steps, calls and tasks that are never awaited, in development and in tests.

Such code appears to work, but silently loses results and errors.
"""

import asyncio
import sys
import warnings
from collections.abc import Callable, Generator
from contextvars import Context
from functools import cache
from typing import Any, NamedTuple

from perdure.sdk import strict_mode
from perdure.sdk.runtime.loop import DurableFuture, DurableLoop, DurableTask
from perdure.sdk.source_location import find_user_code, is_users

_OURS = DurableLoop.create_task.__code__.co_filename  # wraps steps and calls for ``create_task``


class Unawaited(NamedTuple):
    """A future or task, and the warning to issue if the handler never awaits it."""

    result: asyncio.Future[Any]
    text: str


class _AwaitTracker(asyncio.Future[Any]):
    """A future that records when the handler awaits it.

    This would slow every step down by about 5%, so only watched futures and tasks do it.
    """

    def __await__(self) -> Generator[Any, None, Any]:
        note_waiting(self)
        return super().__await__()

    def add_done_callback(
        self, fn: Callable[..., object], /, *, context: Context | None = None
    ) -> None:
        """Called by ``gather``, ``wait`` and the like."""
        note_waiting(self)
        super().add_done_callback(fn, context=context)


class _Watched(_AwaitTracker, DurableFuture[Any]):
    """A future that records when the handler awaits or polls it."""

    def result(self) -> Any:
        note_waiting(self)
        return super().result()

    def done(self) -> bool:
        if is_users(sys._getframe(1).f_code.co_filename):
            note_waiting(self)  # a handler may poll instead of awaiting
        return super().done()


class WatchedTask(_AwaitTracker, DurableTask[Any]):
    """A task that records when the handler awaits or cancels it."""

    def __init__(self, coroutine: Any, *, loop: DurableLoop, **options: Any) -> None:
        super().__init__(coroutine, loop=loop, **options)
        self.durable_loop = loop
        code = getattr(coroutine, "cr_code", None)
        if code is not None and (is_users(code.co_filename) or code.co_filename == _OURS):
            loop.unawaited[hash(self)] = Unawaited(
                self,
                f"{find_user_code()} starts a task that is still running when the handler "
                "returns, so it will never finish. Await the task, or cancel it",
            )

    def cancel(self, msg: Any = None) -> bool:
        note_waiting(self)
        return super().cancel(msg)


@cache
def _watched(kind: type[DurableFuture[Any]]) -> type[DurableFuture[Any]]:
    return type(kind.__name__, (_Watched, kind), {})


def watch_future(future: DurableFuture[Any], name: str, *, can_be_sent: bool = False) -> None:
    """Watches the future of a step or call, which the handler is expected to await."""
    text = (
        f"{future.place} calls {name} without `await`, so its result and its errors are lost. "
        f"Write `await {name}(...)`"
    )
    if can_be_sent:
        text += f", or `{name}.send(...)` to start it without waiting"
    _watch(future, text)


def watch_value(future: DurableFuture[Any], name: str) -> None:
    """Watches the future of a value such as a signal, which the handler is expected to await."""
    if strict_mode.is_enabled:
        text = (
            f"{find_user_code()} requests {name} without `await`, so the handler continues without"
        )
        _watch(future, f"{text} it. Add `await`")


def _watch(future: DurableFuture[Any], text: str) -> None:
    future.__class__ = _watched(type(future))
    future.durable_loop.unawaited[hash(future)] = Unawaited(future, text)


def note_waiting(result: object) -> None:
    """Marks a future or task as awaited, or as deliberately ignored."""
    if isinstance(result, DurableFuture | WatchedTask):
        result.durable_loop.unawaited.pop(hash(result), None)


def warn_of_unawaited(loop: DurableLoop, *, is_replay: bool) -> None:
    """Warns about each result that the finished handler never awaited."""
    for result, text in () if is_replay else loop.unawaited.values():
        if isinstance(result, WatchedTask) and result.done():
            continue  # it has lost nothing
        if result.cancelled() or result._log_traceback:  # the loop logs its failure
            continue
        warnings.warn(text, RuntimeWarning, stacklevel=2)
