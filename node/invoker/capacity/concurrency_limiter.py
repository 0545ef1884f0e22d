"""A concurrency limiter that caps the number of busy attempts per origin.

A service with thousands of running attempts spends most of its CPU time switching between them. On
a Python worker, an attempt costs five times as much with 2,000 running as with 100. Attempts over
the limit are queued per handler and started round-robin, so that one handler's burst doesn't delay
the others.

An attempt is *busy* only while its stream is active. After it makes a call or falls silent, it is
assumed to be waiting for a result, a sleep or a slow computation, and stops counting until its next
activity. Attempts that wait for each other therefore can't deadlock, and the number of waiting
attempts is unlimited. The silence threshold is a multiple of the service's average response time,
so that queueing inside the service isn't mistaken for waiting.

The limiter also holds back attempts while the service has a lot of unread data, because every
attempt sent to a hung service uses memory on this node.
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
from perdure.node.invoker.capacity.batches import STARTS_PER_ITERATION_MAX, visit_in_batches
from perdure.node.invoker.capacity.fair_queue import FairQueue
from perdure.node.registry.catalogue import Route
from perdure.web.request_stream import Origin

# Maximum number of busy attempts per service. This is enough to saturate many cores, but doesn't
# overload a single-core process.
ATTEMPTS_BUSY_MAX = 128
# Minimum interval between measurements of unsent data, which have to visit every stream.
UNSENT_CHECK_MS = 50


# An attempt counts as waiting after a silence of this many average response times.
_SILENCE_FACTOR = 4
# The weight of a new response time in the moving average.
_SMOOTHING = 1 / 16


class LimitedAttempt(Protocol):
    """The attributes that the limiter needs to tell whether an attempt is still busy."""

    # A timestamp from the event loop's clock.
    last_activity: float
    # Set by the limiter.
    is_busy: bool

    @property
    def is_unsent(self) -> bool:
        """True if the attempt's request is still waiting to be sent to the service."""
        ...


class QueuedStart:
    """A cancellable queue entry for an attempt that is waiting to start."""

    __slots__ = ("_start",)

    def __init__(self, start: Callable[[], None]) -> None:
        self._start: Callable[[], None] | None = start

    @property
    def is_cancelled(self) -> bool:
        return self._start is None

    def cancel(self) -> None:
        """Prevents the attempt from being started."""
        self._start = None

    def start(self) -> None:
        """Starts the attempt, unless it was cancelled."""
        # Drop the callback to break the reference cycle with the session.
        start, self._start = self._start, None
        if start is not None:
            start()


class WaitingStarts:
    """Queues attempts until an event occurs, such as a worker connecting.

    The event may never occur, so cancelled attempts are removed immediately rather than left to
    accumulate.
    """

    def __init__(self) -> None:
        self._by_event: dict[str, dict[QueuedStart, None]] = {}

    def add(self, start: Callable[[], None], event: str = "") -> QueuedStart:
        queued = _RemovableStart(start, partial(self._remove, event))
        self._by_event.setdefault(event, {})[queued] = None
        return queued

    def release(self, event: str = "") -> None:
        """Starts the attempts that are waiting for ``event``.

        They start in arrival order, beginning in the next iteration of the event loop.
        """
        if waiting := self._by_event.pop(event, None):
            visit_in_batches(QueuedStart.start, [*waiting])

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
    """Limits the number of busy attempts on one HTTP origin, and queues the excess."""

    def __init__(self, busy_max: int, read_unsent_bytes: Callable[[], int]) -> None:
        self._loop = asyncio.get_running_loop()
        self._busy_max = busy_max
        # False if the origin is served by workers and none is connected. No attempt starts then.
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
        """Returns whether there is capacity for a new attempt, with no others queued ahead."""
        if self._waiting.queues:
            return False
        if self._unsent <= UNSENT_BYTES_MAX and len(self._busy) < self._busy_max:
            return True  # fast path
        return self._has_capacity()

    def enqueue(self, handler: str, start: Callable[[], None]) -> QueuedStart:
        """Queues an attempt for ``handler``. ``start`` is called when the attempt may begin."""
        queued = QueuedStart(start)
        self._waiting.put(handler, queued)
        self._arm_timer()
        return queued

    def wait_for_worker(self, start: Callable[[], None]) -> QueuedStart:
        """Calls ``start`` once a worker has connected for this origin."""
        return self._without_worker.add(start)

    def set_workers(self, count: int, busy_max: int) -> None:
        """Adjusts the limit to ``count`` workers with ``busy_max`` attempts each.

        Queued attempts start if there is now room. If ``count`` is 0, they are all woken so that
        they can wait for a worker to connect instead.
        """
        self.has_worker = count > 0
        self._busy_max = count * busy_max
        if self.has_worker:
            self._without_worker.release()
            self._start_waiting()
        else:  # Wake queued attempts so that they wait for a worker instead, which needs no timer.
            waiting = [self._waiting.pop() for _ in range(len(self._waiting))]
            visit_in_batches(QueuedStart.start, waiting)

    def mark_busy(self, attempt: LimitedAttempt) -> None:
        """Counts a new or newly active attempt against the limit."""
        attempt.is_busy = True
        self._busy[attempt] = None

    def mark_idle(self, attempt: LimitedAttempt) -> None:
        """Stops counting an attempt against the limit, so that a queued one can start.

        Call this when the attempt finishes or starts waiting.
        """
        if attempt.is_busy:
            attempt.is_busy = False
            del self._busy[attempt]
            if self._waiting.queues:
                # Deferred, because an attempt that fails immediately would re-enter this method.
                self._start_soon()

    def add_sent(self, size: int) -> None:
        """Adds ``size`` bytes to the estimate of the service's unread data."""
        self._unsent += size

    def add_response_time(self, seconds: float) -> None:
        """Updates the moving average of the service's response time.

        ``seconds`` is how long a new attempt waited for the response headers.
        """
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
        # Capacity doesn't bound this loop: an attempt that goes on to wait for a slot uses none.
        for _ in range(STARTS_PER_ITERATION_MAX):
            if not (self._waiting and self._has_capacity()):
                self._arm_timer()
                return
            self._waiting.pop().start()
        self._start_soon()

    def _start_soon(self) -> None:
        if not self._is_start_scheduled:
            self._is_start_scheduled = True
            self._loop.call_soon(self._on_start_due)

    def _on_start_due(self) -> None:
        self._is_start_scheduled = False
        self._start_waiting()

    def _arm_timer(self) -> None:
        if self._waiting and self._timer is None:
            self._timer = self._loop.call_later(self._silence_seconds() / 2, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._mark_silent_idle()
        self._start_waiting()

    def _mark_silent_idle(self) -> None:
        """Stops counting attempts as busy if their streams have been silent for too long."""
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
    """A node's limiters: one per HTTP origin, and one shared by all AWS Lambda functions.

    Each Lambda call runs in a separate instance, so Lambda has no limit on busy attempts. The
    Lambda limiter only bounds the memory used while requests wait for a thread.

    ``unsent_bytes`` returns how much data a route's service has yet to read.
    """

    def __init__(
        self,
        busy_max: int = ATTEMPTS_BUSY_MAX,
        unsent_bytes: Callable[[Route], int] = _no_unsent_bytes,
    ) -> None:
        self._busy_max = busy_max
        self._unsent_bytes = unsent_bytes
        self._limiters: dict[Origin | None, ConcurrencyLimiter] = {}
        self._worker_counts: dict[str, int] = {}  # connected workers by origin host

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
        """Returns whether an attempt may start on this route now."""
        limiter = self.of(route)
        return limiter.has_worker and limiter.can_start()

    def set_workers(self, host: str, count: int) -> None:
        """Adjusts the limits for the host name ``host`` to ``count`` connected workers."""
        self._worker_counts[host] = count
        for origin, limiter in self._limiters.items():
            if origin is not None and origin.host == host:
                limiter.set_workers(count, self._busy_max)
