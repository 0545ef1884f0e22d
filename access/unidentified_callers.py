"""Tracks clients that send no credentials or invalid ones.

This shows operators which clients would be locked out if they closed a port.
"""

from typing import NamedTuple

# The maximum number of (address, user agent) pairs that are tracked.
UNAUTHENTICATED_CALLERS_MAX = 256
CALLER_USER_AGENT_BYTES_MAX = 200


class CallerActivity(NamedTuple):
    """The request count and the time of the last request for one address and user agent."""

    address: str
    program: str
    times: int
    last_at_ms: int


class UnidentifiedCallers:
    """A bounded table of unauthenticated clients. The least recently seen is evicted first."""

    def __init__(self) -> None:
        self._seen: dict[tuple[str, bytes], list[int]] = {}

    def count(self, address: str, program: bytes, now_ms: int) -> None:
        """Counts a request. ``program`` is the value of its ``user-agent`` header."""
        program = program[:CALLER_USER_AGENT_BYTES_MAX]
        seen = self._seen.get((address, program))
        if seen is None:
            if len(self._seen) >= UNAUTHENTICATED_CALLERS_MAX:
                del self._seen[min(self._seen, key=lambda each: self._seen[each][1])]
            self._seen[address, program] = [1, now_ms]
        else:
            seen[0] += 1
            seen[1] = now_ms

    def all(self) -> list[CallerActivity]:
        """Returns all tracked clients, most recently seen first."""
        callers = [
            CallerActivity(address, program.decode("latin-1"), times, last_at_ms)
            for (address, program), (times, last_at_ms) in self._seen.items()
        ]
        return sorted(callers, key=lambda each: -each.last_at_ms)
