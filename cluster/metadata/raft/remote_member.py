"""Access to the metadata members of other nodes, through these nodes.

A node with a member accepts requests of other nodes over the fabric, and forwards them to its
member. If that node is blocked, requests are slow, but the Raft quorum is not affected.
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
    """Connection to the member of the node at an address.

    ``transport`` returns the current transport. That of a joining node has no session there.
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
    """Forwards the metadata requests of other nodes, including joining ones, to ``member``."""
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
