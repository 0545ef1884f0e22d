"""Runs the threads of synchronous handlers on simulated time.

The threads are real, but each one runs only while the event loop waits for it. A turn starts after
a short random delay, which stands for computation, so that events also arrive in mid-turn.
"""

import asyncio
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, cast
from unittest.mock import patch

from perdure.sdk.errors import AttemptOver
from perdure.sdk.runtime import threads

_TURNS_S = (0, 0, 0.001, 0.004)


@contextmanager
def simulated_handler_threads(dice: random.Random) -> Iterator[None]:
    """Replaces the SDK's thread pool and queues. Afterwards, it unwinds the remaining threads."""
    pool = _Pool(dice)
    with patch.multiple(threads, _threads=lambda: pool, SimpleQueue=_Inbox, _computing=set()):
        try:
            yield
        finally:
            for thread in pool.threads:
                thread.end()
            threads.handler_threads.clear()  # some never had their first turn


class _Pool:
    def __init__(self, dice: random.Random) -> None:
        self.threads: list[_Thread] = []
        self._dice = dice

    def submit(self, function: Callable[..., None], *args: Any) -> None:
        self.threads.append(thread := _Thread(lambda: function(*args), self._dice))
        thread.schedule_turn()


class _Inbox:
    """The queue from which a blocked handler receives its result."""

    def get(self, timeout: float) -> Any:
        self._thread = cast(_Thread, threading.current_thread())
        self._thread.block()
        return self._item

    def put(self, item: Any) -> None:
        self._item = item
        self._thread.schedule_turn()


class _Thread(threading.Thread):
    def __init__(self, job: Callable[[], None], dice: random.Random) -> None:
        super().__init__(daemon=True)
        self._job, self._dice = job, dice
        self._turn_began, self._turn_ended = SimpleQueue[None](), SimpleQueue[None]()
        self._is_ending = False

    def schedule_turn(self) -> None:
        asyncio.get_running_loop().call_later(self._dice.choice(_TURNS_S), self._take_turn)

    def _take_turn(self) -> None:
        if self.ident is None:
            self.start()
        else:
            self._turn_began.put(None)
        self._turn_ended.get()

    def run(self) -> None:
        try:
            self._job()
        finally:
            self._turn_ended.put(None)

    def block(self) -> None:
        if not self._is_ending:
            self._turn_ended.put(None)
            self._turn_began.get()
        if self._is_ending:
            raise AttemptOver

    def end(self) -> None:
        if self.ident is not None:
            self._is_ending = True
            self._turn_began.put(None)
            self.join()
