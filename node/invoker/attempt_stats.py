"""Per-partition attempt counters and durations, exported as metrics."""

from enum import StrEnum

import msgspec

from perdure.core.summary import Summary, SummaryStatistics


class AttemptEnd(StrEnum):
    """The ways in which an attempt can end."""

    COMPLETED = "completed"
    SUSPENDED = "suspended"
    # The attempt failed and will be retried.
    RETRIED = "retried"
    # The attempt failed and won't be retried automatically.
    FAILED = "failed"
    # The node cut the attempt short, for example at an operator's request or at shutdown.
    ABORTED = "aborted"


FAILURES = (AttemptEnd.RETRIED, AttemptEnd.FAILED)


class AttemptStatistics(msgspec.Struct, frozen=True):
    """A snapshot of the attempt counters."""

    # Subtracting the sum of ``ended`` gives the number of running attempts.
    started: int
    ended: dict[AttemptEnd, int]
    duration: SummaryStatistics
    # The number of responses by HTTP status.
    responses: dict[int, int]


class AttemptStats:
    """Collects a partition's attempt metrics, starting when this node becomes the leader."""

    def __init__(self) -> None:
        self.started = 0  # number of attempts that have started
        self._ended = dict.fromkeys(AttemptEnd, 0)
        self._duration = Summary()
        self._responses: dict[int, int] = {}

    def add_response(self, status: int) -> None:
        """Counts a service's response under its HTTP status code."""
        # Status codes have three digits, so this dict can't grow without bound.
        self._responses[status] = self._responses.get(status, 0) + 1

    def end(self, how: AttemptEnd, seconds: float) -> None:
        """Records an attempt's outcome and duration."""
        self._ended[how] += 1
        self._duration.add(seconds)

    def statistics(self) -> AttemptStatistics:
        return AttemptStatistics(
            self.started, dict(self._ended), self._duration.statistics(), dict(self._responses)
        )
