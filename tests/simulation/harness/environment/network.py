"""A simulated network between the nodes of a cluster, on the loop's virtual time.

It behaves like TCP. Each frame takes a random time, and the frames of one direction stay in order.
A connection may break at any frame: frames in flight are lost, and the two ends notice at different
times. A direction between two hosts can be cut, which delays frames until it is healed. If a host
loses its power, the others aren't notified. Frames are never damaged, repeated or reordered.

The network runs in its own context, and calls listeners in theirs. So frames travel on while the
process that sent them is stopped (tests/simulation/harness/environment/loop.py).
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from dataclasses import dataclass

from perdure.cluster.transport.network import ConnectionBroken, FrameStream, Listener
from perdure.core.errors import AddressInUse

# Bytes in flight in one direction before a stream isn't writable, as with sockets.
WINDOW_BYTES = 256 * 1024


@dataclass(kw_only=True)
class NetworkFaults:
    """Settings of the network, which may change while it runs. Times are in virtual seconds."""

    latency_min: float = 0.0002
    latency_max: float = 0.002
    reset_chance: float = 0.0  # per frame


class SimNetwork:
    """All hosts and the connections between them. A host's name is the address it listens on."""

    def __init__(self, dice: random.Random, faults: NetworkFaults | None = None) -> None:
        self.dice = dice
        self.faults = faults or NetworkFaults()
        self.distance: Callable[[str, str], float] = lambda source, target: 0.0  # added to frames
        self.context = copy_context()
        self.listeners: dict[str, tuple[Callable[[FrameStream], None], Context]] = {}
        self.unpowered: set[str] = set()  # hosts without power, which don't even refuse connections
        self.connections: list[SimConnection] = []
        self.frames_delivered = 0
        self.resets = 0
        self._cuts: set[tuple[str, str]] = set()
        self._rejected: set[tuple[str, str]] = set()
        self._dialing: list[asyncio.Future[None]] = []

    def host_network(self, host: str) -> "SimHostNetwork":
        """Returns the network as one process on a host uses it."""
        return SimHostNetwork(self, host)

    def cut(self, source: str, target: str) -> None:
        """Delays everything from ``source`` to ``target`` until the cut is healed."""
        self._cuts.add((source, target))

    def restore(self, source: str, target: str) -> None:
        """Ends one cut. Delayed frames arrive in order."""
        self._cuts.discard((source, target))
        self._resume_connections()

    def reject(self, source: str, target: str) -> None:
        """Resets the hosts' connections, and refuses new ones from ``source`` until ``heal``."""
        self._rejected.add((source, target))
        self.reset(source, target)

    def isolate(self, host: str) -> None:
        """Cuts both directions between a host and all others."""
        self._cuts |= {(host, "*"), ("*", host)}

    def reconnect(self, host: str) -> None:
        """Ends all cuts of a host. Delayed frames arrive in order."""
        self._cuts = {cut for cut in self._cuts if host not in cut}
        self._resume_connections()

    def heal(self) -> None:
        """Ends all cuts; delayed frames arrive in order."""
        self._cuts.clear()
        self._rejected.clear()
        self._resume_connections()

    def _resume_connections(self) -> None:
        _wake(self._dialing)
        for connection in [*self.connections]:
            connection.resume()

    async def wait_for_heal(self) -> None:
        """Waits until some cut ends; the caller must check whether others remain."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._dialing.append(future)
        await future

    def is_cut(self, source: str, target: str) -> bool:
        return not self._cuts.isdisjoint({(source, target), (source, "*"), ("*", target)})

    def is_rejected(self, source: str, target: str) -> bool:
        return (source, target) in self._rejected

    def can_connect(self, source: str, target: str) -> bool:
        is_cut = self.is_cut(source, target) or self.is_cut(target, source)
        return not is_cut and not self.is_rejected(source, target)

    def reset(self, one: str, other: str) -> None:
        """Breaks all connections between two hosts."""
        for connection in [*self.connections]:
            if {connection.dialer, connection.listener} == {one, other}:
                connection.reset()

    def latency(self) -> float:
        return self.dice.uniform(self.faults.latency_min, self.faults.latency_max)


class SimHostNetwork:
    """The network for one process on a host; implements ``Network``."""

    def __init__(self, network: SimNetwork, host: str) -> None:
        self.network = network
        self.host = host
        self.is_dead = False
        self._is_listening = False

    async def connect(self, address: str) -> "SimStream":
        return await SimConnection(self.network, self, address).open()

    async def listen(self, listener: Listener) -> str:
        if self.host in self.network.listeners:
            raise AddressInUse(f"{self.host} is taken")
        self.network.listeners[self.host] = listener.accept, copy_context()
        self.network.unpowered.discard(self.host)
        self._is_listening = True
        return self.host

    async def aclose(self) -> None:
        self._stop_listening()
        for connection in self._connections():
            connection.close()

    def lose_power(self) -> None:
        """Removes the host without notifying the others."""
        self._stop_listening()
        self.is_dead = True
        self.network.unpowered.add(self.host)
        for connection in self._connections():
            connection.forget(self.host)

    def kill(self) -> None:
        """Ends the process: the operating system resets its connections."""
        self._stop_listening()
        self.is_dead = True
        for connection in self._connections():
            connection.reset()

    def _stop_listening(self) -> None:
        if self._is_listening:
            self._is_listening = False
            del self.network.listeners[self.host]

    def _connections(self) -> list["SimConnection"]:
        found = self.network.connections
        return [item for item in found if self.host in (item.dialer, item.listener)]


class SimConnection:
    """A connection from one host to another, which carries one stream."""

    def __init__(self, network: SimNetwork, dialer_network: SimHostNetwork, address: str) -> None:
        self.network = network
        self.dialer = dialer_network.host
        self.listener = address
        self.ends: list[SimStream] = []
        self._dialer_network = dialer_network
        self.is_over = False

    async def open(self) -> "SimStream":
        await self._round_trip()
        listening = self.network.listeners.get(self.listener)
        if self.network.is_rejected(self.dialer, self.listener):
            listening = None
        if self.is_over or self._dialer_network.is_dead or listening is None:
            is_port_closed = listening is None and self.listener not in self.network.unpowered
            raise ConnectionBroken(
                f"{self.listener} refuses connections", is_port_closed=is_port_closed
            )
        self.network.connections.append(self)
        local = SimStream(self, self.dialer, self.listener)
        remote = SimStream(self, self.listener, self.dialer)
        local.other, remote.other = remote, local
        self.ends = [local, remote]
        accept, context = listening
        context.copy().run(accept, remote)
        return local

    def close(self) -> None:
        self.is_over = True
        for end in self.ends:
            end.close()
        self.release()

    def reset(self) -> None:
        """Breaks the connection: frames in flight are lost, and each end notices after a delay."""
        if not self.is_over:
            self.is_over = True
            self.network.resets += 1
            for end in self.ends:
                end.lose_incoming()
                loop, context = asyncio.get_running_loop(), self.network.context
                loop.call_later(self.network.latency(), end.end, context=context)
            self.release()

    def forget(self, host: str) -> None:
        """Ends the streams of a host that lost its power. Frames that it had sent still arrive."""
        for end in self.ends:
            if end.host == host:
                end.end()

    def resume(self) -> None:
        """Delivers delayed frames after a cut may have ended."""
        for end in self.ends:
            end.deliver()

    def release(self) -> None:
        if self in self.network.connections:
            self.network.connections.remove(self)

    async def _round_trip(self) -> None:
        """Takes the time of a round trip. Waits while either direction is cut."""
        for source, target in ((self.dialer, self.listener), (self.listener, self.dialer)):
            await asyncio.sleep(self.network.latency())
            while self.network.is_cut(source, target):
                await self.network.wait_for_heal()
                await asyncio.sleep(self.network.latency())


class SimStream:
    """One end of a stream; implements ``FrameStream``. It holds the frames in flight to this
    end."""

    other: "SimStream"

    failure = ""

    def __init__(self, connection: SimConnection, host: str, other_host: str) -> None:
        self.host = host
        self.remote = other_host
        self.certificate_names: tuple[str, ...] | None = None
        self._connection = connection
        self._network = connection.network
        self._loop = asyncio.get_running_loop()
        self._in_flight: deque[tuple[float, bytes | None]] = deque()  # due time, frame (None: end)
        self._received: deque[bytes] = deque()
        self._held_bytes = 0
        self._due = 0.0
        self._is_over = False  # no more frames will arrive
        self._readers: list[asyncio.Future[None]] = []
        self._blocked: Context | None = None  # ``on_writable`` is due
        self.on_writable: Callable[[], None] = lambda: None

    async def read(self) -> bytes | None:
        while not self._received:
            if self._is_over:
                return None
            await self._wait(self._readers)
        frame = self._received.popleft()
        self._held_bytes -= len(frame)
        if self._held_bytes <= WINDOW_BYTES and self.other._blocked is not None:
            blocked, self.other._blocked = self.other._blocked, None
            self._loop.call_soon(self.other.on_writable, context=blocked)
        return frame

    async def deliver_to(self, on_frame: Callable[[bytes], None]) -> None:
        while (frame := await self.read()) is not None:
            on_frame(frame)

    @property
    def is_writable(self) -> bool:
        if self.other._held_bytes <= WINDOW_BYTES:
            return True
        self._blocked = copy_context()  # that of the process that writes
        return False

    def write(self, frame: bytes) -> None:
        if self._is_over:
            return
        target = self.other
        if not target._is_over and not self._connection.is_over:
            target._held_bytes += len(frame)
            target._enqueue(frame)
        if self._network.dice.random() < self._network.faults.reset_chance:
            self._connection.reset()

    def close(self) -> None:
        if self._is_over:
            return
        self.end()
        if self._network.dice.random() < 0.5:
            self.other.lose_incoming()  # frames that the other end had not read yet
        self.other._enqueue(None)

    def end(self) -> None:
        """Breaks this end of the stream."""
        self._end_reading()
        self._in_flight.clear()
        self._received.clear()
        _wake(self._readers)

    def _end_reading(self) -> None:
        self._is_over = True
        if self.other._is_over:
            self._connection.release()

    def lose_incoming(self) -> None:
        self._in_flight.clear()

    def deliver(self) -> None:
        """Receives the frames that are due, unless the direction is cut."""
        # Timers may fire slightly early, because virtual time is a sum of floats.
        now = self._loop.time() + 1e-6
        while self._in_flight and self._in_flight[0][0] <= now and not self._is_over:
            if self._network.is_cut(self.remote, self.host):
                return
            _, frame = self._in_flight.popleft()
            if frame is None:
                self._end_reading()
            else:
                self._received.append(frame)
                self._network.frames_delivered += 1
            _wake(self._readers)

    def _enqueue(self, frame: bytes | None) -> None:
        seconds = self._network.latency() + self._network.distance(self.remote, self.host)
        self._due = max(self._due, self._loop.time() + seconds)
        self._in_flight.append((self._due, frame))
        self._loop.call_at(self._due, self.deliver, context=self._network.context)

    async def _wait(self, waiting: list[asyncio.Future[None]]) -> None:
        future: asyncio.Future[None] = self._loop.create_future()
        waiting.append(future)
        await future


def _wake(waiting: list[asyncio.Future[None]]) -> None:
    for future in waiting:
        if not future.done():
            future.set_result(None)
    waiting.clear()
