"""Joins connections in pairs, byte by byte, so that a service reaches a node through this one.

What a node sends to a service may only arrive while no other node can have taken over. So this node
has little time to pass it on. If something has arrived while this process was paused, it may be
outdated: both connections are closed then.
"""

import asyncio
import fcntl
import termios
from collections.abc import Callable

from perdure.core.clock import Clock
from perdure.core.limits import RELAY_DELIVERY_MS_MAX, RELAY_PAUSE_MS_MAX
from perdure.web.delivery_deadline import DeliveryDeadline
from perdure.web.socket_options import configure, socket_of

_CHECKS = 4  # within the limit for a pause


class Relay:
    """Pairs of connections: each has one of a service, and one to another node."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._pairs: dict[_ServiceEnd, int] = {}  # with their nodes
        self._running_at = 0.0  # when this process was last seen running
        self._timer: asyncio.TimerHandle | None = None

    def join(
        self, service: asyncio.Transport, number: int, node: asyncio.Transport, data: bytes
    ) -> None:
        """Joins two connections until either ends.

        ``number`` is that of the node, and ``data`` what has arrived from it.
        """
        near = _ServiceEnd(service, self._clock, self._pairs.pop)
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
        """Closes the pairs of a node, or all. What has not arrived is dropped."""
        for pair, node in list(self._pairs.items()):
            if number in (node, None):
                pair.abort()

    def _was_paused(self) -> bool:
        return (self._clock.monotonic() - self._running_at) * 1000 > RELAY_PAUSE_MS_MAX

    def _poll(self) -> None:
        """Notes that this process runs. After a pause, closes the pairs with unread data."""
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
        delay = RELAY_PAUSE_MS_MAX / 1000 / _CHECKS
        self._timer = asyncio.get_running_loop().call_later(delay, self._on_timer)


class _End(asyncio.Protocol):
    """One connection of a pair."""

    other: "_End"

    def __init__(self, transport: asyncio.Transport) -> None:
        self.transport = transport

    def write(self, data: bytes) -> None:
        self.transport.write(data)

    def close(self) -> None:
        """Closes the connection after what was written to it."""
        self.transport.close()

    def abort(self) -> None:
        """Closes both connections, and drops what has not arrived."""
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
    """The connection of the service, which must acknowledge in time what it gets."""

    def __init__(
        self, transport: asyncio.Transport, clock: Clock, on_end: "Callable[[_ServiceEnd], object]"
    ) -> None:
        super().__init__(transport)
        self._on_end = on_end
        self._deadline = DeliveryDeadline(transport, RELAY_DELIVERY_MS_MAX, self.abort, clock)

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
    """The connection to the other node."""

    def __init__(self, transport: asyncio.Transport, was_paused: Callable[[], bool]) -> None:
        super().__init__(transport)
        self._was_paused = was_paused

    def data_received(self, data: bytes) -> None:
        if self._was_paused():
            self.abort()
        else:
            super().data_received(data)


def has_unread_data(transport: asyncio.Transport) -> bool:
    """Returns whether the system has received something that the transport hasn't read yet."""
    sock = socket_of(transport)
    if sock is None or transport.is_closing():
        return False
    try:
        return any(fcntl.ioctl(sock.fileno(), termios.FIONREAD, bytes(4)))
    except OSError:  # the connection is gone
        return False
