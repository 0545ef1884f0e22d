"""Access to remote metadata members, proxied by the nodes that run them.

A node accepts requests over the fabric and forwards them to its local member. If that node's event
loop is blocked, these requests are delayed, but the Raft quorum is unaffected.
"""

from collections.abc import Callable

from perdure.cluster.metadata.raft.client import MemberConnection, MemberUnreachable
from perdure.cluster.metadata.raft.member_api import (
    MemberRequest,
    MemberResponse,
    MetadataRequest,
    MetadataResponse,
)
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.transport.deferred_responses import DeferredResponses
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.errors import PerdureError, ResponseLost
from perdure.core.limits import METADATA_CALL_MS


class RemoteMember:
    """A connection to the metadata member of the node at ``address``.

    ``transport`` returns the current transport. Requests are sent by address, because a joining
    node has no sessions yet.
    """

    def __init__(self, transport: Callable[[], Transport], address: str) -> None:
        self._transport = transport
        self.address = address

    async def request(self, request: MemberRequest, timeout_s: float) -> MemberResponse:
        try:
            message = MetadataRequest(request)
            return (await self._transport().request_at(self.address, message, timeout_s)).response
        except PerdureError as error:
            raise MemberUnreachable(
                f"the metadata member at {self.address} can't be reached: {error}"
            ) from error


def serve_metadata_requests(transport: Transport, member: MemberConnection) -> None:
    """Registers a handler that forwards metadata requests from other nodes to ``member``.

    Nodes that are still joining the cluster are served too.
    """
    replies = DeferredResponses()

    async def forward(request: MemberRequest) -> MetadataResponse:
        wait_ms = getattr(request, "timeout_ms", 0) + METADATA_CALL_MS
        try:
            return MetadataResponse(await member.request(request, wait_ms / 1000))
        except MemberUnreachable as error:
            raise ResponseLost(str(error)) from error

    def on_request(peer: Peer, request: MetadataRequest, respond: Respond) -> None:
        replies.start(forward(request.request), respond)

    transport.serve(MetadataRequest, on_request, guests=True)
