"""An event loop for testing short timeouts on real sockets, however busy the machine is.

Its clock advances only while the loop has nothing to do, and never past the next timer. Slow
callbacks and pauses of the process therefore can't make a timeout overtake the work it guards.

Both ends of a connection must run on this loop: waiting for another thread or process counts as
idle time.
"""

import asyncio
import selectors
import time
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")

# A wait that ends with I/O is not counted, so long waits are split to keep the clock moving.
_WAIT_SECONDS_MAX = 0.01


class _IdleTimeSelector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now = time.monotonic()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            return super().select()
        timeout = min(timeout, _WAIT_SECONDS_MAX)
        events = super().select(timeout)
        if not events:
            self.now += timeout
        return events


class SteadyLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock counts only idle time."""

    def __init__(self) -> None:
        self._idle_time = _IdleTimeSelector()
        super().__init__(self._idle_time)

    def time(self) -> float:
        return self._idle_time.now


def run_steadily(work: Coroutine[Any, Any, T]) -> T:
    """Like ``asyncio.run``, but on a ``SteadyLoop``."""
    with asyncio.Runner(loop_factory=SteadyLoop) as runner:
        return runner.run(work)
