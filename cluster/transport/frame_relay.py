"""Relays a stream between two nodes whose direct link is broken.

The dialler completes a handshake with the relay and names the next node. From then on, the relay
copies frames without decoding them, so the two ends perform their usual handshake with each other.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from perdure.cluster.protocol.handshake import RelayTo
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import BadFrame, FrameDecoder
from perdure.cluster.transport.network import ConnectionBroken, FrameStream, Network
from perdure.core import limits
from perdure.core.errors import PerdureError
from perdure.core.task_set import cancel_and_wait

# A relay gives up on a node that reads nothing for this long. The two ends normally give up first.
FABRIC_RELAY_STALL_MS = 60_000


class FrameRelay:
    """Relays other members' streams to this node's neighbours.

    ``find_neighbour`` returns the address of a member with a direct session, and otherwise None.
    """

    def __init__(self, network: Network, find_neighbour: Callable[[NodeId], str | None]) -> None:
        self._network = network
        self._find_neighbour = find_neighbour
        self._outgoing: dict[FrameStream, NodeId] = {}

    async def serve(self, incoming: FrameStream) -> None:
        """Relays an authenticated stream until either end closes it.

        If the next node can't be reached, the stream is closed, and the dialler tries other routes.
        """
        try:
            with suppress(TimeoutError, BadFrame, ConnectionBroken, PerdureError):
                async with asyncio.timeout(limits.FABRIC_CONNECT_MS / 1000):
                    node = await _read_target(incoming)
                    if (address := self._find_neighbour(node)) is None:
                        return
                    outgoing = await self._network.connect(address)
                await self._join(incoming, outgoing, node)
        finally:
            incoming.close()

    def close_to(self, node: NodeId) -> None:
        """Closes the streams that are relayed to a node."""
        for stream in [stream for stream, to in self._outgoing.items() if to == node]:
            stream.close()

    async def _join(self, incoming: FrameStream, outgoing: FrameStream, node: NodeId) -> None:
        self._outgoing[outgoing] = node
        directions = (incoming, outgoing), (outgoing, incoming)
        copies = [asyncio.create_task(_copy(source, target)) for source, target in directions]
        try:
            done, _ = await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
            for copy in done:
                copy.result()
        finally:
            del self._outgoing[outgoing]
            outgoing.close()
            await cancel_and_wait(*copies)


async def _read_target(stream: FrameStream) -> NodeId:
    match [received.message for received in FrameDecoder().messages(await stream.read() or b"")]:
        case [RelayTo(node)]:
            return node
        case _:
            raise BadFrame("a relayed stream must start with RelayTo")


async def _copy(source: FrameStream, target: FrameStream) -> None:
    """Copies frames only as fast as ``target`` takes them, so backpressure reaches the sender."""
    writable = asyncio.Event()
    target.on_writable = writable.set
    while (frame := await source.read()) is not None:
        while not target.is_writable:
            writable.clear()
            async with asyncio.timeout(FABRIC_RELAY_STALL_MS / 1000):
                await writable.wait()
        target.write(frame)
