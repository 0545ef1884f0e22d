"""The wall clock for a cluster node's partitions and ingress, which tolerates clock skew."""

from perdure.core.clock import Clock


class ClusterClock:
    """Derives wall time from the monotonic clock, plus an offset that is updated on each tick.

    A jump in the system clock has no effect until it has been checked against the other nodes. A
    node with a wrong clock adopts their time, so it can accept calls although it doesn't lead.
    """

    def __init__(self, machine: Clock) -> None:
        self._machine = machine
        self.monotonic = machine.monotonic
        self._base_ms: int | None = None

    def set_base(self, base_ms: int | None) -> None:
        """Sets the offset from monotonic to wall time. None falls back to the system clock."""
        self._base_ms = base_ms

    def now_ms(self) -> int:
        if self._base_ms is None:
            return self._machine.now_ms()
        return self._base_ms + round(self.monotonic() * 1000)
