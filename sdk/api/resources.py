"""Resources shared by all steps in a process, such as database engines and HTTP clients."""

import asyncio
import atexit
import inspect
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, contextmanager
from contextvars import copy_context
from functools import update_wrapper
from typing import Any, Generic, TypeVar, overload

from perdure.sdk.own_log import log as _log
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.serialization.hints import has_parameters
from perdure.sdk.source_location import describe_function
from perdure.sdk.steps.current_step import check_not_stubbed

T = TypeVar("T")
_CLOSE_S = 10.0


class Resource(Generic[T]):
    """A value shared between steps, which an async generator opens and closes.

    In a step, get the value with ``await my_resource()``.

    Async clients are tied to the event loop that opened them, so each loop gets its own value. A
    worker normally has only one loop.
    """

    def __init__(self, function: Callable[[], AsyncIterator[T]]) -> None:
        self.stand_in: Callable[[], T] | None = None  # set by a test's stub
        self._open = asynccontextmanager(function)
        self._context = copy_context()  # captured now, so that no step's context leaks in
        self._values: dict[asyncio.AbstractEventLoop, asyncio.Future[T]] = {}
        update_wrapper(self, function)

    def __call__(self) -> Coroutine[Any, Any, T]:
        """Returns the value, opening the resource on first use."""
        _check_caller(self)
        return self._get()

    async def _get(self) -> T:
        if self.stand_in is not None:
            return self.stand_in()
        loop = asyncio.get_running_loop()
        value = self._values.get(loop)
        if value is None:
            value = self._values[loop] = loop.create_future()
            task = loop.create_task(self._keep(loop, value), context=self._context.copy())
            _keeping.append(task)
            task.add_done_callback(_keeping.remove)
        return value.result() if value.done() else await asyncio.shield(value)

    async def _keep(self, loop: asyncio.AbstractEventLoop, value: "asyncio.Future[T]") -> None:
        """Holds the resource open until this task is cancelled.

        The future ``value`` receives the opened resource, or the error if opening fails. A
        dedicated task is needed, because a context manager with task groups must be entered and
        exited in the same task.
        """
        try:
            async with self._open() as opened:
                value.set_result(opened)
                await _wait_for_end(loop)
                self._values.pop(loop)
        except (asyncio.CancelledError, GeneratorExit, KeyboardInterrupt):
            raise
        except BaseException as error:  # bulkhead: passed to the waiting steps
            if value.done():
                _log.exception("failed to close %s", _describe(self))
            else:
                value.set_exception(error)
        finally:
            if self._values.get(loop) is value:
                del self._values[loop]
            value.cancel()  # if the task was cancelled first


class SyncResource(Generic[T]):
    """A value shared between steps, which a synchronous generator opens and closes.

    In a step, get the value with ``my_resource()``.
    """

    def __init__(self, function: Callable[[], Iterator[T]]) -> None:
        self.stand_in: Callable[[], T] | None = None  # set by a test's stub
        self._open = contextmanager(function)
        self._owner: _Process | None = None
        self._value: T
        update_wrapper(self, function)

    def __call__(self) -> T:
        """Returns the value, opening the resource on first use."""
        _check_caller(self)
        if self.stand_in is not None:
            return self.stand_in()
        if self._owner is not _process:
            with _process.lock:
                if self._owner is not _process:
                    self._value = _process.enter(self._open())
                    self._owner = _process
        return self._value


class _Process:
    """Tracks this process's open synchronous resources, and closes them at exit.

    A forked child gets a new instance, so it neither uses nor closes its parent's resources.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()  # a resource may use another one
        self._opened = ExitStack()
        self._is_registered = False

    def enter(self, context: AbstractContextManager[T]) -> T:
        if not self._is_registered:
            atexit.register(self._end)
            self._is_registered = True
        return self._opened.enter_context(context)

    def _end(self) -> None:
        if self is _process:  # not in a forked child
            self._opened.close()


_process = _Process()
_parents = list[_Process]()  # prevents garbage collection from closing their resources
_keeping = list[asyncio.Task[None]]()  # in the order in which their resources were opened


def _begin_process() -> None:
    global _process
    _parents.append(_process)
    _process = _Process()


if hasattr(os, "register_at_fork"):  # a client on Windows imports the program too
    os.register_at_fork(after_in_child=_begin_process)


def close_resources_of_test() -> None:
    """Closes all synchronous resources if a Django test is running.

    They may depend on that test's settings, so later tests must open them again.
    """
    global _process
    if "django.test.utils" in sys.modules:
        from perdure.sdk.steps.django_tests import is_django_test

        if is_django_test():
            ended, _process = _process, _Process()
            ended._opened.close()


def find_prepared_stopper() -> Callable[[], None] | None:
    """Returns a blocking function that stops all fork servers.

    Fork servers create the processes for ``process=True`` steps. Returns None if the ``step_forks``
    module was never imported, in which case there is nothing to stop.
    """
    return getattr(sys.modules.get("perdure.sdk.steps.step_forks"), "stop_prepared", None)


async def close_resources() -> None:
    """Closes the running event loop's async resources, most recently opened first.

    ``asyncio.run`` would also close them, but it cancels all tasks at once, including any
    background tasks that the resources depend on.
    """
    loop = asyncio.get_running_loop()
    if tasks := [task for task in _keeping if task.get_loop() is loop]:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=_CLOSE_S)


async def _wait_for_end(loop: asyncio.AbstractEventLoop) -> None:
    """Waits until this resource's task is cancelled, then lets newer resources close first.

    Resources that were opened later may depend on this one.
    """
    task = asyncio.current_task()
    assert task is not None
    _keeping.remove(task)  # move to the end, after any dependencies that it has opened
    _keeping.append(task)
    try:
        await loop.create_future()
    except asyncio.CancelledError:
        later = _keeping[_keeping.index(task) + 1 :]
        if waiting := [each for each in later if each.get_loop() is loop and each.cancelling()]:
            await asyncio.wait(waiting)


def _check_caller(found: Resource[Any] | SyncResource[Any]) -> None:
    """Raises an error if the resource can't be used from the calling code.

    A handler can't use a resource directly. A ``process=True`` step can't use a resource that a
    test has stubbed.
    """
    check_not_stubbed(found)
    loop = asyncio._get_running_loop()
    if isinstance(loop, DurableLoop):
        loop.refuse(
            f"{loop.find_caller()} uses {_describe(found)} in a handler, where a replay would "
            "repeat its side effects. Move this code into a function decorated with @step"
        )


def _describe(found: Any) -> str:
    return f"the resource {found.__name__}"


@overload
def resource(function: Callable[[], AsyncIterator[T]], /) -> Resource[T]: ...
@overload
def resource(function: Callable[[], Iterator[T]], /) -> SyncResource[T]: ...
def resource(function: Any, /) -> Any:
    """Decorator that turns a generator into a resource shared by all steps in the process.

    Use it for connection pools and HTTP clients. The resource is opened on first use and closed
    when the process exits:

        @resource
        async def http() -> AsyncIterator[httpx.AsyncClient]:
            async with httpx.AsyncClient() as client:
                yield client

        @step
        async def download(url: str) -> str:
            client = await http()
            return (await client.get(url)).text

    If the generator is synchronous, call the resource without ``await``, which also works in
    synchronous steps. Handlers can't use resources directly.

    Args:
        function: A generator function without parameters that yields the value once.
    """
    is_async = inspect.isasyncgenfunction(function)
    if not is_async and not inspect.isgeneratorfunction(function):
        raise TypeError(
            f"{describe_function(function)} is not a generator. A resource must `yield` its value, "
            "and clean up after the `yield`"
        )
    if has_parameters(function):
        raise TypeError(
            f"{describe_function(function)} has parameters, but a resource can't take arguments"
        )
    return Resource(function) if is_async else SyncResource(function)
