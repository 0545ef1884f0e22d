"""Resets a connection if the peer doesn't acknowledge sent data in time.

TCP retransmits for minutes, so a request sent just before a network failure could be delivered long
after another node has taken over. To prevent this, the connection is reset if data is outstanding
and no ACK arrives within the limit, which discards the data in flight. A slow reader still sends
ACKs, so it isn't affected. If this process is killed, the kernel resets the connection in the same
way.

The kernel's timers stop while the machine is suspended, and it retransmits old data soon after
waking. This module therefore also checks the clock to detect a suspension.
"""

import asyncio
from collections.abc import Callable

from perdure.core.clock import Clock
from perdure.web.socket_options import ack_silence, deliver_on_close, reset_on_close

_CHECKS = 10  # The number of checks per deadline period.


class DeliveryDeadline:
    """Calls ``on_timeout`` if sent data is outstanding and no TCP ACK arrives for ``limit_ms``.

    ``on_timeout`` must close the transport, which discards the data so that it can't arrive late.
    Two round trips are added to the limit to allow for distant peers. The timeout relies on TCP
    statistics, so it works only on Linux.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        limit_ms: int,
        on_timeout: Callable[[], None],
        clock: Clock,
    ) -> None:
        self._transport = transport
        self._interval = limit_ms / 1000 / _CHECKS
        # Unacknowledged data may be an interval old when it is found, and the last check may be an
        # interval late.
        self._timeout = limit_ms / 1000 - 2 * self._interval
        self._on_timeout = on_timeout
        self._clock = clock
        # The offset between our clock and the loop's, which stops while the machine is suspended.
        self._offset = 0.0
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._unacknowledged_since: float | None = None
        reset_on_close(transport)  # Otherwise, the kernel would keep retransmitting.

    def on_sent(self) -> None:
        """Starts watching for the peer's TCP ACK. Call this after each write to the transport."""
        if self._timer is None:
            self._unacknowledged_since = None
            self._arm()

    def on_close(self) -> None:
        """Allows a graceful close if the peer has acknowledged all the data sent so far.

        Call this before the final write, so that those bytes are still delivered. If any data is
        unacknowledged, closing the socket resets the connection instead.
        """
        if ack_silence(self._transport) is None:
            deliver_on_close(self._transport)

    def stop(self) -> None:
        """Stops monitoring. Call this when the connection is lost."""
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        self._timer = None
        timings = ack_silence(self._transport)
        if timings is None:
            return
        silence, round_trip = timings
        now, since = self._loop.time(), self._unacknowledged_since
        # A jump in the offset means that the machine was suspended.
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
