"""Runs the simulator's interpreters as synchronous handlers.

The interpreters are coroutines. Here, the handler's thread steps through one, and blocks in
``sync.wait`` wherever it awaits a future. Steps, calls and state changes therefore start in the
thread, just as they do with ``perdure.sync``.
"""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from functools import partial, wraps
from typing import Any, Self, TypeVar

import perdure
from perdure import sync
from perdure.sdk.runtime.pending import is_in_sync_handler

T = TypeVar("T")


def blocking_if(is_sync: bool) -> Callable[[Any], Any]:
    """Returns a decorator that turns an ``async def`` into a plain function if ``is_sync``."""

    def decorate(function: Any) -> Any:
        @wraps(function)
        def block(*args: Any, **kwargs: Any) -> Any:
            return _run(function(*args, **kwargs))

        del block.__wrapped__  # through which the SDK would find the coroutine function
        block.__signature__ = inspect.signature(function)
        return block if is_sync else function

    return decorate


async def in_task(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs code that needs a current task, such as ``asyncio.timeout``. A thread has none."""
    return sync.wait(coroutine) if is_in_sync_handler() else await coroutine


def make_saga(**options: Any) -> Any:
    """Returns a saga for ``async with``, which in a handler's thread stands for ``with``."""
    return _BlockingSaga(sync.Saga(**options)) if is_in_sync_handler() else perdure.Saga(**options)


class _BlockingSaga:
    def __init__(self, saga: sync.Saga) -> None:
        self._saga = saga

    def undo(self, function: Callable[..., Any], *args: Any) -> None:
        self._saga.undo(blocking_if(inspect.ismethod(function))(function), *args)

    async def __aenter__(self) -> Self:
        self._saga.__enter__()
        return self

    async def __aexit__(self, *exception: Any) -> None:
        return self._saga.__exit__(*exception)


def _run(coroutine: Coroutine[Any, Any, T]) -> T:
    resume = partial(coroutine.send, None)
    while True:
        try:
            future = resume()
        except StopIteration as end:
            return end.value
        try:
            if future is None:
                sync.wait(asyncio.sleep(0))
            else:
                future._asyncio_future_blocking = False
                sync.wait(future)
            resume = partial(coroutine.send, None)
        except BaseException as error:
            resume = partial(coroutine.throw, error)
