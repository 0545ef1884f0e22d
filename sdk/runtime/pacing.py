"""Limits what long journals cost a worker: their replays yield, and are needed less often."""

import asyncio
from collections.abc import Callable

from perdure.core.clock import Clock
from perdure.core.limits import HANDLER_THREADS_MAX

# A replay lets the worker serve other invocations this often.
REPLAY_SLICE_MS = 10
# An idle attempt stays open this long per command, which is far longer than a replay takes.
IDLE_MS_PER_COMMAND = 5
# The remaining threads serve new handlers while the idle ones are being suspended.
SCARCE_THREADS = HANDLER_THREADS_MAX * 3 // 4

handler_threads = set[object]()
"""The synchronous handlers in this process that have a thread, or are queued for one."""


class Pacing:
    """Decides when a replay yields, and how long an idle attempt is worth keeping."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def start_slice(self) -> Callable[[], bool]:
        """Returns a function that reports whether the replay has run long enough to yield."""
        ends_at = self._clock.monotonic() + REPLAY_SLICE_MS / 1000
        return lambda: self._clock.monotonic() >= ends_at

    def schedule_slice(self, resume: Callable[[], None]) -> None:
        """Calls ``resume`` once the worker's other work has had a turn."""
        asyncio.get_running_loop().call_soon(resume)

    def find_idle_ms(self, commands: int, has_thread: bool) -> int:
        """Returns how long an attempt should stay idle to avoid a replay of its commands."""
        if has_thread and len(handler_threads) >= SCARCE_THREADS:
            return 0
        return IDLE_MS_PER_COMMAND * commands
