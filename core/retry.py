"""Retry policies and exponential backoff.

Delays grow by a constant factor up to a maximum. Jitter adds up to 30% of the delay or up to 3 ms,
whichever is greater.
"""

import msgspec

from perdure.core.entropy import Entropy

_JITTER_SHARE = 0.3
_JITTER_MS_MIN = 3.0


class RetryPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """An exponential backoff schedule with an optional limit on attempts."""

    initial_interval_ms: float
    exponentiation_factor: float
    interval_ms_max: float | None
    # Includes the first attempt. None means no limit, and 0 is treated as 1.
    attempts_max: int | None

    def delay_ms(self, retry: int) -> float | None:
        """Returns the delay before the nth retry (starting at 1), without jitter.

        Returns None if the attempts are exhausted.
        """
        if self.attempts_max is not None and retry >= max(self.attempts_max, 1):
            return None
        cap = self.interval_ms_max if self.interval_ms_max is not None else float("inf")
        try:
            growth = float(self.exponentiation_factor) ** (retry - 1)
            return min(self.initial_interval_ms * growth, cap)
        except OverflowError:
            return cap


class Backoff:
    """Exponential backoff without jitter: each delay is twice the previous one, up to a maximum.

    It only computes delays. The caller does the waiting.
    """

    __slots__ = ("_initial_ms", "_max_ms", "delay_ms")

    def __init__(self, initial_ms: int, max_ms: int) -> None:
        self._initial_ms = initial_ms
        self._max_ms = max_ms
        # The delay that ``next_delay_ms`` will return next.
        self.delay_ms = initial_ms

    def next_delay_ms(self) -> int:
        """Returns the current delay, and doubles it for the next call, up to the maximum."""
        delay_ms = self.delay_ms
        self.delay_ms = min(2 * delay_ms, self._max_ms)
        return delay_ms

    def reset(self) -> None:
        """Starts over with the initial delay."""
        self.delay_ms = self._initial_ms


class RestartBackoff:
    """Exponential backoff for restarting a process.

    The delay returns to its initial value once the process has stayed up for ``max_ms``.
    """

    def __init__(self, initial_ms: float, max_ms: float) -> None:
        self.failures = 0
        self._initial_ms = initial_ms
        self._max_ms = max_ms
        self._delay_ms = 0.0

    def next_delay_ms(self, lifetime_s: float) -> float:
        """Records that the process exited or failed to start, and returns the restart delay.

        ``lifetime_s`` is how long the process ran.
        """
        self.failures = 1 if lifetime_s * 1000 >= self._max_ms else self.failures + 1
        self._delay_ms = self._initial_ms if self.failures == 1 else 2 * self._delay_ms
        self._delay_ms = min(self._delay_ms, self._max_ms)
        return self._delay_ms


def with_jitter(delay_ms: float, entropy: Entropy) -> float:
    """Lengthens a delay by a random amount of up to 30% or 3 ms, whichever is greater."""
    return delay_ms + entropy.jitter(max(delay_ms * _JITTER_SHARE, _JITTER_MS_MIN))
