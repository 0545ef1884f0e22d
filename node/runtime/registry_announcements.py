"""Lets the other nodes read the registry and the API keys as soon as this node has changed them.

Once a registration has returned, clients may call its handlers through any node, and use a new key
at any node. Hints of changed registers may arrive later.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from perdure.cluster.metadata.watched_register import WatchedRegister
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Message, Peer, Request
from perdure.cluster.transport.deferred_responses import DeferredResponses
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.errors import PerdureError
from perdure.core.structured_logging import logger

log = logger("registry")

# Timeout for other nodes to read the registry after a change. A registration returns at the latest
# then.
REGISTRY_ANNOUNCEMENT_MS = 2_000


class RegistryRead(Message, frozen=True, tag=0x0420):
    """Response to ``ReadRegistry``: the node knows what had changed by then."""


class ReadRegistry(Request[RegistryRead], frozen=True, tag=0x0421):
    """Asks a node to read the registry and the API keys again, because they have changed."""


class RegistryAnnouncements:
    """Sends and serves ``ReadRegistry``. ``alive`` returns the living nodes of the cluster."""

    def __init__(
        self,
        stores: Sequence[WatchedRegister[Any]],
        transport: Transport,
        alive: Callable[[], list[NodeId]],
    ) -> None:
        self._stores = stores
        self._transport = transport
        self._alive = alive
        self._responses = DeferredResponses()
        transport.serve(ReadRegistry, self._on_request)
        for store in stores:
            store.announce = self.announce

    async def announce(self) -> None:
        """Returns when all living nodes have read the stores again, or after a timeout."""
        me = self._transport.me.node
        await asyncio.gather(*(self._request(node) for node in self._alive() if node != me))

    async def _request(self, node: NodeId) -> None:
        try:
            timeout_s = REGISTRY_ANNOUNCEMENT_MS / 1000
            await self._transport.request(node, ReadRegistry(), timeout_s)
        except PerdureError as failure:
            log.info("registry.announcement.failed", node=node, reason=failure)

    def _on_request(self, _: Peer, __: ReadRegistry, respond: Respond) -> None:
        self._responses.start(self._read(), respond)

    async def _read(self) -> RegistryRead:
        for store in self._stores:
            await store.load()
        return RegistryRead()
