"""Shared resources: database engines, HTTP clients. Each is opened once in a process.

@resource
async def http() -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient() as client:
        yield client

@step
async def charge(card: str, cents: int) -> str:
    client = await http()
"""

import asyncio
import atexit
import inspect
import os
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

T = TypeVar("T")
_CLOSE_S = 10.0


class Resource(Generic[T]):
    """A value that an ``async`` generator yields, for all steps of a process: ``await http()``.

    Clients belong to the event loop in which they are opened. So each loop has its own, and a
    process with handlers has one loop.
    """

    def __init__(self, function: Callable[[], AsyncIterator[T]]) -> None:
        self.stand_in: Callable[[], T] | None = None  # of a test
        self._open = asynccontextmanager(function)
        self._context = copy_context()  # of the program, and not of the step that is first
        self._values: dict[asyncio.AbstractEventLoop, asyncio.Future[T]] = {}
        update_wrapper(self, function)

    def __call__(self) -> Coroutine[Any, Any, T]:
        """Returns the value, which the first call opens."""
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
        """Opens the resource, and closes it when this task is cancelled.

        One task does both, as libraries with task groups require it.
        """
        try:
            async with self._open() as opened:
                value.set_result(opened)
                await _wait_for_end(loop)
                self._values.pop(loop)
        except (asyncio.CancelledError, GeneratorExit, KeyboardInterrupt):
            raise
        except BaseException as error:  # bulkhead: the steps that wait for the resource get it
            if value.done():
                _log.exception("%s failed when it was closed", _describe(self))
            else:
                value.set_exception(error)
        finally:
            if self._values.get(loop) is value:
                del self._values[loop]
            value.cancel()  # if the task was cancelled first


class SyncResource(Generic[T]):
    """A value that a generator yields, for all steps of a process: ``engine()``."""

    def __init__(self, function: Callable[[], Iterator[T]]) -> None:
        self.stand_in: Callable[[], T] | None = None  # of a test
        self._open = contextmanager(function)
        self._owner: _Process | None = None
        self._value: T
        update_wrapper(self, function)

    def __call__(self) -> T:
        """Returns the value, which the first call opens."""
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
    """The resources that are open in this process. A fork has none, as it can't share them."""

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
        if self is _process:  # and not a child that inherits this
            self._opened.close()


_process = _Process()
_parents = list[_Process]()  # or the collector would close what they have opened
_keeping = list[asyncio.Task[None]]()  # in the order in which their resources were opened


def _begin_process() -> None:
    global _process
    _parents.append(_process)
    _process = _Process()


if hasattr(os, "register_at_fork"):  # a client on Windows imports the program too
    os.register_at_fork(after_in_child=_begin_process)


async def close_resources() -> None:
    """Closes the resources of the event loop that runs, the last one first.

    ``asyncio.run`` does it, too, but ends the tasks of libraries at the same time.
    """
    loop = asyncio.get_running_loop()
    if tasks := [task for task in _keeping if task.get_loop() is loop]:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=_CLOSE_S)


async def _wait_for_end(loop: asyncio.AbstractEventLoop) -> None:
    """Waits until the task is cancelled, and later resources are closed, which may use this one."""
    task = asyncio.current_task()
    assert task is not None
    _keeping.remove(task)  # those that it has used itself were opened before
    _keeping.append(task)
    try:
        await loop.create_future()
    except asyncio.CancelledError:
        later = _keeping[_keeping.index(task) + 1 :]
        if waiting := [each for each in later if each.get_loop() is loop and each.cancelling()]:
            await asyncio.wait(waiting)


def _check_caller(found: Resource[Any] | SyncResource[Any]) -> None:
    """Refuses to open connections in a handler, outside of its steps."""
    loop = asyncio._get_running_loop()
    if isinstance(loop, DurableLoop):
        loop.refuse(
            f"{loop.find_caller()} uses {_describe(found)}: a handler has no connections, because "
            "a replay would use them again. Put this into a function with @step"
        )


def _describe(found: Any) -> str:
    return f"the resource {found.__name__}"


@overload
def resource(function: Callable[[], AsyncIterator[T]], /) -> Resource[T]: ...
@overload
def resource(function: Callable[[], Iterator[T]], /) -> SyncResource[T]: ...
def resource(function: Any, /) -> Any:
    """Makes a generator a resource that all steps of a process share, such as an HTTP client.

    It is opened when it is first used, and closed when the process ends.

        @resource
        async def http() -> AsyncIterator[httpx.AsyncClient]:
            async with httpx.AsyncClient() as client:
                yield client

    Steps write ``client = await http()``. A resource that is declared without ``async`` is called
    without ``await``. So plain functions can use it, too.
    """
    is_async = inspect.isasyncgenfunction(function)
    if not is_async and not inspect.isgeneratorfunction(function):
        raise TypeError(
            f"{describe_function(function)} is no generator: `yield` what steps get, and close it "
            "in the lines after that"
        )
    if has_parameters(function):
        raise TypeError(f"{describe_function(function)} takes arguments: a resource has none")
    return Resource(function) if is_async else SyncResource(function)
