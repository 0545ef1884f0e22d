"""A TCP relay that lets a worker reach another node through this one.

A worker must not receive requests from a leader that has since been replaced, so the relay enforces
a short delivery deadline. If data from the other node arrives while this process is paused, the
relay treats it as stale and closes the connections to both the worker and that node.
"""

import asyncio
import fcntl
import termios
from collections.abc import Callable

from perdure.core.clock import Clock
from perdure.core.limits import RELAY_DELIVERY_MS_MAX, RELAY_PAUSE_MS_MAX
from perdure.web.delivery_deadline import DeliveryDeadline
from perdure.web.socket_options import configure, socket_of

_CHECKS = 4  # The number of checks per ``pause_ms_max``.


class Relay:
    """Forwards bytes in both directions between workers and other nodes of the cluster."""

    def __init__(
        self,
        clock: Clock,
        pause_ms_max: int = RELAY_PAUSE_MS_MAX,
        delivery_ms_max: int = RELAY_DELIVERY_MS_MAX,
    ) -> None:
        self._pause_ms_max = pause_ms_max
        self._delivery_ms_max = delivery_ms_max
        self._clock = clock
        self._pairs: dict[_ServiceEnd, int] = {}  # The node number of each pair.
        self._running_at = 0.0  # when this process was last seen running
        self._timer: asyncio.TimerHandle | None = None

    def join(
        self, service: asyncio.Transport, number: int, node: asyncio.Transport, data: bytes
    ) -> None:
        """Starts forwarding between a worker (``service``) and a node, until either disconnects.

        ``number`` identifies the node, and ``data`` contains any bytes already received from it.
        """
        near = _ServiceEnd(service, self._clock, self._delivery_ms_max, self._pairs.pop)
        far = _NodeEnd(node, self._was_paused)
        near.other, far.other = far, near
        if service.is_closing() or node.is_closing():
            near.abort()
            return
        self._poll()
        self._pairs[near] = number
        if self._timer is None:
            self._arm()
        for end in (near, far):
            configure(end.transport)
            end.transport.set_protocol(end)
        if data:
            far.data_received(data)

    def close(self, number: int | None = None) -> None:
        """Aborts the connections relayed to one node, or to all nodes if ``number`` is None."""
        for pair, node in list(self._pairs.items()):
            if number in (node, None):
                pair.abort()

    def _was_paused(self) -> bool:
        return (self._clock.monotonic() - self._running_at) * 1000 > self._pause_ms_max

    def _poll(self) -> None:
        """Aborts connections whose data may have gone stale while this process was paused.

        A gap of more than ``pause_ms_max`` since the previous call counts as a pause. Only
        connections with unread data from the other node are affected.
        """
        if self._was_paused():
            for pair in list(self._pairs):
                if has_unread_data(pair.other.transport):
                    pair.abort()
        self._running_at = self._clock.monotonic()

    def _on_timer(self) -> None:
        self._poll()
        self._timer = None
        if self._pairs:
            self._arm()

    def _arm(self) -> None:
        delay = self._pause_ms_max / 1000 / _CHECKS
        self._timer = asyncio.get_running_loop().call_later(delay, self._on_timer)


class _End(asyncio.Protocol):
    """One side of a relayed connection. It writes everything that it receives to ``other``."""

    other: "_End"

    def __init__(self, transport: asyncio.Transport) -> None:
        self.transport = transport

    def write(self, data: bytes) -> None:
        self.transport.write(data)

    def close(self) -> None:
        """Closes the connection after flushing its buffered data."""
        self.transport.close()

    def abort(self) -> None:
        """Closes both connections, and discards undelivered data."""
        self.transport.abort()
        self.other.transport.abort()

    def data_received(self, data: bytes) -> None:
        if not self.other.transport.is_closing():
            self.other.write(data)

    def pause_writing(self) -> None:
        if not self.other.transport.is_closing():
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        if not self.other.transport.is_closing():
            self.other.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None:
            self.abort()
        elif not self.other.transport.is_closing():
            self.other.close()


class _ServiceEnd(_End):
    """The relay's connection to the worker. It is aborted if data isn't acknowledged in time."""

    def __init__(
        self,
        transport: asyncio.Transport,
        clock: Clock,
        delivery_ms_max: int,
        on_end: "Callable[[_ServiceEnd], object]",
    ) -> None:
        super().__init__(transport)
        self._on_end = on_end
        self._deadline = DeliveryDeadline(transport, delivery_ms_max, self.abort, clock)

    def write(self, data: bytes) -> None:
        super().write(data)
        self._deadline.on_sent()

    def close(self) -> None:
        self._deadline.on_close()
        super().close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._deadline.stop()
        super().connection_lost(exc)
        self._on_end(self)


class _NodeEnd(_End):
    """The relay's connection to the other node.

    It is aborted if data is read just after this process was paused, since the data may be stale.
    """

    def __init__(self, transport: asyncio.Transport, was_paused: Callable[[], bool]) -> None:
        super().__init__(transport)
        self._was_paused = was_paused

    def data_received(self, data: bytes) -> None:
        if self._was_paused():
            self.abort()
        else:
            super().data_received(data)


def has_unread_data(transport: asyncio.Transport) -> bool:
    """Returns whether the socket's receive buffer contains any data."""
    sock = socket_of(transport)
    if sock is None or transport.is_closing():
        return False
    try:
        return any(fcntl.ioctl(sock.fileno(), termios.FIONREAD, bytes(4)))
    except OSError:  # the connection is gone
        return False
