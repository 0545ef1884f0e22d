"""Read-your-writes consistency for the registry and API keys across a cluster.

After changing a deployment or an API key, a client expects every node to see the change. The
metadata store's ordinary notifications may arrive too late. The node that made the change therefore
asks the others to reload, and waits for them.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from perdure.cluster.metadata.watched_register import WatchedRegister
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Message, Peer, Request
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.transport.deferred_responses import DeferredResponses
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.errors import PerdureError
from perdure.core.structured_logging import logger

log = logger("registry")

# The longest that a registration waits for other nodes to reload the registry.
REGISTRY_ANNOUNCEMENT_MS = 2_000


class RegistryRead(Message, frozen=True, tag=0x0420):
    """Response to ``ReadRegistry``: the node has loaded every change made before the request."""


class ReadRegistry(Request[RegistryRead], frozen=True, tag=0x0421):
    """Asks a node to reload the registry and the API keys after a change."""


class RegistryAnnouncements:
    """Keeps ``stores`` up to date across the cluster.

    After a local change, this node sends a ``ReadRegistry`` request to the other nodes. On
    receiving such a request, it reloads its own copies. The ``alive`` callback returns the live
    nodes.
    """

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
        """Asks the other live nodes to reload the stores, and waits for the replies.

        Failures and timeouts are only logged.
        """
        me = self._transport.me.node
        await asyncio.gather(*(self._request(node) for node in self._alive() if node != me))

    async def _request(self, node: NodeId) -> None:
        try:
            timeout_s = REGISTRY_ANNOUNCEMENT_MS / 1000
            await self._transport.request(node, ReadRegistry(), timeout_s)
        except PerdureError as failure:
            log.info(
                "registry.announcement.failed", node=node, node_name=name_of(node), reason=failure
            )

    def _on_request(self, _: Peer, __: ReadRegistry, respond: Respond) -> None:
        self._responses.start(self._read(), respond)

    async def _read(self) -> RegistryRead:
        for store in self._stores:
            await store.load()
        return RegistryRead()
