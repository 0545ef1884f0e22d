"""Connects a simulated node to services with the product's own ``ClientConnection``.

The node decides to send data and then sends it in a later turn of its loop. Its process may be
paused between the two. To test this, each stream has a real ``ClientConnection`` over a minimal
protocol, which puts one letter before each message, and a simulated transport.

``Cable`` simulates the network between a machine and its services. As with TCP, data sent while the
cable is unplugged arrives when it is plugged in again. It doesn't if the connection was reset, or
if its process was killed and had disabled lingering. A process that is paused at that moment can't
reset anything. That both happen within half a second is beyond what a cluster guarantees.

``Trap`` injects a fault into a process exactly when it sends data to a service or receives some.
"""

import asyncio
import random
import socket
import struct
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Protocol

from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.environment.ports import SimEntropy
from tests.simulation.harness.services.service import CONTENT_TYPE, Ledger, SimService, SimStream

from perdure.core.clock import Clock
from perdure.core.limits import DELIVERY_MS_MAX, FENCE_FRESH_MS, RELAY_ARRIVAL_MS_MAX
from perdure.node.invoker.interfaces import AttemptListener, Stream
from perdure.node.registry.catalogue import Route
from perdure.web.client_connection import ClientConnection
from perdure.web.client_limits import ClientLimits
from perdure.web.codec_interface import Body, End, Event, Headers, ResponseHead, Writable
from perdure.web.request_stream import RequestStream, StreamFailure

OPENS, SENDS, RECEIVES, LOSES = POINTS = ("opens", "says", "hears", "loses")
_LIMITS = ClientLimits(pause_ms_max=FENCE_FRESH_MS, delivery_ms_max=DELIVERY_MS_MAX)
_RELAYED_LIMITS = ClientLimits(pause_ms_max=FENCE_FRESH_MS, delivery_ms_max=RELAY_ARRIVAL_MS_MAX)
_STREAM = 1
_HELD_SECONDS_MAX = 0.4


class Trap:
    """Injects a fault into the next process that reaches a given point."""

    def __init__(self, loop: SimLoop) -> None:
        self._loop = loop
        self._fault: Callable[[Any], None]
        self.lock = asyncio.Lock()  # held by the fault that uses it
        self._point: str | None = None
        self._passes = 0
        self._caught: asyncio.Future[object] | None = None

    def arm(
        self, point: str, passes: int, fault: Callable[[Any], None]
    ) -> "asyncio.Future[object]":
        """Applies ``fault`` to the process that reaches ``point`` as the ``passes``-th.

        Returns a future with that process.
        """
        self._fault = fault
        self._point, self._passes = point, passes
        self._caught = self._loop.create_future()
        return self._caught

    def disarm(self) -> None:
        """Removes the fault if no process has reached the point."""
        self._point = None

    def pass_by(self, owner: object, point: str) -> None:
        """Called by a process that reaches a point."""
        if self._point != point or self._caught is None or self._caught.done():
            return
        self._passes -= 1
        if self._passes <= 0:
            self._point = None
            self._fault(owner)
            self._caught.set_result(owner)


class Cable:
    """The network to the services. While it is unplugged, data is held back in order."""

    def __init__(self, loop: SimLoop) -> None:
        self._loop = loop
        self._pulled_at: float | None = None
        self._held: deque[Callable[[bool], None]] = deque()

    @property
    def silence(self) -> float:
        """Seconds since the cable was unplugged; 0 if it is plugged in."""
        return self._loop.time() - self._pulled_at if self._pulled_at is not None else 0.0

    def carry(self, arrive: Callable[[bool], None]) -> None:
        """Calls ``arrive`` now, or when the cable is plugged in. Its argument is true if it was
        delayed."""
        if self._pulled_at is None and not self._held:
            arrive(False)
        else:
            self._held.append(arrive)
            self._loop.call_soon(self._resume)

    def pull(self) -> None:
        self._pulled_at = self._loop.time()

    def plug_in(self) -> None:
        self._pulled_at = None
        for _ in self._held:
            self._loop.call_soon(self._resume)

    def _resume(self) -> None:
        if self._held and self._pulled_at is None:
            self._held.popleft()(True)


class Process(Protocol):
    """The process that owns the connections."""

    is_killed: bool


class SimSocket:
    """The socket of a connection, as far as the product looks at it. Subclasses are transports."""

    family = socket.AF_INET

    def __init__(self, cable: Cable, owner: Process) -> None:
        self._cable = cable
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._is_closing = False
        self._keeps_sending = True  # unacknowledged data still arrives after the close
        self._unacknowledged = 0  # number of messages

    def carry(self, arrive: Callable[[], None]) -> None:
        """Sends one message over the cable."""
        self._unacknowledged += 1

        def acknowledge(is_late: bool) -> None:
            self._unacknowledged -= 1
            if is_late and not self._owner.is_killed and self._loop.is_stopped(self._owner):
                self.close()
            if (self._is_closing or self._owner.is_killed) and not self._keeps_sending:
                self._reset()
            else:
                arrive()

        self._cable.carry(acknowledge)

    def close(self) -> None:
        """Closes the connection, and resets it for the other side."""
        raise NotImplementedError

    def _reset(self) -> None:
        """Called when the other side gets to know that the connection was reset."""
        raise NotImplementedError

    def abort(self) -> None:
        self.close()

    def is_closing(self) -> bool:
        return self._is_closing

    def get_extra_info(self, name: str) -> Any:
        return self if name == "socket" else None

    def setsockopt(self, level: int, option: int, value: int | bytes) -> None:
        """A socket that doesn't linger drops unacknowledged data when it is closed."""
        if option == socket.SO_LINGER:
            self._keeps_sending = value != struct.pack("ii", 1, 0)

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        """Returns the fields of Linux's ``struct tcp_info`` that the product reads."""
        assert option == socket.TCP_INFO
        silence_ms = int(self._cable.silence * 1000)
        return struct.pack("=24xI28xI8xI", self._unacknowledged, silence_ms, 1_000)[:size]

    def pause_reading(self) -> None:
        """Does nothing: services send little."""

    def resume_reading(self) -> None:
        """Does nothing, like ``pause_reading``."""


class Hop(Protocol):
    """Another process that passes on what a connection carries."""

    def pass_on(self, arrive: Callable[[], None]) -> None:
        """Called when the machine of that process has a message for the service."""
        ...

    def lose(self) -> None:
        """Called when the node has closed its connection."""
        ...


class LinkedService(SimService):
    """A ``SimService`` behind real connections.

    ``pass_by``: called at each point of a ``Trap``. ``held_share``: the share of messages to the
    service that flow control holds back for a while. ``find_hop`` returns what passes a new
    connection on, if anything: it gets functions that reset it for the service and for the node.
    """

    def __init__(
        self,
        ledger: Ledger,
        dice: random.Random,
        clock: Clock,
        *,
        is_flaky: bool,
        context: Context,
        pass_by: Callable[[str], None],
        cable: Cable,
        owner: "Process",
        held_share: float,
        find_hop: Callable[[Callable[[], None], Callable[[], None]], Hop | None],
    ) -> None:
        super().__init__(ledger, dice, clock, is_flaky=is_flaky, context=context)
        self.entropy = SimEntropy(dice)
        self.pass_by = pass_by
        self.cable = cable
        self.owner = owner
        self.held_share = held_share
        self.find_hop = find_hop

    def open(self, route: Route, path: str, headers: Headers, listener: AttemptListener) -> Stream:
        return _Link(self, path, headers, listener).stream


class _ServiceEnd(SimStream):
    """The service's end of a link."""

    def __init__(
        self, link: "_Link", service: LinkedService, path: str, headers: dict[bytes, bytes]
    ) -> None:
        self._link = link
        super().__init__(service, path, headers, link)

    def send_reset(self) -> None:
        """Resets the stream after all data that was sent before."""
        self._to_service(self.reset)

    def _to_service(self, action: Callable[[], None]) -> None:
        super()._to_service(partial(self._link.carry, action))


class _Link(SimSocket):
    """One stream: its connection, its transport, and the listener for the service's responses."""

    def __init__(
        self, service: LinkedService, path: str, headers: Headers, listener: AttemptListener
    ) -> None:
        super().__init__(service.cable, service.owner)
        self._service = service
        self._context = copy_context()
        head = b"POST", path.encode(), headers
        self.stream = RequestStream(head, listener, listener.session.can_send)
        self._service_end = _ServiceEnd(self, service, path, dict(headers))
        self._hop = service.find_hop(self._service_end.reset, self._lose)
        self._connection = ClientConnection(
            _Codec(partial(service.pass_by, SENDS), self._close_window),
            service.entropy,
            _LIMITS if self._hop is None else _RELAYED_LIMITS,
            service.clock,
            _stay_open,
            _forget,
        )
        self._connection.connection_made(self)
        self._connection.open(self.stream, b"service")
        service.pass_by(OPENS)

    # --- A transport ----------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Receives bytes that left the node."""
        for kind, payload in _split(data):
            if kind == b"d":
                self._service_end.write(payload)
            elif kind == b"e":
                self._service_end.end()
            elif kind == b"r":
                self._service_end.send_reset()

    def carry(self, arrive: Callable[[], None]) -> None:
        """Sends one message to the service, or to the process that passes it on."""
        super().carry(arrive if self._hop is None else partial(self._hop.pass_on, arrive))

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._cable.carry(lambda _: self._reset())
            lose = self._connection.connection_lost
            self._loop.call_soon(lose, None, context=self._context.copy())

    def _reset(self) -> None:
        if self._hop is None:
            self._service_end.reset()
        else:
            self._hop.lose()

    def _lose(self) -> None:
        """Called when the process in between has closed the connection."""
        if not self._is_closing:
            self._is_closing = True
            reason = ConnectionResetError("reset by the node in between")
            lose = self._connection.connection_lost
            self._loop.call_soon(lose, reason, context=self._context.copy())

    def _close_window(self) -> bool:
        """Returns whether flow control stops the stream now. The service then allows more later."""
        share, dice = self._service.held_share, self._service.dice
        if not share or dice.random() >= share:
            return False
        update = partial(self._receive, b"w", b"")
        self._loop.call_later(
            _HELD_SECONDS_MAX * dice.random(), update, context=self._context.copy()
        )
        return True

    # --- What the service says ------------------------------------------------------------------

    def on_response(self, status: int, headers: Headers) -> None:
        self._receive(b"h", b"%d" % status)

    def on_body(self, data: bytes) -> None:
        self._receive(b"d", data)
        self._service.pass_by(RECEIVES)

    def on_end(self) -> None:
        self._receive(b"e", b"")

    def on_failed(self, failure: StreamFailure) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._connection.connection_lost(ConnectionResetError(failure.message))
            self._service.pass_by(LOSES)

    def on_writable(self) -> None:
        """Does nothing: the transport is always writable."""

    def _receive(self, kind: bytes, data: bytes) -> None:
        if not self._is_closing:
            self._connection.data_received(_framed(kind, data))


class _Codec:
    """Codec for a single stream; implements ``ClientCodec``."""

    http_version = "HTTP/2.0"

    def __init__(self, on_send: Callable[[], None], close_window: Callable[[], bool]) -> None:
        self._on_send = on_send
        self._close_window = close_window
        self._queued: list[bytes] = []
        self._held: list[bytes] = []

    def start(self) -> None:
        """Does nothing: the protocol has no preface."""

    def can_open(self) -> bool:
        return True

    def open(self, method: bytes, target: bytes, authority: bytes, headers: Headers) -> int:
        self._queue(b"h", b"")
        return _STREAM

    def send(self, stream: int, data: bytes) -> None:
        if self._held or self._close_window():
            self._held.append(_framed(b"d", data))
        else:
            self._queue(b"d", data)
        self._on_send()

    def end(self, stream: int) -> None:
        if self._held:
            self._held.append(_framed(b"e", b""))
        else:
            self._queue(b"e", b"")

    def reset(self, stream: int) -> None:
        self._held.clear()
        self._queue(b"r", b"")

    @property
    def held(self) -> Collection[int]:
        return (_STREAM,) if self._held else ()

    def pending_bytes(self, stream: int) -> int:
        return sum(map(len, self._held))

    def resume(self, stream: int) -> None:
        self._queued += self._held
        self._held.clear()

    def receive(self, data: bytes) -> list[Event]:
        events: list[Event] = []
        for kind, payload in _split(data):
            if kind == b"h":
                events.append(
                    ResponseHead(_STREAM, int(payload), [(b"content-type", CONTENT_TYPE)])
                )
            elif kind == b"d":
                events.append(Body(_STREAM, payload))
            elif kind == b"w":
                events.append(Writable())
            else:
                events.append(End(_STREAM))
        return events

    def is_reusable(self) -> bool:
        return True

    def ping(self) -> bool:
        return False

    def output(self) -> bytes:
        queued, self._queued = self._queued, []
        return b"".join(queued)

    def _queue(self, kind: bytes, data: bytes) -> None:
        self._queued.append(_framed(kind, data))


def _framed(kind: bytes, data: bytes) -> bytes:
    return kind + len(data).to_bytes(4, "big") + data


def _split(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yields the messages in ``data``; the transport never splits one."""
    at = 0
    while at < len(data):
        end = at + 5 + int.from_bytes(data[at + 1 : at + 5], "big")
        yield data[at : at + 1], data[at + 5 : end]
        at = end


def _stay_open(connection: ClientConnection) -> None:
    """Callback for a connection that becomes idle; it stays open."""


def _forget(connection: ClientConnection) -> None:
    """Callback for a connection that closes; it had only one stream."""
