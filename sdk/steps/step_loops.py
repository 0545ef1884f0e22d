"""Runs async steps on another event loop, where they can't block an embedded server.

A step may call Django's ``enqueue``, which blocks until the server responds, even in a coroutine.
If the step ran on the server's own event loop, the server could never respond.
"""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any

from perdure.sdk.runtime.asgiref_locals import read_locals, set_locals

step_loops = dict[asyncio.AbstractEventLoop, asyncio.AbstractEventLoop]()
"""Maps a server's event loop to the loop that runs its async steps."""


async def run_on(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any]) -> Any:
    """Runs a coroutine on another thread's event loop, and returns the result.

    If the caller is cancelled, this forwards the cancellation and still waits for the coroutine to
    finish.
    """
    outcome = Future[tuple[Any, BaseException | None]]()
    tasks = list[asyncio.Task[None]]()
    values = read_locals()

    async def run() -> None:
        set_locals(values)
        try:
            outcome.set_result((await work, None))
        except BaseException as error:  # bulkhead: the caller raises it
            outcome.set_result((None, error))

    loop.call_soon_threadsafe(lambda: tasks.append(loop.create_task(run())))
    ended = asyncio.wrap_future(outcome)
    while not ended.done():
        try:
            await asyncio.wait([ended])
        except asyncio.CancelledError:
            if loop.is_closed():
                raise
            # The second hop lets the task start first, so that `run` sees the cancellation.
            loop.call_soon_threadsafe(loop.call_soon, lambda: tasks[0].cancel())
    value, error = ended.result()
    if error is not None:
        raise error
    return value
