"""Decides how often a cluster may pause for a mark."""

# Marks pause the cluster for at most this share of the time…
MARK_PAUSE_SHARE = 0.01
# …unless that would space them further apart than this.
MARK_INTERVAL_MS_MAX = 3_000
# Each void mark doubles the interval, up to this limit.
MARK_BACKOFF_MS_MAX = 30_000


class MarkPace:
    """The time from one mark to the next, which is never below the configured interval."""

    def __init__(self, configured_ms: int) -> None:
        self.interval_ms = self._configured_ms = configured_ms

    def on_marked(self, pause_ms: float) -> None:
        needed_ms = min(round(pause_ms / MARK_PAUSE_SHARE), MARK_INTERVAL_MS_MAX)
        self.interval_ms = max(self._configured_ms, needed_ms)

    def on_void(self) -> None:
        self.interval_ms = max(self._configured_ms, min(2 * self.interval_ms, MARK_BACKOFF_MS_MAX))
