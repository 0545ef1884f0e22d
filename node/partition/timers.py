"""A partition's durable timers.

All timers are stored in a table. ``TimerWindow`` caches only the earliest ones, so distant timers
use no memory. The cache is refilled when it runs empty. ``TimerService`` fires due timers in
batches, one log record at a time, so that even a million simultaneous timers don't block other
work.
"""

import asyncio
import heapq
from collections.abc import Callable
from typing import Protocol

from perdure.core.clock import Clock
from perdure.core.errors import PerdureError
from perdure.core.limits import TIMERS_PER_RECORD_MAX

# The number of timers to cache in memory. Later timers are read from the table on demand.
TIMER_WINDOW_COUNT = 512


_REJECTED_RETRY_SECONDS = 0.1
# Wake up at least this often, to notice a change of the wall clock.
_SLEEP_SECONDS_MAX = 5.0

Scan = Callable[[bytes, int], list[bytes]]
"""Reads timer keys from a table, in ascending order.

Called as ``(lower, limit)``. Returns up to ``limit`` keys, starting at ``lower``.
"""

Fire = Callable[[list[bytes], Callable[[], None]], None]
"""Proposes a ``FireTimers`` command for the given timer keys.

The second argument is called once the command has been applied. May raise PerdureError.
"""


class DueTimers(Protocol):
    """A source of due timers. Implemented by ``TimerWindow`` and ``TimerQueues``."""

    def __len__(self) -> int: ...
    def add(self, key: bytes) -> bool: ...
    def next_at_ms(self) -> int | None: ...
    def take_due(self, now_ms: int, limit: int) -> list[bytes]: ...
    def put_back(self, keys: list[bytes]) -> None: ...


class TimerWindow:
    """An in-memory heap of the earliest timers in a table."""

    def __init__(self, scan: Scan, window: int = TIMER_WINDOW_COUNT) -> None:
        self._scan = scan
        self._window = window
        self._heap: list[bytes] = []
        # Invariant: every stored timer below this key is in the heap or has been taken from it.
        # None means that this holds for the whole table.
        self._horizon: bytes | None = b""

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, key: bytes) -> bool:
        """Adds a timer that was just stored. Returns True if it is the next one to fire."""
        if self._horizon is not None and key >= self._horizon:
            return False
        heapq.heappush(self._heap, key)
        if len(self._heap) > 2 * self._window:
            self._heap.sort()
            self._horizon = self._heap[self._window]
            del self._heap[self._window :]
        return self._heap[0] is key

    def next_at_ms(self) -> int | None:
        """Returns when the next timer is due, or None if there are no timers.

        If the heap is empty, it is first refilled from the table.
        """
        if not self._heap:
            self._refill()
        return int.from_bytes(self._heap[0][:8]) if self._heap else None

    def take_due(self, now_ms: int, limit: int) -> list[bytes]:
        """Removes and returns up to ``limit`` timers that are due at ``now_ms``, in order."""
        due: list[bytes] = []
        while len(due) < limit:
            at_ms = self.next_at_ms()
            if at_ms is None or at_ms > now_ms:
                break
            due.append(heapq.heappop(self._heap))
        return due

    def put_back(self, keys: list[bytes]) -> None:
        """Requeues due timers after the log has rejected the proposal to fire them."""
        for key in keys:
            heapq.heappush(self._heap, key)

    def _refill(self) -> None:
        if self._horizon is None:
            return
        keys = self._scan(self._horizon, self._window + 1)
        if len(keys) > self._window:
            self._horizon = keys.pop()
        else:
            self._horizon = None
        self._heap = keys  # a sorted list is a heap


class TimerService:
    """Fires timers when they are due.

    Each batch of timers is proposed to the log as one record. Only one record is in flight at a
    time, with at least ``pause_ms`` between records. A rejected record is retried after a short
    delay.
    """

    def __init__(self, timers: DueTimers, clock: Clock, fire: Fire, *, pause_ms: int = 0) -> None:
        self._timers = timers
        self._clock = clock
        self._fire = fire
        self._pause_seconds = pause_ms / 1000
        self._loop = asyncio.get_running_loop()
        self._handle: asyncio.TimerHandle | None = None
        self._is_firing = False  # A ``FireTimers`` record is in flight.
        self._is_stopped = False

    def start(self) -> None:
        """Schedules a wake-up for the earliest stored timer."""
        self._arm()

    def add(self, key: bytes) -> None:
        """Adds a newly stored timer, rescheduling the wake-up if the timer is the earliest."""
        if self._timers.add(key) and not self._is_firing:
            self._arm()

    @property
    def next_at_ms(self) -> int | None:
        """The time of the next timer, or None if there is none."""
        return self._timers.next_at_ms()

    def stop(self) -> None:
        self._is_stopped = True
        if self._handle is not None:
            self._handle.cancel()

    def __len__(self) -> int:
        return len(self._timers)

    def _arm(self, pause_seconds: float = 0.0) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
        at_ms = self._timers.next_at_ms()
        if at_ms is not None and not self._is_stopped:
            due_in = (at_ms - self._clock.now_ms()) / 1000
            delay = max(min(due_in, _SLEEP_SECONDS_MAX), pause_seconds)
            self._handle = self._loop.call_later(delay, self._wake)

    def _wake(self) -> None:
        self._handle = None
        due = self._timers.take_due(self._clock.now_ms(), TIMERS_PER_RECORD_MAX)
        if not due:
            self._arm()
            return
        self._is_firing = True
        try:
            self._fire(due, self._on_applied)
        except PerdureError:
            self._is_firing = False
            self._timers.put_back(due)
            self._handle = self._loop.call_later(_REJECTED_RETRY_SECONDS, self._wake)

    def _on_applied(self) -> None:
        """Schedules the next wake-up, now that the fired timers have left the table."""
        self._is_firing = False
        self._arm(self._pause_seconds)
