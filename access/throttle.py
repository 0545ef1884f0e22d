"""Per-node rate and concurrency limits for API keys."""

from perdure.access.caller import Caller
from perdure.core.clock import Clock
from perdure.core.errors import KeyLimitReached
from perdure.core.limits import API_KEYS_MAX


class _Usage:
    """An API key's token bucket and in-flight request count."""

    __slots__ = ("allowance", "at", "open")

    def __init__(self, allowance: float, at: float) -> None:
        # The number of tokens in the bucket at the monotonic time ``at``.
        self.allowance = allowance
        self.at = at
        self.open = 0


class Throttle:
    """Enforces callers' request limits.

    Rates use a token bucket: a key with a rate of 10 can send a burst of ten requests, and then one
    every 100 ms.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._used: dict[str, _Usage] = {}

    def count(self, caller: Caller) -> None:
        """Counts a request against the caller's rate limit.

        Raises:
            KeyLimitReached: The rate limit is exceeded.
        """
        rate = caller.limits.rate
        if rate is None:
            return
        usage, now = self._usage(caller), self._clock.monotonic()
        usage.allowance = min(usage.allowance + (now - usage.at) * rate, rate)
        usage.at = now
        if usage.allowance < 1:
            raise KeyLimitReached(
                f"{caller.name} is limited to {rate} requests per second on this node: retry "
                "shortly"
            )
        usage.allowance -= 1

    def begin(self, caller: Caller) -> None:
        """Counts a request against the caller's concurrency limit, until ``end`` is called.

        Raises:
            KeyLimitReached: The key has too many requests in flight.
        """
        limit = caller.limits.at_once
        if limit is None:
            return
        usage = self._usage(caller)
        if usage.open >= limit:
            raise KeyLimitReached(
                f"{caller.name} is limited to {limit} concurrent requests on this node: wait for "
                "one to finish"
            )
        usage.open += 1

    def end(self, caller: Caller) -> None:
        """Stops counting a finished request against the caller's concurrency limit."""
        if caller.limits.at_once is not None:
            usage = self._usage(caller)
            usage.open = max(usage.open - 1, 0)  # the limit may be newer than the request

    def _usage(self, caller: Caller) -> _Usage:
        usage = self._used.get(caller.name)
        if usage is None:
            if len(self._used) >= API_KEYS_MAX:
                self._used = {name: each for name, each in self._used.items() if each.open}
            now = self._clock.monotonic()
            usage = self._used[caller.name] = _Usage(caller.limits.rate or 0, now)
        return usage
