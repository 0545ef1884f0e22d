"""Virtual time for tests, so that sleeps, timeouts and retry delays finish without a real wait.

Whenever the event loop is idle, the clock jumps ahead to the next timer or engine event.
"""

import asyncio
import selectors
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, datetime
from math import inf
from typing import TypeVar
from unittest import mock

from perdure.core.clock import SystemClock
from perdure.embed.testing.blocking_stubs import BlockingStubs
from perdure.sdk.runtime.slots import size_default_executor
from perdure.sdk.serialization.frozen_dates import FREEZEGUN

T = TypeVar("T")

# Event loop timers that are due this soon are treated as part of work in progress.
_SOON_S = 0.5
# If only short timers fire for this long, something is polling and the loop would never become
# idle. Until the polling stops, only timers due within `_INSTANT_S` count as work.
_POLLING_S = 60.0
_INSTANT_S = 0.005
# While callbacks are pending, the kernel is only polled once in this many loop iterations.
_TURNS_BETWEEN_POLLS = 16
# A smaller step backwards is treated as a correction of the system clock.
_CORRECTION_S = 1.0
# The system clock is frozen if it shows the same time for this long.
_TICK_S = 20e-6
# A step's function and its callers, excluding those in the ``threading`` module.
_STEP_FRAMES = 3


class VirtualClock:
    """A ``core.clock.Clock`` that runs in real time, but can also be fast-forwarded.

    Only ``follow_test`` reads the system's wall clock, because a test may have replaced it. While
    that clock is frozen, wall time passes only if the event loop skips or waits.
    """

    def __init__(self) -> None:
        self._system = SystemClock()
        self._skipped_s = self._waited_s = self._offset_s = 0.0
        self._is_frozen = False
        self._followed_s = inf

    def now_ms(self) -> int:
        return round(self._now_s() * 1000)

    def monotonic(self) -> float:
        return self._system.monotonic() + self._skipped_s

    @property
    def skipped_ms(self) -> int:
        """The number of milliseconds by which this clock is ahead of the system clock."""
        return max(self.now_ms() - self._system.now_ms(), 0)

    def follow_test(self) -> None:
        """Adopts the time that the test sees, if it is ahead of this clock or was set back."""
        # freezegun's ``time.time`` would return the real time near the bottom of a thread's stack.
        seen, now_s = datetime.now(UTC), self._now_s()
        seen_s = seen.timestamp()
        if seen_s < 0:
            raise ValueError(
                f"the test's clock is set to {seen}, but times before 1970 aren't supported"
            )
        if seen_s < self._followed_s - _CORRECTION_S:
            now_s = seen_s
        self.skip(seen_s - now_s)
        self._followed_s, self._is_frozen = seen_s, self._stays_at(seen)
        self._offset_s += max(seen_s, now_s) - self._now_s()

    def note_wait(self, seconds: float) -> None:
        """Counts a real wait, so that timers can interrupt a step even if time is frozen."""
        self._waited_s += seconds

    def skip(self, seconds: float) -> None:
        """Fast-forwards the clock by ``seconds``. Negative values are ignored."""
        self._skipped_s += max(seconds, 0.0)

    def _now_s(self) -> float:
        passed_s = self._waited_s if self._is_frozen else self._system.monotonic()
        return self._offset_s + passed_s + self._skipped_s

    def _stays_at(self, moment: datetime) -> bool:
        end = self._system.monotonic() + _TICK_S
        while self._system.monotonic() < end and datetime.now(UTC) == moment:
            pass  # the test may have mocked ``time.sleep``
        return datetime.now(UTC) == moment


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that fast-forwards a ``VirtualClock`` instead of sleeping.

    The loop skips short waits automatically, and leaves longer waits to ``on_idle``.

    Args:
        is_working: Returns True while real work is in progress outside the loop. No time is skipped
            during such work.
        on_idle: Called before a long wait. Receives the seconds until the next timer, or None if
            there is no timer. The loop sleeps only if this callback returns False.
    """

    def __init__(
        self,
        clock: VirtualClock,
        is_working: Callable[[], bool],
        on_idle: Callable[[float | None], bool],
    ) -> None:
        super().__init__(_IdleSelector(clock, is_working, on_idle))
        self._virtual_clock = clock
        self.stubs = BlockingStubs(self)
        size_default_executor(self)

    def time(self) -> float:
        return self._virtual_clock.monotonic()


class _IdleSelector(selectors.DefaultSelector):
    def __init__(
        self,
        clock: VirtualClock,
        is_working: Callable[[], bool],
        on_idle: Callable[[float | None], bool],
    ) -> None:
        super().__init__()
        self._clock, self._is_working, self._on_idle = clock, is_working, on_idle
        self._turns = 0
        self._polled_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        is_busy = timeout is not None and timeout <= 0  # callbacks are waiting
        self._turns += is_busy
        if is_busy and self._turns % _TURNS_BETWEEN_POLLS:
            return []
        events: list[tuple[selectors.SelectorKey, int]] = super().select(0)
        if events or is_busy:
            return events
        if not self._is_working():
            if timeout is None or timeout > _SOON_S:
                self._polled_s = 0.0
            elif self._polled_s < _POLLING_S or timeout <= _INSTANT_S:
                self._polled_s += timeout
                self._clock.skip(timeout)
                return events
            if self._on_idle(timeout):
                return events
        since = self._clock.monotonic()
        events = super().select(timeout)
        if not events:  # a step that finishes before the next timer takes no frozen time
            self._clock.note_wait(self._clock.monotonic() - since)
        return events


class InlineExecutor:
    """Runs jobs inline instead of in a thread. Implements ``core.executor.Executor``."""

    def __init__(self, name: str) -> None:
        self._call_soon = asyncio.get_running_loop().call_soon

    def submit(
        self,
        job: Callable[[], T],
        done: Callable[[T], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        try:
            result = job()
        except Exception as failure:  # bulkhead: passed to the `failed` callback
            self._call_soon(failed, failure)
        else:
            self._call_soon(done, result)

    def close(self) -> None:
        """Does nothing, because this executor has no thread to shut down."""


def freezing_step_threads() -> AbstractContextManager[object]:
    """Makes freezegun's ``time.time`` return the frozen time in synchronous steps.

    It returns the real time if ``threading`` is among its five closest callers.
    """
    freezegun, setting = sys.modules.get(FREEZEGUN), "call_stack_inspection_limit"
    if getattr(freezegun, setting, 0) <= _STEP_FRAMES:
        return nullcontext()
    return mock.patch.object(freezegun, setting, _STEP_FRAMES)
