"""Relays a pipe between two nodes whose direct link is broken.

A pipe carries a leader's requests to a worker, which must not arrive late. Every hop therefore
enforces a delivery deadline, which is why pipes don't use ``frame_relay``.
"""

import asyncio

from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.transport.interface import Respond, Transport
from perdure.cluster.transport.tunnels import RelayPipe
from perdure.core.clock import Clock
from perdure.core.errors import BadRequest, PerdureError
from perdure.core.limits import DETOUR_DELIVERY_MS_MAX, DETOUR_PAUSE_MS_MAX
from perdure.core.task_set import TaskSet
from perdure.web.relay import Relay


class PipeRelay:
    """Serves other nodes' ``RelayPipe`` requests."""

    def __init__(self, transport: Transport, clock: Clock) -> None:
        self._transport = transport
        self._relay = Relay(clock, DETOUR_PAUSE_MS_MAX, DETOUR_DELIVERY_MS_MAX)
        self._tasks = TaskSet()
        transport.serve(RelayPipe, self._on_request)
        transport.on_session(self._on_session)

    def _on_request(self, peer: Peer, request: RelayPipe, respond: Respond) -> None:
        if not request.path:
            raise BadRequest("a relayed pipe needs a destination")

        # Connect to the leader last, so that its requests never wait here.
        def take(incoming: asyncio.Transport) -> None:
            incoming.pause_reading()
            self._tasks.start(self._extend(incoming, request))

        respond(self._transport.expect_pipe(take))

    async def _extend(self, incoming: asyncio.Transport, request: RelayPipe) -> None:
        try:
            outgoing, data = await self._transport.connect_pipe(request.path, request.ticket)
        except PerdureError:
            incoming.abort()  # The worker reconnects.
            return
        self._relay.join(incoming, request.path[0], outgoing, data)
        if not incoming.is_closing():
            incoming.resume_reading()

    def _on_session(self, peer: Peer, is_up: bool) -> None:
        if not is_up:
            self._relay.close(peer.node)
