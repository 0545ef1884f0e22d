"""Warns about steps, calls and tasks that are never awaited.

Code with a missing ``await`` appears to work, but silently loses results and errors. Async handlers
are checked in development and in tests. Synchronous handlers are checked in production too. If a
synchronous handler discards the result of a failing step or call, the handler also fails.
"""

import asyncio
import sys
from collections.abc import Callable, Generator
from contextvars import Context
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from perdure.proto.frames import MessageType
from perdure.sdk import strict_mode
from perdure.sdk.mistakes import issue_warning, log_warning, warn_of_mistake
from perdure.sdk.runtime.asyncio_internals import add_mixin, has_unseen_error
from perdure.sdk.runtime.discards import is_discarded
from perdure.sdk.runtime.loop import DurableFuture, DurableLoop, DurableTask
from perdure.sdk.runtime.pending import PENDING_CLASS_NAME, PendingFuture
from perdure.sdk.source_location import find_user_code, is_users
from perdure.sdk.warning_names import WarningName

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

# How long a synchronous handler that has returned waits for the steps and calls that it discarded.
# The wait is bounded, because a call may never end, or may need the key that the handler holds.
UNAWAITED_WAIT_MS = 10_000

_OURS = DurableLoop.create_task.__code__.co_filename  # wraps steps and calls for ``create_task``


class Unawaited(NamedTuple):
    """A future or task that hasn't been awaited yet, together with its warning text."""

    result: asyncio.Future[Any]
    text: str


class _AwaitTracker(asyncio.Future[Any]):
    """A mixin that records whether a future has been awaited.

    Tracking slows a step down by about 5%. The mixin is therefore used only when checking for a
    missing ``await``.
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
    """A future that records whether it has been awaited or polled."""

    waits_at_call: int | None = None  # ``DurableLoop.waits``, for a step in an async handler

    def __await__(self) -> Generator[Any, None, Any]:
        loop = self.durable_loop
        if self.waits_at_call not in (None, loop.waits) and hash(self) in loop.unawaited:
            warn_of_mistake(
                "late-await",
                f"{self.place} calls a step and awaits it later. Unlike a coroutine, the step "
                "starts in the meantime, regardless of any semaphore or earlier `await`. Call it "
                "where you await it, or use `asyncio.create_task` to run it concurrently",
            )
        return super().__await__()

    def result(self) -> Any:
        note_waiting(self)
        return super().result()

    def done(self) -> bool:
        if is_users(sys._getframe(1).f_code.co_filename):
            note_waiting(self)  # a handler may poll instead of awaiting
        return super().done()


class _Guarded(PendingFuture, _Watched):
    """A future that guards against being used in place of its result.

    In a synchronous handler, any such use raises an error.
    """

    is_work = False  # a step or call, rather than a value such as a signal
    is_discarded = False  # the handler treated it as a blocking call and didn't store it

    def _is_unawaited(self) -> bool:
        return hash(self) in self.durable_loop.unawaited

    def cancel(self, msg: Any = None) -> bool:
        note_waiting(self)
        return super().cancel(msg)


class WatchedTask(_AwaitTracker, DurableTask[Any]):
    """A task that records whether it has been awaited or cancelled."""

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


def watch_future(future: DurableFuture[Any], name: str, *, can_be_sent: bool = False) -> None:
    """Registers a step or call for the missing-``await`` warning.

    If ``can_be_sent`` is true, the warning also suggests using ``.send()``. In a synchronous
    handler, ``guard_future()`` is applied to the future too.
    """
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
    if not can_be_sent:
        cast("_Watched", future).waits_at_call = future.durable_loop.waits


def watch_value(future: DurableFuture[Any], name: str) -> None:
    """Registers a requested value, such as a signal, for the missing-``await`` warning.

    Async handlers are checked only in strict mode. In a synchronous handler, ``guard_future()`` is
    applied to the future too.
    """
    if future.durable_loop.is_paused:
        guard_future(future, name)
        text = f"{find_user_code()} requests {name} without waiting for it. Use `sync.wait(...)`"
        future.durable_loop.unawaited[hash(future)] = Unawaited(future, text)
    elif strict_mode.is_enabled:
        text = (
            f"{find_user_code()} requests {name} without `await`, so the handler continues without"
        )
        _watch(future, f"{text} it. Add `await`")


def watch_condition(future: DurableFuture[Any], name: str) -> None:
    """Registers a future that is used as a condition, where it is always true.

    There is no warning if it is awaited later, as in ``if approval: await approval``.
    """
    if strict_mode.is_enabled:
        text = f"{find_user_code()} tests {name} without `await`, so the condition is always true"
        _watch(future, f"{text}. Test the value that `await` returns")


def guard_future(future: DurableFuture[Any], subject: str, **attributes: object) -> None:
    """Prevents a synchronous handler from using a future in place of the result.

    Any such use will raise an error. ``subject`` names the step, call or value in the error
    message, and ``attributes`` are set on the future. Does nothing in an async handler.
    """
    if future.durable_loop.is_paused:
        add_mixin(future, _Guarded, PENDING_CLASS_NAME)
        for name, value in {**attributes, "_subject": subject}.items():
            setattr(future, name, value)


def watch_handle(future: object) -> None:
    """Records that a future has been wrapped in a handle, such as ``sync.Pending``.

    Asking for a handle is a deliberate choice to wait later, so the result no longer counts as
    discarded. A synchronous handler still gets a warning for leaving a step or call unfinished.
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


async def check_unawaited(attempt: "HandlerAttempt") -> None:
    """Waits for the steps and calls whose results a synchronous handler has discarded.

    The wait is limited to ``UNAWAITED_WAIT_MS``.

    Raises:
        TerminalError: One of these steps or calls has failed.
    """
    loop = attempt.loop
    discarded = {
        future: text
        for future, text in loop.unawaited.values()
        if isinstance(future, _Guarded) and future.is_discarded
    }
    unfinished = [future for future in discarded if not future.done()]
    # Earlier releases detected fewer discarded results, so a journal may end without this wait.
    recorded = attempt.journal.peek()
    if unfinished and (recorded is None or recorded.kind != MessageType.OUTPUT_COMMAND):
        attempt.steps.check_awaited(attempt.completions_before)
        await asyncio.wait(unfinished, timeout=UNAWAITED_WAIT_MS / 1000)
    failed = [future for future in discarded if has_unseen_error(future)]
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
        and not has_unseen_error(future)  # the loop logs its failure
        and not (future.has_handle and future.done())  # it finished, so no error was lost
    ]
    for text in dict.fromkeys(texts):
        log_warning("missing-await", "%s", text)


def _watch(future: DurableFuture[Any], text: str) -> None:
    if not isinstance(future, _Watched):
        add_mixin(future, _Watched)
    future.durable_loop.unawaited[hash(future)] = Unawaited(future, text)


def note_waiting(result: object) -> None:
    """Marks a future or task as awaited, to suppress the missing-``await`` warning."""
    if isinstance(result, DurableFuture | WatchedTask):
        result.durable_loop.unawaited.pop(hash(result), None)


def note_concurrent(result: object) -> None:
    """Records that a step is meant to start before it is awaited."""
    if isinstance(result, _Watched):
        result.waits_at_call = None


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
        if result.cancelled() or has_unseen_error(result):  # the loop logs its failure
            continue
        name: WarningName = "dropped-task" if isinstance(result, WatchedTask) else "missing-await"
        issue_warning(name, text, stacklevel=2)
