"""Lets a synchronous stub wait for the engine, although both run on the test's thread.

Stubs often use objects that belong to that thread, such as a SQLite connection, so they can't move
to another one. While a stub waits for a response, the event loop therefore runs inside its call.
"""

import asyncio
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from perdure.embed.testing.step_requests import find_calling_step
from perdure.sdk.steps.current_step import stand_in
from perdure.sdk.steps.step_attempt import StepAttempt

# Stubs that wait at the same time are nested, and must not use up the program's recursion limit.
_FRAMES_PER_STUB = 50


class BlockingStubs:
    """Tracks the synchronous stubs that are running on one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop: Any = loop  # ``run_until`` needs its private state
        self._running: list[asyncio.Task[Any] | None] = []  # innermost last
        self._turns = deque[asyncio.Future[None]]()
        self.idle_steps: list[StepAttempt | None] = []  # they wait for the engine, or for a turn

    async def call(self, stub: Callable[[], Any]) -> Any:
        """Calls a stub's function.

        If another stub is waiting, this one goes next when the loop is idle. Most requests have
        been answered by then, so gathered stubs don't end up inside each other.
        """
        can_wait = not self.is_caller and stand_in.get() is None  # a direct call may be synchronous
        if (self._running or self._turns) and can_wait:
            self._turns.append(turn := self._loop.create_future())
            with self._idling():
                await turn
        self._running.append(asyncio.current_task())
        try:
            return stub()
        finally:
            self._running.pop()

    def start_next(self) -> bool:
        """Gives a stub its turn, and returns whether one was waiting. The loop must be idle."""
        while self._turns:
            if not (turn := self._turns.popleft()).done():
                turn.set_result(None)
                return True
        return False

    @property
    def is_caller(self) -> bool:
        """True if the current code was called by a synchronous stub."""
        task = asyncio.current_task()
        return task is not None and self._running[-1:] == [task]

    def run_until(self, future: "asyncio.Future[Any]") -> None:
        """Runs the loop from inside a stub, until ``future`` is done."""
        loop, task = self._loop, self._running[-1]
        assert task is not None, "a stub runs in its step's task"
        unhandled, is_stopping = len(loop._ready), False
        with self._idling():
            sys.setrecursionlimit(sys.getrecursionlimit() + _FRAMES_PER_STUB)
            asyncio._leave_task(loop, task)
            try:
                while not future.done():
                    # A loop that is stopping never becomes idle, so time wouldn't be skipped.
                    is_stopping, loop._stopping = is_stopping or loop._stopping, False
                    loop._run_once()
            finally:
                asyncio._enter_task(loop, task)
                sys.setrecursionlimit(sys.getrecursionlimit() - _FRAMES_PER_STUB)
                loop._stopping |= is_stopping
                for _ in range(unhandled):  # The interrupted iteration has already counted these.
                    loop.call_soon(int)

    @contextmanager
    def _idling(self) -> Iterator[None]:
        self.idle_steps.append(step := find_calling_step())
        try:
            yield
        finally:
            self.idle_steps.remove(step)
