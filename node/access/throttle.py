"""Holds the requests of API keys to their limits, on one node. Pure."""

from perdure.core.clock import Clock
from perdure.core.errors import KeyLimitReached
from perdure.core.limits import API_KEYS_MAX
from perdure.node.access.caller import Caller


class _Usage:
    """Requests of a key. ``allowance``: how many more may come at once, as of ``at``."""

    __slots__ = ("allowance", "at", "open")

    def __init__(self, allowance: float, at: float) -> None:
        self.allowance = allowance
        self.at = at
        self.open = 0


class Throttle:
    """Counts the requests of callers with limits.

    A key with a rate of ten may send ten requests at once, and then one every tenth of a second.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._used: dict[str, _Usage] = {}

    def count(self, caller: Caller) -> None:
        """Counts a request towards the rate of its key.

        Raises:
            KeyLimitReached: the key has sent too many in the last second.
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
        """Counts a request that stays open until ``end``.

        Raises:
            KeyLimitReached: the key has too many open requests.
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
        """Counts the end of a request that ``begin`` has counted."""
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
