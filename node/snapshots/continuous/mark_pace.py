"""Decides how often a cluster may pause for a mark, and for how long.

Both follow from the previous pause, even if that mark was void. No fixed limit would do: a healthy
cluster needs milliseconds, and an overloaded one needs seconds.
"""

from perdure.core.limits import ROUTE_REQUEST_TIMEOUT_MS

# Marks pause the cluster for at most this share of the time…
MARK_PAUSE_SHARE = 0.01
# …unless that would space them further apart than this.
MARK_INTERVAL_MS_MAX = 3_000
# A mark may pause this many times as long as the previous one, and waits at least as long to begin.
MARK_PAUSE_FACTOR = 4
# The range of that limit.
MARK_LIMIT_MS_MIN = 250
MARK_LIMIT_MS_MAX = ROUTE_REQUEST_TIMEOUT_MS


class MarkPace:
    """The time from one mark to the next, and the limit of that mark's pause.

    The time is never below the configured interval.
    """

    def __init__(self, configured_ms: int) -> None:
        self.interval_ms = self._configured_ms = configured_ms
        self.limit_ms = MARK_LIMIT_MS_MIN

    def on_paused(self, pause_ms: float) -> None:
        """Notes how long a mark took. Leaders never pause beyond its limit."""
        pause_ms = min(pause_ms, self.limit_ms)
        allowed_ms = round(pause_ms * MARK_PAUSE_FACTOR)
        needed_ms = min(round(pause_ms / MARK_PAUSE_SHARE), MARK_INTERVAL_MS_MAX)
        self.interval_ms = max(self._configured_ms, needed_ms, allowed_ms)
        self.limit_ms = min(max(allowed_ms, MARK_LIMIT_MS_MIN), MARK_LIMIT_MS_MAX)
