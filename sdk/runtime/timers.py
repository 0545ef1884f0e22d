"""Durable timers: each timer of a handler's event loop is a sleep command in the journal.

asyncio compares timers by value, and hashes their due time. Loop time doesn't advance while a
handler runs, so many timers can share a due time. All but the first are compared by identity, and
their commands carry a flag. Without it, equal timers run only one callback, as journals from
releases up to 0.8.0 require.
"""

import asyncio
import sys
from collections.abc import Callable
from contextvars import Context
from typing import TYPE_CHECKING, Any

import msgspec

from perdure.sdk.protocol import commands
from perdure.sdk.protocol.notifications import Notification

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

# The server is notified immediately of a sleep longer than this, the default inactivity timeout.
LONG_TIMER_MS = 60_000

# The arguments of a ``TimerHandle`` that follow its due time.
_Call = tuple[Callable[..., object], tuple[Any, ...], asyncio.AbstractEventLoop, Context | None]


class WakeUpTime(msgspec.Struct, frozen=True):
    """Passed as the ``result`` of ``asyncio.sleep``, this ties its timer to a wall-clock time."""

    at_ms: int


class Timers(msgspec.Struct):
    """The timers of one attempt that have neither fired nor been cancelled."""

    completions: dict[asyncio.TimerHandle, int] = {}
    owners: dict[int, int] = {}  # the number of the task that set a timer, by its completion ID
    latest_long: int = -1  # the completion ID of the latest timer longer than ``LONG_TIMER_MS``
    due_times: set[float] = set()  # of all timers so far, in loop time

    def start(
        self, attempt: "HandlerAttempt", when: float, delay_s: float, call: _Call
    ) -> asyncio.TimerHandle:
        """Records a timer, whose callback runs when the server reports that it is due."""
        attempt.check_open()
        completion = attempt.journal.next_completion()
        due_ms = attempt.clock.now_ms() + round(delay_s * 1000)
        _, args, _, _ = call
        if is_absolute := bool(args) and type(args[-1]) is WakeUpTime:
            due_ms = args[-1].at_ms
        is_distinct = when in self.due_times
        self.due_times.add(when)
        sleep = commands.sleep(completion, due_ms, is_absolute=is_absolute, is_distinct=is_distinct)
        recorded = attempt.journal.add(sleep)
        if is_distinct and commands.is_distinct_sleep(recorded):
            timer: asyncio.TimerHandle = _DistinctTimer(completion, when, call)
        else:
            timer = asyncio.TimerHandle(when, *call)
        self.completions[timer] = completion
        if (task := attempt.loop.running_task) is not None:
            self.owners[completion] = hash(task)
            task.has_recovered = sys.exception() is None
        if delay_s * 1000 > LONG_TIMER_MS:
            self.latest_long = completion

        def fire(_: Notification) -> None:
            remaining = attempt.remaining
            is_admitted = remaining is None or remaining.admits_timer(timer, completion)
            self.owners.pop(completion, None)
            if self.completions.pop(timer, None) is not None and is_admitted:
                attempt.loop.fire(timer)

        attempt.listen(completion, fire)
        return timer

    def forget(self, attempt: "HandlerAttempt", timer: asyncio.TimerHandle) -> None:
        """Stops waiting for a cancelled timer."""
        completion = self.completions.pop(timer, None)
        if completion is not None:
            self.owners.pop(completion, None)
            attempt.forget_result(completion)


class _DistinctTimer(asyncio.TimerHandle):
    """A timer that equals no other, and has the same hash in every replay."""

    __slots__ = ("_completion",)

    def __init__(self, completion: int, when: float, call: _Call) -> None:
        super().__init__(when, *call)
        self._completion = completion

    def __hash__(self) -> int:
        return self._completion

    def __eq__(self, other: object) -> bool:
        return self is other
