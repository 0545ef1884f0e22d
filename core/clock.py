"""Interface to the system clock. No other module reads a clock.

Wall time (milliseconds since the epoch) stamps records and fires timers. Monotonic time measures
durations. Simulations pass a ``Clock`` that runs on virtual time.

Monotonic time goes on while the machine is suspended, and timers of the event loop stand still. So
leases and deadlines that matter to other machines are compared with this clock.
"""

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Protocol

_read_monotonic: Callable[[], float]
if sys.platform != "win32" and hasattr(time, "clock_gettime"):
    # Linux's CLOCK_MONOTONIC stands still while the machine is suspended, that of macOS doesn't.
    _CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    _read_monotonic = partial(time.clock_gettime, _CLOCK)
else:  # Windows, where only clients run
    _read_monotonic = time.monotonic


class Clock(Protocol):
    """A source of wall and monotonic time."""

    def now_ms(self) -> int:
        """Returns milliseconds since the Unix epoch. May jump forwards and backwards."""
        ...

    def monotonic(self) -> float:
        """Returns seconds that never decrease, and include the time for which the machine was
        suspended. Only differences are meaningful.
        """
        ...


class SystemClock:
    """The clocks of the operating system."""

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    monotonic = staticmethod(_read_monotonic)


def sleep(seconds: float) -> None:
    """Blocks the calling thread. It is for code that is never simulated."""
    time.sleep(seconds)
