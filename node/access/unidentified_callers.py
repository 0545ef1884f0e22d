"""Counts callers without credentials, before a port is closed, and those with wrong ones. Pure."""

from typing import NamedTuple

# Callers without credentials that an open port remembers, by address and program.
UNAUTHENTICATED_CALLERS_MAX = 256
CALLER_USER_AGENT_BYTES_MAX = 200


class CallerActivity(NamedTuple):
    """Requests of a kind from one address and program, and the time of the last one."""

    address: str
    program: str
    times: int
    last_at_ms: int


class UnidentifiedCallers:
    """The latest callers that are not identified, up to ``UNAUTHENTICATED_CALLERS_MAX``."""

    def __init__(self) -> None:
        self._seen: dict[tuple[str, bytes], list[int]] = {}

    def count(self, address: str, program: bytes, now_ms: int) -> None:
        """Counts a request. ``program``: its header ``user-agent``."""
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
        """Returns all callers, the latest one first."""
        callers = [
            CallerActivity(address, program.decode("latin-1"), times, last_at_ms)
            for (address, program), (times, last_at_ms) in self._seen.items()
        ]
        return sorted(callers, key=lambda each: -each.last_at_ms)
