"""A skew-tolerant wall clock for a cluster node's partitions, ingress and backup."""

from perdure.core.clock import Clock


class ClusterClock:
    """A wall clock that is protected from errors in the system clock.

    The time is the monotonic clock plus a periodically updated offset. A jump in the system clock
    takes effect only after a comparison with the other nodes. A node with a wrong system clock
    doesn't lead partitions, but adopts the other nodes' time to keep accepting calls.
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
