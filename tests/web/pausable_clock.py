"""A clock that jumps ahead, as it does when a process is paused."""

from perdure.core.clock import SystemClock


class PausableClock(SystemClock):
    """The clock of a process that was paused for ``paused_s``."""

    paused_s = 0.0

    def monotonic(self) -> float:
        return super().monotonic() + self.paused_s
