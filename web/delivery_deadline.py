"""Closes a connection if the peer doesn't acknowledge sent data in time.

TCP retransmits for minutes. So what a node sent right before its network failed could reach a
service after the repair, when another node has long taken over. While sent data is unacknowledged,
the peer's machine must acknowledge something within the limit. If it doesn't, the connection is
reset, and the data in flight is dropped. A peer that reads slowly still acknowledges, so it keeps
its connection. If the process is killed, the system resets the connection in the same way.

The system doesn't count the time for which the machine was suspended. Data that was unacknowledged
before is sent again soon after, so this module looks at the clock too.
"""

import asyncio
from collections.abc import Callable

from perdure.core.clock import Clock
from perdure.web.socket_options import ack_silence, deliver_on_close, reset_on_close

_CHECKS = 10  # within the limit


class DeliveryDeadline:
    """The limit of one connection. ``on_timeout`` must close the connection's transport."""

    def __init__(
        self,
        transport: asyncio.Transport,
        limit_ms: int,
        on_timeout: Callable[[], None],
        clock: Clock,
    ) -> None:
        """Sets the limit: data may arrive up to ``limit_ms`` after it was sent.

        Distant peers have two round trips more.
        """
        self._transport = transport
        self._interval = limit_ms / 1000 / _CHECKS
        # Unacknowledged data may be an interval old when it is found, and the last check may be an
        # interval late.
        self._timeout = limit_ms / 1000 - 2 * self._interval
        self._on_timeout = on_timeout
        self._clock = clock
        self._offset = (
            0.0  # between the clock and the loop's time, which stands still in suspension
        )
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._unacknowledged_since: float | None = None
        reset_on_close(transport)  # without it, the system would keep retransmitting

    def on_sent(self) -> None:
        """Starts the checks; called after each write to the transport."""
        if self._timer is None:
            self._unacknowledged_since = None
            self._arm()

    def on_close(self) -> None:
        """Lets the last bytes arrive; called before the transport is closed in good order.

        If earlier data is still unacknowledged, the connection is reset all the same.
        """
        if ack_silence(self._transport) is None:
            deliver_on_close(self._transport)

    def stop(self) -> None:
        """Stops the checks; called when the connection is lost."""
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        self._timer = None
        timings = ack_silence(self._transport)
        if timings is None:
            return
        silence, round_trip = timings
        now, since = self._loop.time(), self._unacknowledged_since
        if self._clock.monotonic() - now - self._offset > self._timeout:
            self._on_timeout()
            return
        if since is None or now - silence > since:
            self._unacknowledged_since = now
        elif now - since >= self._timeout + 2 * round_trip:
            self._on_timeout()
            return
        self._arm()

    def _arm(self) -> None:
        self._offset = self._clock.monotonic() - self._loop.time()
        self._timer = self._loop.call_later(self._interval, self._check)
