"""Warns about steps, calls and tasks that are never awaited, in development and in tests.

Such code appears to work, but silently loses results and errors. Synchronous handlers are checked
in production too: if a step or call whose result was discarded fails, so does the handler.
"""

import asyncio
import sys
import warnings
from collections.abc import Callable, Generator
from contextvars import Context
from functools import cache
from typing import Any, NamedTuple

from perdure.sdk import strict_mode
from perdure.sdk.own_log import log as _log
from perdure.sdk.runtime.discards import is_discarded
from perdure.sdk.runtime.loop import DurableFuture, DurableLoop, DurableTask
from perdure.sdk.runtime.pending import PendingFuture
from perdure.sdk.source_location import find_user_code, is_users

# How long a synchronous handler that has returned waits for the steps and calls that it discarded.
# The wait is bounded, because a call may never end, or may need the key that the handler holds.
UNAWAITED_WAIT_MS = 10_000

_OURS = DurableLoop.create_task.__code__.co_filename  # wraps steps and calls for ``create_task``


class Unawaited(NamedTuple):
    """A future or task, and the warning to issue if the handler never awaits it."""

    result: asyncio.Future[Any]
    text: str


class _AwaitTracker(asyncio.Future[Any]):
    """A future that records when the handler awaits it.

    Tracking slows a step down by about 5%, so it is only mixed into the futures and tasks that are
    checked for a missing ``await``.
    """

    def __await__(self) -> Generator[Any, None, Any]:
        note_waiting(self)
        return super().__await__()

    def add_done_callback(
        self, fn: Callable[..., object], /, *, context: Context | None = None
    ) -> None:
        """Adds a callback, and marks the future as awaited.

        ``asyncio.gather`` and ``asyncio.wait`` add a callback instead of awaiting the future.
        """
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


class _Guarded(PendingFuture, _Watched):
    """A future that raises an error if a synchronous handler uses it as a value."""

    is_work = False  # a step or call, rather than a value such as a signal
    is_discarded = False  # the handler treated it as a blocking call and didn't store it

    def _is_unawaited(self) -> bool:
        return hash(self) in self.durable_loop.unawaited

    def cancel(self, msg: Any = None) -> bool:
        note_waiting(self)
        return super().cancel(msg)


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
def _watched(kind: type[DurableFuture[Any]], mixin: type = _Watched) -> type[DurableFuture[Any]]:
    # Other libraries' errors quote this name, from which ``describe_error`` derives the fix.
    return type("PendingResult" if mixin is _Guarded else kind.__name__, (mixin, kind), {})


def watch_future(future: DurableFuture[Any], name: str, *, can_be_sent: bool = False) -> None:
    """Tracks a step's or call's future, to warn if the handler never awaits it."""
    if future.durable_loop.is_paused:
        advice = f"Write `sync.wait({name}(...))`, or declare {name} with `perdure.sync`"
        text = f"{future.place} calls {name} without waiting for it. {advice}"
        if can_be_sent:
            text += f". To start it in the background, write `{name}.send(...)`"
        discarded = is_discarded(sys._getframe(1))
        guard_future(future, name, _advice=advice, is_work=True, is_discarded=discarded)
        future.durable_loop.unawaited[hash(future)] = Unawaited(future, text)
        return
    text = (
        f"{future.place} calls {name} without `await`, so its result and its errors are lost. "
        f"Write `await {name}(...)`"
    )
    if can_be_sent:
        text += f", or `{name}.send(...)` to start it without waiting"
    _watch(future, text)


def watch_value(future: DurableFuture[Any], name: str) -> None:
    """Tracks the future for a value such as a signal, to warn if the handler never awaits it."""
    if future.durable_loop.is_paused:
        guard_future(future, name)
        text = f"{find_user_code()} requests {name} without waiting for it. Use `sync.wait(...)`"
        future.durable_loop.unawaited[hash(future)] = Unawaited(future, text)
    elif strict_mode.is_enabled:
        text = (
            f"{find_user_code()} requests {name} without `await`, so the handler continues without"
        )
        _watch(future, f"{text} it. Add `await`")


def guard_future(future: DurableFuture[Any], subject: str, **attributes: object) -> None:
    """Makes a new future raise an error if a synchronous handler uses it as a value.

    ``subject`` names the step, call or value in the error message, and ``attributes`` are set on
    the future. In an async handler, this does nothing.
    """
    if future.durable_loop.is_paused:
        future.__class__ = _watched(type(future), _Guarded)
        for name, value in {**attributes, "_subject": subject}.items():
            setattr(future, name, value)


def watch_handle(future: object) -> None:
    """Records that the handler has received a future inside a handle, such as ``sync.Pending``.

    Code that asks for a handle knows that the result isn't ready yet. The future is therefore no
    longer treated as a result that the handler discarded by mistake.
    """
    if isinstance(future, DurableFuture):
        future.has_handle = True
    if isinstance(future, _Guarded) and future.is_work:
        future.is_discarded = False
        text = (
            f"{future.place} starts {future._subject} without waiting for it, so an error would be "
            "lost. Call `.result()` or `.cancel()` on the handle before the handler ends"
        )
        future.durable_loop.unawaited[hash(future)] = Unawaited(future, text)
    else:
        note_waiting(future)


async def check_unawaited(invocation: Any) -> None:
    """Waits for the steps and calls whose results a synchronous handler has discarded.

    The wait is limited to ``UNAWAITED_WAIT_MS``.

    Raises:
        TerminalError: One of them has failed.
    """
    loop = invocation.loop
    discarded = {
        future: text
        for future, text in loop.unawaited.values()
        if isinstance(future, _Guarded) and future.is_discarded
    }
    if unfinished := [future for future in discarded if not future.done()]:
        invocation.steps.check_awaited(invocation._completions_before)
        await asyncio.wait(unfinished, timeout=UNAWAITED_WAIT_MS / 1000)
    # asyncio keeps ``_log_traceback`` set until a future's exception has been retrieved.
    failed = [future for future in discarded if future._log_traceback]
    loop.unseen_failures += failed[1:]  # only the first error can be raised
    # Waiting has marked them as awaited, but the handler still needs the warning.
    loop.unawaited |= {hash(future): Unawaited(future, text) for future, text in discarded.items()}
    if failed and (error := failed[0].exception()):
        raise error


def log_unawaited(loop: DurableLoop) -> None:
    """Logs a warning for each step or call that a synchronous handler never waited for."""
    texts = [
        text
        for future, text in loop.unawaited.values()
        if isinstance(future, _Guarded)
        and future.is_work
        and not future._log_traceback  # the loop logs its failure
        and not (future.has_handle and future.done())  # it finished, so no error was lost
    ]
    for text in dict.fromkeys(texts):
        _log.warning("%s", text)


def _watch(future: DurableFuture[Any], text: str) -> None:
    future.__class__ = _watched(type(future))
    future.durable_loop.unawaited[hash(future)] = Unawaited(future, text)


def note_waiting(result: object) -> None:
    """Marks a future or task as awaited, which suppresses the missing-``await`` warning for it."""
    if isinstance(result, DurableFuture | WatchedTask):
        result.durable_loop.unawaited.pop(hash(result), None)


def warn_of_unawaited(loop: DurableLoop, *, is_replay: bool) -> None:
    """Issues a ``RuntimeWarning`` for futures and tasks that the finished handler never awaited.

    Failed futures are logged separately, as are a synchronous handler's steps and calls. If
    ``is_replay`` is true, this does nothing.
    """
    for result, text in () if is_replay else loop.unawaited.values():
        if isinstance(result, WatchedTask) and result.done():
            continue  # the warning is only for tasks that will never finish
        if isinstance(result, _Guarded) and result.is_work:
            continue  # see ``log_unawaited``
        if result.cancelled() or result._log_traceback:  # the loop logs its failure
            continue
        warnings.warn(text, RuntimeWarning, stacklevel=2)
