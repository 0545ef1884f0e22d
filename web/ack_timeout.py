"""Detects that the machine at the other end of a client's connection has vanished.

TCP keep-alive only probes connections with nothing to deliver. A request that is written after the
peer has gone is retransmitted for about 15 minutes instead. ``TCP_USER_TIMEOUT`` would limit that
time, but it also fails an upload to a live peer that is slow to read.

Unlike ``DeliveryDeadline``, this module makes no promise about when data can last arrive, so it
waits until the kernel's own retransmissions or probes have gone unanswered.
"""

from perdure.web.socket_options import Connection, ack_silence, is_ack_overdue

# As long as the timeout for connecting. It allows five retransmissions on a local network.
ACK_TIMEOUT_MS = 10_000
UNACKNOWLEDGED = "the peer didn't acknowledge sent data in time"
_CHECKS = 10  # The number of checks per timeout period.


class AckTimeout:
    """Expires once the peer's TCP ACK has been overdue for ``timeout_ms``. Only Linux reports that.

    Call ``check`` every ``interval_s`` seconds while waiting for the peer.
    """

    def __init__(self, connection: Connection, timeout_ms: int) -> None:
        self._connection = connection
        self._timeout_s = timeout_ms / 1000
        self.interval_s = self._timeout_s / _CHECKS
        self.overdue_count = 0  # consecutive checks

    def check(self) -> bool:
        """Returns whether the timeout has expired."""
        self.overdue_count = self.overdue_count + 1 if is_ack_overdue(self._connection) else 0
        if self.overdue_count < _CHECKS:
            return False
        # On a lossy link, ACKs may have arrived between the checks.
        timings = ack_silence(self._connection)
        return timings is None or timings[0] >= self._timeout_s
