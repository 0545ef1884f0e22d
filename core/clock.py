"""The clock interface. No other module reads the system clock, so simulations can replace it.

Wall time, in milliseconds since the epoch, is used for record timestamps and timers. Monotonic time
is used for durations.

Unlike the event loop's clock, our monotonic clock keeps running while the machine is suspended.
Leases and deadlines that other machines rely on must therefore use this clock.
"""

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Protocol

_read_monotonic: Callable[[], float]
if sys.platform != "win32" and hasattr(time, "clock_gettime"):
    # CLOCK_MONOTONIC stops during a suspension on Linux, but not on macOS.
    _CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    _read_monotonic = partial(time.clock_gettime, _CLOCK)
else:  # Windows, where only clients run
    _read_monotonic = time.monotonic


class Clock(Protocol):
    """A source of wall and monotonic time."""

    def now_ms(self) -> int:
        """Returns milliseconds since the Unix epoch. This time may jump in either direction."""
        ...

    def monotonic(self) -> float:
        """Returns monotonic time in seconds, including any time spent suspended.

        Only differences between values are meaningful.
        """
        ...


class SystemClock:
    """The production ``Clock``, which reads the operating system's time."""

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    monotonic = staticmethod(_read_monotonic)


def sleep(seconds: float) -> None:
    """Blocks the calling thread in real time. Don't use this in code that runs in simulations."""
    time.sleep(seconds)
