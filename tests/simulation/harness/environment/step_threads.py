"""Runs the functions of synchronous steps on simulated time.

Each function gets a real thread, because it blocks. But that thread only ever runs while the event
loop waits for it, so the order of everything still follows from the seed.
"""

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any

_current = threading.local()


class _ProcessEnded(BaseException):
    """Unwinds a thread at the end of a simulation."""


class StepThreads:
    """Replaces a worker's pool of threads. It never runs out of them."""

    def __init__(self) -> None:
        self._threads: list[_Thread] = []
        self._is_closed = False

    def submit(
        self,
        job: Callable[[], Any],
        done: Callable[[Any], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        if self._is_closed:  # The tasks of a killed process still run their clean-up code.
            return
        loop = asyncio.get_running_loop()
        loop.call_soon(lambda: self._threads.append(_Thread(loop, job, done, failed)))

    def resize(self, change: int) -> None:
        """Does nothing, because there is no limit."""

    def close(self) -> None:
        self._is_closed = True
        for thread in self._threads:
            thread.end()


class SimEvent:
    """A ``threading.Event`` on simulated time, for a single waiter. ``on_set`` observes it."""

    def __init__(self, on_set: Callable[[], None] = lambda: None) -> None:
        self._on_set = on_set
        self._wake: Callable[[], object] = lambda: None

    def set(self) -> None:
        self._on_set()
        self._wake()

    def wait(self, seconds: float) -> None:
        thread: _Thread = _current.thread
        is_waiting = True

        def resume() -> None:
            if is_waiting:
                thread.run()

        self._wake = partial(thread.loop.call_soon, resume)
        thread.loop.call_later(seconds, resume)
        thread.block()
        is_waiting = False


class _Thread:
    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        job: Callable[[], Any],
        done: Callable[[Any], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self.loop = loop
        self._may_run = SimpleQueue[bool]()
        self._reports = SimpleQueue[Callable[[], None] | None]()
        self._thread = threading.Thread(target=self._main, args=(job, done, failed), daemon=True)
        self._thread.start()
        self.run()

    def run(self) -> None:
        """Lets the thread run until it blocks or ends."""
        self._may_run.put(True)
        if (outcome := self._reports.get()) is not None:
            self.loop.call_soon(outcome)

    def block(self) -> None:
        self._reports.put(None)
        if not self._may_run.get():
            raise _ProcessEnded

    def end(self) -> None:
        self._may_run.put(False)
        self._thread.join()

    def _main(
        self,
        job: Callable[[], Any],
        done: Callable[[Any], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        _current.thread = self
        self._may_run.get()
        try:
            self._reports.put(partial(done, job()))
        except BaseException as error:
            self._reports.put(partial(failed, error))
