"""Limits how many attempts keep a service busy at once; further attempts wait to start.

A service with thousands of running attempts spends most CPU on switching between them. Measured
with a Python worker: an attempt costs five times as much with 2,000 running as with 100. So
attempts at an origin start only while fewer than a limit are busy. Each handler's attempts start in
order, and handlers take turns, so that one handler's burst doesn't delay the others.

Only attempts with recent activity on their stream are busy. An attempt that has just made a call,
or is silent for a moment, waits for something: a result, a sleep, a slow computation. It doesn't
count until there is activity again. So attempts that wait for each other can't block each other,
and a service that only waits gets any number of attempts.

How long this moment is depends on how fast the service responds to new attempts. A silence several
times as long isn't caused by other attempts in the service's queue.

No attempt starts either while the service has much unread data: each attempt at a service that
hangs would take memory here.
"""

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from typing import Protocol

from perdure.core.limits import (
    ATTEMPTS_BUSY_SILENCE_MS_MAX,
    ATTEMPTS_BUSY_SILENCE_MS_MIN,
    UNSENT_BYTES_MAX,
)
from perdure.node.invoker.fair_queue import FairQueue
from perdure.node.registry.catalogue import Route
from perdure.web.request_stream import Origin

# Attempts that keep one service busy at once. Further ones wait. That is enough for processes on
# many cores, and few enough for a single process that runs all of them on one core.
ATTEMPTS_BUSY_MAX = 128
# How often the unsent data is added up, at most: that takes time for each stream.
UNSENT_CHECK_MS = 50


# A silence this many times as long as the usual response time means that an attempt waits.
_SILENCE_FACTOR = 4
# The weight of a new response time in the moving average.
_SMOOTHING = 1 / 16


class LimitedAttempt(Protocol):
    """An attempt, as the limiter sees it.

    ``last_activity`` is a time of the event loop. ``is_busy`` is set by the limiter.
    """

    last_activity: float
    is_busy: bool

    @property
    def is_unsent(self) -> bool:
        """True if the attempt is silent only because its service hasn't received it yet."""
        ...


class QueuedStart:
    """An attempt that waits to start."""

    __slots__ = ("_start",)

    def __init__(self, start: Callable[[], None]) -> None:
        self._start: Callable[[], None] | None = start

    @property
    def is_cancelled(self) -> bool:
        return self._start is None

    def cancel(self) -> None:
        """Removes the attempt from the queue: it will not be started."""
        self._start = None

    def start(self) -> None:
        """Starts the attempt, unless it was cancelled."""
        # The session refers to this object, and would otherwise outlive its end in a cycle.
        start, self._start = self._start, None
        if start is not None:
            start()


class WaitingStarts:
    """Attempts that wait for events that may never happen, such as a worker connecting.

    An attempt is removed as soon as it is cancelled, so cancellations don't accumulate.
    """

    def __init__(self) -> None:
        self._by_event: dict[str, dict[QueuedStart, None]] = {}

    def add(self, start: Callable[[], None], event: str = "") -> QueuedStart:
        queued = _RemovableStart(start, partial(self._remove, event))
        self._by_event.setdefault(event, {})[queued] = None
        return queued

    def release(self, event: str = "") -> None:
        """Starts an event's attempts in order, in the next iteration of the event loop."""
        for queued in self._by_event.pop(event, ()):
            asyncio.get_running_loop().call_soon(queued.start)

    def _remove(self, event: str, queued: QueuedStart) -> None:
        if (waiting := self._by_event.get(event)) is not None:
            waiting.pop(queued, None)
            if not waiting:
                del self._by_event[event]


class _RemovableStart(QueuedStart):
    __slots__ = ("_remove",)

    def __init__(self, start: Callable[[], None], remove: Callable[[QueuedStart], None]) -> None:
        super().__init__(start)
        self._remove = remove

    def cancel(self) -> None:
        super().cancel()
        self._remove(self)


class ConcurrencyLimiter:
    """The busy attempts at one origin, and those that wait to start.

    ``has_worker``: False while no process of the origin is connected, if they connect by
    themselves. Then no attempt begins.
    """

    def __init__(self, busy_max: int, read_unsent_bytes: Callable[[], int]) -> None:
        self._loop = asyncio.get_running_loop()
        self._busy_max = busy_max
        self.has_worker = True
        self._without_worker = WaitingStarts()
        self._read_unsent_bytes = read_unsent_bytes
        self._unsent = 0  # an upper bound: the last value read, and all bytes sent since
        self._unsent_read_at = -UNSENT_CHECK_MS / 1000
        self._busy: dict[LimitedAttempt, None] = {}
        self._waiting: FairQueue[QueuedStart] = FairQueue()
        self._response_seconds = ATTEMPTS_BUSY_SILENCE_MS_MAX / 1000 / _SILENCE_FACTOR
        self._silence_checked_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._is_start_scheduled = False

    def can_start(self) -> bool:
        """Returns whether an attempt may start now."""
        if self._waiting.queues:
            return False
        if self._unsent <= UNSENT_BYTES_MAX and len(self._busy) < self._busy_max:
            return True  # as in most cases
        return self._has_capacity()

    def enqueue(self, handler: str, start: Callable[[], None]) -> QueuedStart:
        """Calls ``start`` when it is the attempt's turn."""
        queued = QueuedStart(start)
        self._waiting.put(handler, queued)
        self._arm_timer()
        return queued

    def wait_for_worker(self, start: Callable[[], None]) -> QueuedStart:
        """Calls ``start`` when a process of the origin is connected."""
        return self._without_worker.add(start)

    def set_workers(self, count: int, busy_max: int) -> None:
        """Notes how many processes are connected. Each may be busy with ``busy_max`` attempts."""
        self.has_worker = count > 0
        self._busy_max = count * busy_max
        if self.has_worker:
            self._without_worker.release()
            self._start_waiting()
        else:  # those that wait for their turn come back to wait for a process, without a timer
            while self._waiting:
                self._loop.call_soon(self._waiting.pop().start)

    def mark_busy(self, attempt: LimitedAttempt) -> None:
        """Counts the attempt: it starts, or there is activity on its stream."""
        attempt.is_busy = True
        self._busy[attempt] = None

    def mark_idle(self, attempt: LimitedAttempt) -> None:
        """Stops counting the attempt: it has ended, or waits for something."""
        if attempt.is_busy:
            attempt.is_busy = False
            del self._busy[attempt]
            if self._waiting.queues and not self._is_start_scheduled:
                # Later, because an attempt that fails at once would call this method recursively.
                self._is_start_scheduled = True
                self._loop.call_soon(self._start_waiting)

    def add_sent(self, size: int) -> None:
        """Counts bytes that an attempt sends."""
        self._unsent += size

    def add_response_time(self, seconds: float) -> None:
        """Notes how long the service took to respond to a new attempt."""
        self._response_seconds += (seconds - self._response_seconds) * _SMOOTHING

    def _is_backlogged(self) -> bool:
        now = self._loop.time()
        if self._unsent > UNSENT_BYTES_MAX and now - self._unsent_read_at >= UNSENT_CHECK_MS / 1000:
            self._unsent_read_at = now
            self._unsent = self._read_unsent_bytes()
        return self._unsent > UNSENT_BYTES_MAX

    def _has_capacity(self) -> bool:
        if self._is_backlogged():
            return False
        if len(self._busy) < self._busy_max:
            return True
        if self._silence_checked_at != self._loop.time():
            self._mark_silent_idle()
        return len(self._busy) < self._busy_max

    def _start_waiting(self) -> None:
        self._is_start_scheduled = False
        while self._waiting and self._has_capacity():
            self._waiting.pop().start()
        self._arm_timer()

    def _arm_timer(self) -> None:
        if self._waiting and self._timer is None:
            self._timer = self._loop.call_later(self._silence_seconds() / 2, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._mark_silent_idle()
        self._start_waiting()

    def _mark_silent_idle(self) -> None:
        """Stops counting attempts that were silent for long enough."""
        self._silence_checked_at = now = self._loop.time()
        latest = now - self._silence_seconds()
        for attempt in [each for each in self._busy if each.last_activity <= latest]:
            if not attempt.is_unsent:
                attempt.is_busy = False
                del self._busy[attempt]

    def _silence_seconds(self) -> float:
        seconds = self._response_seconds * _SILENCE_FACTOR
        lower, upper = ATTEMPTS_BUSY_SILENCE_MS_MIN, ATTEMPTS_BUSY_SILENCE_MS_MAX
        return min(max(seconds, lower / 1000), upper / 1000)


def _no_unsent_bytes(_: Route) -> int:
    return 0


class ConcurrencyLimiters:
    """A limiter per origin, and one for all AWS Lambda functions; shared by a node's partitions.

    Functions run in instances of their own, so they are never busy. But requests that wait for a
    thread take memory. ``unsent_bytes`` returns the data sent along a route that its service has
    not read.
    """

    def __init__(
        self,
        busy_max: int = ATTEMPTS_BUSY_MAX,
        unsent_bytes: Callable[[Route], int] = _no_unsent_bytes,
    ) -> None:
        self._busy_max = busy_max
        self._unsent_bytes = unsent_bytes
        self._limiters: dict[Origin | None, ConcurrencyLimiter] = {}
        self._worker_counts: dict[str, int] = {}  # by host, if they connect by themselves

    def of(self, route: Route) -> ConcurrencyLimiter:
        origin = route.origin if route.function is None else None
        limiter = self._limiters.get(origin)
        if limiter is None:
            busy_max = self._busy_max if origin is not None else sys.maxsize
            limiter = self._limiters[origin] = ConcurrencyLimiter(
                busy_max, partial(self._unsent_bytes, route)
            )
            if origin is not None and origin.is_connected:
                limiter.set_workers(self._worker_counts.get(origin.host, 0), busy_max)
        return limiter

    def has_capacity(self, route: Route) -> bool:
        """Returns whether an attempt may start along a route now."""
        limiter = self.of(route)
        return limiter.has_worker and limiter.can_start()

    def set_workers(self, host: str, count: int) -> None:
        """Notes how many processes of a host are connected."""
        self._worker_counts[host] = count
        for origin, limiter in self._limiters.items():
            if origin is not None and origin.host == host:
                limiter.set_workers(count, self._busy_max)
