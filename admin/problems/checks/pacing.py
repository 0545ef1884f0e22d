"""Limits the CPU time of a check by making it rest in proportion to its work."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from perdure.core.clock import Clock

# The share of one core for all nodes and workers together. The margin to a tenth covers the work
# that isn't measured, such as waking up.
CORE_SHARE = 0.08
# A check may run ahead of its schedule by this much, so that a small one never has to rest.
_CREDIT_S = 1.0
# Working in bursts disturbs fewer calls than spreading the same work evenly.
_REST_S_MIN = 0.5
# A longer measurement means that the process was stalled, not that it was working.
_MEASURED_S_MAX = 0.25


class Pace:
    """The CPU budget of one check. ``fraction`` returns its part of ``CORE_SHARE``."""

    def __init__(self, clock: Clock, fraction: Callable[[], float]) -> None:
        self._clock = clock
        self._fraction = fraction
        self._paid_at = clock.monotonic()

    def charge(self, cpu_s: float) -> None:
        start = max(self._paid_at, self._clock.monotonic())
        self._paid_at = start + cpu_s / (CORE_SHARE * self._fraction())

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Charges the time that the block takes."""
        started = self._clock.monotonic()
        yield
        self.charge(min(self._clock.monotonic() - started, _MEASURED_S_MAX))

    async def rest(self) -> None:
        """Waits until the budget allows more work. It always lets other tasks run."""
        debt_s = self._paid_at - _CREDIT_S - self._clock.monotonic()
        await asyncio.sleep(max(debt_s, _REST_S_MIN) if debt_s > 0 else 0)
