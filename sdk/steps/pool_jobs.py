"""The jobs that an attempt of a step has submitted to thread pools.

Cancelling ``await asyncio.to_thread(...)`` doesn't stop the thread, so a step's function can end
while its work continues.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any


class PoolJobs(set[Future[Any]]):
    """The futures of the jobs that are queued or running."""

    _wake: Callable[[], object] | None = None

    def track(self, job: Future[Any]) -> None:
        """Adds a job until it ends or is cancelled. May be called from any thread."""
        self.add(job)
        job.add_done_callback(self._on_done)

    async def wait(self, timeout_s: float) -> None:
        """Returns once no job is left, or the timeout has expired."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        # Set before the check below, or the last job could end unnoticed between the two.
        self._wake = partial(loop.call_soon_threadsafe, ended.set)
        timer = loop.call_later(timeout_s, ended.set)
        try:
            if self:
                await ended.wait()
        finally:
            timer.cancel()
            self._wake = None

    def _on_done(self, job: Future[Any]) -> None:
        self.discard(job)
        if not self and (wake := self._wake) is not None:
            with suppress(RuntimeError):  # the event loop is closed
                wake()
