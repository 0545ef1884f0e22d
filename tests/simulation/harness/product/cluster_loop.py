"""The event loop of the cluster backend, on which idle time is cheap.

Nodes and workers run dozens of periodic checks per second. Scenarios spend most of their time
waiting, so the loop runs these checks less often while the cluster is stable. All other timers
keep their times.
"""

import asyncio
import heapq
import sys
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any

from tests.simulation.harness.environment.loop import OrderedLoop

_SLOWDOWN = 40
# The functions that schedule periodic checks. Those that detect silence count ticks instead of
# reading the clock, so they still agree with each other when they all slow down.
_PERIODIC = frozenset(
    {
        "Cluster._watch",
        "Controller.run",
        "Fabric._tick",
        "Gossiper.run",
        "HttpServer._check_connections",
        "LogTrimmer.run",
        "MetadataInspector.run",
        "RegisterCache._watch",
        "ReplicationSender._tick",
        "TableComparer.run",
        "WorkerWatch.run",
        "_Wakeup.wait",
        "StallWatch.run",
        "watch_silence.<locals>.check",
    }
)
# The same functions use shorter delays while they have work to do.
_BUSY_DELAY_S_MAX = 0.2
_TIMER_WRAPPERS = (
    *("SimLoop.call_later", "sleep", "Timeout.__aenter__", "Timeout.reschedule"),
    "_fix_timeout_errors.<locals>.remember",  # only before Python 3.11.4
)


class ProductLoop(OrderedLoop):
    """A simulated loop that can slow down periodic checks."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.is_slow = False
        self._intervals: dict[int, float] = {}  # the normal delay of slowed timers, by number
        # Retaining the tasks also keeps the garbage collector from unwinding those of dead
        # processes at an arbitrary time.
        self.task_contexts: dict[asyncio.Task[Any], Context] = {}

    def _make_task(
        self, loop: asyncio.AbstractEventLoop, work: Any, **options: Any
    ) -> asyncio.Task[Any]:
        if (context := options.pop("context", None)) is None:
            context = copy_context()
        task = super()._make_task(loop, work, context=context, **options)
        self.task_contexts[task] = context
        task.add_done_callback(self.task_contexts.pop)
        return task

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        delay = when - self._now
        if self.is_slow and delay > _BUSY_DELAY_S_MAX and _scheduling_function() in _PERIODIC:
            self._intervals[self._timers_made + 1] = delay
            when = self._now + delay * _SLOWDOWN
        return super().call_at(when, callback, *args, context=context)

    def slow_down(self) -> None:
        """Runs periodic checks less often, until ``speed_up``."""
        self.is_slow = True

    def speed_up(self) -> None:
        """Restores the normal pace, including for the checks that are already scheduled."""
        self.is_slow = False
        for index, (when, number, timer) in enumerate(self._timers):
            if (interval := self._intervals.get(number)) is not None:
                due = min(when, self._now + interval * self._dice.random())
                self._timers[index] = due, number, timer
        self._intervals.clear()
        heapq.heapify(self._timers)


def _scheduling_function() -> str:
    """Returns the name of the function on whose behalf ``call_at`` was called."""
    frame = sys._getframe(2)
    while frame.f_code.co_qualname in _TIMER_WRAPPERS and frame.f_back is not None:
        frame = frame.f_back
    return frame.f_code.co_qualname
