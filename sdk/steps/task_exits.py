"""Makes ``sys.exit()`` in one of a step's tasks end the step, instead of stopping the worker.

asyncio stops its event loop if ``SystemExit`` escapes from any task. The loop may belong to a web
server or a test, so the exception has to be caught inside the task. The step is then treated as
``asyncio.run`` treats a program: it is cancelled, and the exit is raised in place of its outcome.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from contextvars import ContextVar
from itertools import pairwise
from traceback import walk_tb
from types import TracebackType
from typing import Any, Self
from weakref import WeakSet

_innermost = ContextVar["ExitScope | None"]("exit_scope", default=None)
_patched_loops = WeakSet[asyncio.AbstractEventLoop]()
_FROM_TASK = "_perdure_from_task"


class ExitScope:
    """A ``with`` block that raises the first ``SystemExit`` from the tasks that it has started.

    It covers the tasks on the current event loop, including those that other tasks start. A task
    that exits is reported as cancelled.

    The scope closes when the block ends, unless an exit has ended it. The block might otherwise
    have waited for its remaining tasks, which are likely to exit for the same reason.

    Args:
        cancels: Whether an exit cancels the block. Pass False if it is waiting for a thread, which
            would keep running.
    """

    __slots__ = ("_cancels", "_exit", "_has_cancelled", "_is_open", "_loop", "_outer", "_task")

    def __init__(self, *, cancels: bool = True) -> None:
        self._cancels = cancels
        self._is_open = True
        self._has_cancelled = False
        self._exit: SystemExit | None = None

    def __enter__(self) -> None:
        self._loop = loop = asyncio.get_running_loop()
        if loop not in _patched_loops:
            _patch_create_task(loop)
        self._task = asyncio.current_task(loop)  # None once the block has ended
        self._outer = _find_open(_innermost.get(), loop)
        _innermost.set(self)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        task, self._task = self._task, None
        exit, self._exit = self._exit, None
        if exit is None or isinstance(error, GeneratorExit | KeyboardInterrupt):
            self._is_open = False
            return
        _innermost.set(self._outer)  # the tasks of a retry don't belong to this scope
        if task is not None and self._has_cancelled:
            task.uncancel()
        vars(exit)[_FROM_TASK] = True  # an attribute also reaches the worker from a step's process
        context = exit.__context__
        try:
            raise exit
        finally:
            exit.__context__ = context  # `raise` has replaced it with the cancellation

    def _on_exit(self, exit: SystemExit) -> None:
        if self._task is not None and self._exit is None:
            self._exit = exit
            if self._cancels:
                # An eager task runs inside the block, which may end without another ``await``.
                self._loop.call_soon(self._cancel)

    def _cancel(self) -> None:
        if self._task is not None:
            self._has_cancelled = self._task.cancel()


class _ScopedCoroutine(Coroutine[Any, Any, Any], Generator[Any, Any, Any]):
    """Stands in for a task's coroutine, and hands its ``SystemExit`` to an open scope.

    An ``async def`` wrapper would hide the coroutine from libraries that inspect tasks, and would
    leave it unawaited if the task were cancelled before it started.
    """

    __slots__ = ("__weakref__", "_scope", "_work")

    def __init__(self, work: Coroutine[Any, Any, Any], scope: ExitScope) -> None:
        self._work = work
        self._scope = scope

    def send(self, value: Any, /) -> Any:
        try:
            return self._work.send(value)
        except SystemExit as exit:
            self._hand_over(exit)
            raise

    def throw(self, *error: Any) -> Any:
        try:
            return self._work.throw(*error)
        except SystemExit as exit:
            self._hand_over(exit)
            raise

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Self:  # a task factory may wrap this object in turn
        return self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)

    def _hand_over(self, exit: SystemExit) -> None:
        """Raises ``CancelledError`` if a scope accepts the exit."""
        scope = _find_open(self._scope, asyncio.get_running_loop())
        if scope is not None and not is_from_signal_handler(exit):
            scope._on_exit(exit)
            raise asyncio.CancelledError from exit


def _find_open(scope: ExitScope | None, loop: asyncio.AbstractEventLoop) -> ExitScope | None:
    """Returns ``scope`` or the nearest one around it that is open on ``loop``."""
    while scope is not None and not (scope._is_open and scope._loop is loop):
        scope = scope._outer
    return scope


def _patch_create_task(loop: Any) -> None:
    """Wraps one loop's ``create_task``. Its only task factory is left to the program."""
    create: Callable[..., Any] = loop.create_task

    def create_task(coro: Any, **options: Any) -> Any:
        scope = _find_open(_innermost.get(), loop)
        if scope is not None and asyncio.iscoroutine(coro):
            coro = _ScopedCoroutine(coro, scope)
        return create(coro, **options)

    loop.create_task = create_task
    _patched_loops.add(loop)


def is_from_task(exit: SystemExit) -> bool:
    """Returns whether an ``ExitScope`` has raised ``exit`` on behalf of one of its tasks."""
    return _FROM_TASK in vars(exit)


def is_from_signal_handler(exit: SystemExit) -> bool:
    """Returns whether a signal handler has raised ``exit`` in the code that it interrupted.

    A signal handler is recognized by its arguments, which include its caller's frame. Looking it
    up with ``getsignal`` would miss one that has already restored the default action.
    """
    for (caller, _), (frame, _) in pairwise(walk_tb(exit.__traceback__)):
        for value in frame.f_locals.values():
            if value is caller or (type(value) is tuple and any(each is caller for each in value)):
                return True
    return False
