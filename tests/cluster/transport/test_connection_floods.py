"""Many connections without a handshake neither keep members out nor use much memory."""

import asyncio
from collections.abc import Callable

from tests.cluster.transport.fabric_harness import FabricHarness, is_up, on_sim, peer, until

from perdure.cluster.transport.fabric import FABRIC_HANDSHAKE_MS, FABRIC_HANDSHAKES_MAX
from perdure.cluster.transport.network import FrameStream, Listener, Network


def test_members_connect_during_a_connection_flood() -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.start(peer(1)), await harness.start(peer(2))
        flood = [
            harness.net.network_of(9).connect(one.peer_address.address)
            for _ in range(2 * FABRIC_HANDSHAKES_MAX)
        ]
        streams = await asyncio.gather(*flood)
        harness.connect(one, two)
        await until(lambda: is_up(two, one))
        assert asyncio.get_running_loop().time() < FABRIC_HANDSHAKE_MS / 1000
        for stream in streams:  # each is closed in the end
            assert await stream.read() is None

    on_sim(check)


class _SilentStream:
    """A stream on which nothing arrives; implements ``FrameStream``."""

    certificate_names: tuple[str, ...] | None = None
    failure = ""
    remote = "203.0.113.9:1"
    is_writable = False

    def __init__(self) -> None:
        self.on_writable: Callable[[], None] = lambda: None
        self.ended = asyncio.Event()

    async def read(self) -> bytes | None:
        await self.ended.wait()
        return None

    async def deliver_to(self, on_frame: Callable[[bytes], None]) -> None:
        await self.ended.wait()

    def write(self, frame: bytes) -> None:
        """Does nothing: the other side doesn't read."""

    def close(self) -> None:
        self.ended.set()


class _FloodedNetwork:
    """A network at which any number of streams can arrive in one turn of the event loop."""

    def __init__(self, inner: Network) -> None:
        self._inner = inner
        self.listener: Listener | None = None

    async def connect(self, address: str) -> FrameStream:
        return await self._inner.connect(address)

    async def listen(self, listener: Listener) -> str:
        self.listener = listener
        return await self._inner.listen(listener)

    async def aclose(self) -> None:
        await self._inner.aclose()


def test_pending_handshakes_are_limited_within_one_loop_turn() -> None:
    """Each pending handshake may hold a frame in memory and an open file."""

    async def check(harness: FabricHarness) -> None:
        network = _FloodedNetwork(harness.net.network_of(1))
        await harness.start(peer(1), network=network)
        assert network.listener is not None
        flood = [_SilentStream() for _ in range(3 * FABRIC_HANDSHAKES_MAX)]
        for stream in flood:  # in one turn of the loop
            network.listener.accept(stream)
        open_streams = [stream for stream in flood if not stream.ended.is_set()]
        assert open_streams == flood[-FABRIC_HANDSHAKES_MAX:]

    on_sim(check)
