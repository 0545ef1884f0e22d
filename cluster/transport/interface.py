"""The messaging interface between nodes: sessions with ordered, at-most-once delivery.

A node dials one session to every other member, and sends its messages and requests over it.
Responses return over the same session. If the link between two nodes is broken, other members relay
their sessions, with the same guarantees.

Within a session and direction, messages arrive intact, at most once, in the order in which they
were sent, and from the process identified by the handshake. When a session closes, all messages in
flight are dropped and never resent. The two sides may notice at different times.

A one-way message can therefore be lost silently, and a sender that needs confirmation should use
``request``. There is no ordering between the two sessions that connect a pair of nodes.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from enum import StrEnum
from typing import Any, Protocol, TypeVar

import msgspec

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Message, Peer, Request
from perdure.cluster.protocol.routes import Route
from perdure.cluster.transport.tunnels import PipeExpected, Take
from perdure.core.errors import PerdureError
from perdure.core.structured_logging import logger

log = logger("fabric")

M = TypeVar("M", bound=Message)
R = TypeVar("R")
Q = TypeVar("Q", bound=Request[Any])

Respond = Callable[[Message | PerdureError], None]
"""Responds over the session that a message arrived on. Does nothing if that session has closed.

For a request, only the first call counts. For a one-way message, it can be called any number of
times, and each call immediately sends a separate message.
"""

Handler = Callable[[Peer, M, Respond], None]
"""Handles a message on the event loop, in order of arrival, and returns without waiting.

The response may be sent later and delays no other message. A raised ``PerdureError`` becomes the
response. Any other exception is a bug: it is logged, and the requester gets ``ResponseLost``.
"""

StreamHandler = Callable[[Peer, Q], AsyncGenerator[Message, None]]
"""An async generator function that yields the responses to a streaming request.

The generator advances only as fast as the requester reads, and is closed when the requester stops.
"""


class PeerAddress(msgspec.Struct, frozen=True, kw_only=True):
    """A member's address and, if known, the identity of the process that published it."""

    address: str  # host:port
    identity: Peer | None = None
    zone: str = ""


Directory = Mapping[NodeId, PeerAddress]
"""The cluster's members, possibly including this node. Only members may have sessions."""


class Rejection(msgspec.Struct, frozen=True):
    """A summary of handshakes with one peer that failed for the same reason."""

    address: str
    # The node that was dialled, or None for an incoming connection.
    node: NodeId | None
    code: str
    reason: str
    times: int


class DropReason(StrEnum):
    """The reason why a one-way message was dropped."""

    NO_SESSION = "no_session"  # The sender wasn't connected to the node.
    SESSION_ENDED = "session_ended"  # The session closed while the message was queued.
    NOT_HANDLED = "not_handled"  # The receiver has no handler, or the handler failed.


class Counters(msgspec.Struct):
    """A transport's cumulative counters since the process started."""

    messages_sent: int = 0
    messages_received: int = 0
    frames_sent: int = 0  # A frame batches the messages from one event loop iteration.
    bytes_sent: int = 0
    bytes_received: int = 0
    sessions_opened: int = 0  # one per member, plus reconnects
    sessions_lost: int = 0
    rejected_in: int = 0  # handshakes that this node rejected
    rejected_out: int = 0  # handshakes that others rejected
    slow_cut: int = 0  # sessions ended because the other node didn't read
    dropped: dict[DropReason, int] = msgspec.field(default_factory=dict)  # one-way messages

    def drop(self, kind: type[Message], node: NodeId, reason: DropReason) -> None:
        """Counts and logs a dropped one-way message to or from ``node``."""
        self.dropped[reason] = self.dropped.get(reason, 0) + 1
        log.debug("fabric.message.dropped", kind=kind.__name__, node=node, reason=reason)


class TransportStatistics(Counters, kw_only=True):
    """A snapshot of a transport's counters and gauges, for metrics."""

    sessions_out: int  # dialled by this node
    sessions_in: int  # dialled by others
    members: int  # without this node
    streams: int  # open, in both directions
    requests_waiting: int
    queued_bytes: int  # not yet written to the network
    refusals: tuple[Rejection, ...] = ()  # recent ones
    relayed: dict[NodeId, Route] = {}  # the outgoing sessions that avoid a broken link


class Transport(Protocol):
    """Sends messages to the other nodes of a cluster. An instance belongs to one event loop."""

    @property
    def me(self) -> Peer:
        """The identity that this process presents to other nodes."""
        ...

    def set_directory(self, members: Directory) -> None:
        """Replaces the member list, dialling new members and disconnecting from removed ones."""
        ...

    def session(self, to: NodeId) -> Peer | None:
        """Returns the identity of the node's connected process, or None if there is no session."""
        ...

    def queued_bytes(self, to: NodeId) -> int:
        """Returns the size of the send queue for ``to``, in bytes.

        Callers that can delay sending should keep it small.
        """
        ...

    def send(self, to: NodeId, message: Message) -> bool:
        """Sends a one-way message without blocking. Returns False if there is no session.

        A message to this node itself is handled immediately. If the queue exceeds
        ``limits.FABRIC_QUEUE_BYTES_MAX``, the peer is assumed to have stopped reading, and the
        session is closed.
        """
        ...

    def flush(self, to: NodeId) -> None:
        """Writes queued messages now, rather than in the next event loop iteration.

        Call this before blocking the event loop.
        """
        ...

    async def request(self, to: NodeId, request: Request[R], timeout_s: float) -> R:
        """Sends a request and returns its response.

        If the queue is full, this first waits for it to drain, which counts towards the timeout and
        may reorder requests. Callers that depend on ordering must keep ``queued_bytes`` small.
        Cancelling the call doesn't recall a request that has already been sent.

        Raises:
            Unreachable: The request had no effect, for example because there is no session or the
                queue stayed full.
            ResponseLost: The request was sent, but its outcome is unknown (an ``OutcomeUnknown``).
            PerdureError: The other node responded with this error.
        """
        ...

    def call(
        self,
        to: NodeId,
        request: Request[R],
        timeout_s: float,
        on_response: Callable[[R | PerdureError], None],
    ) -> Callable[[], None]:
        """A callback version of ``request``. ``on_response`` receives the response or error.

        Returns a function that cancels the callback. There is no backpressure, so use this only
        while ``queued_bytes`` is small.

        Raises:
            Unreachable: There is no session.
        """
        ...

    def stream(self, to: NodeId, request: Request[R]) -> AsyncGenerator[R, None]:
        """Sends a streaming request, and yields the responses.

        The other node produces them only as fast as they are read. Close the iterator to stop
        early.

        Raises:
            Unreachable: There is no session, or it ended before the stream did.
            PerdureError: The error that the other node responded with.
        """
        ...

    async def open_pipe(
        self, to: NodeId, request: Request[PipeExpected]
    ) -> tuple[asyncio.Transport, bytes]:
        """Opens a raw byte tunnel to a node, for the purpose described by ``request``.

        Returns the connection and any bytes already received on it. Raises the same errors as
        ``Transport.request``.
        """
        ...

    async def connect_pipe(
        self, path: tuple[NodeId, ...], ticket: str
    ) -> tuple[asyncio.Transport, bytes]:
        """Opens the tunnel for which the last node of ``path`` has issued ``ticket``.

        The nodes before it relay the tunnel, and must serve ``RelayPipe``. The result and errors
        are the same as for ``open_pipe``.
        """
        ...

    def expect_pipe(self, take: Take) -> PipeExpected:
        """Accepts another node's ``open_pipe`` request, and returns the response to send.

        The response contains a single-use ticket. When the node connects with that ticket, ``take``
        is called with the connection.
        """
        ...

    async def request_at(self, address: str, request: Request[R], timeout_s: float) -> R:
        """Like ``request``, but sends to an address instead of a node id.

        It reuses the session to the member at that address if there is one. Otherwise, requests to
        the address share a temporary session, so it also works before this process has joined.
        Either session may have broken unnoticed, so ``ResponseLost`` says nothing about the peer.
        """
        ...

    def serve(self, kind: type[M], handler: Handler[M], *, guests: bool = False) -> None:
        """Registers the handler for a message class.

        If ``guests`` is true, these messages are also accepted from processes that aren't members.
        """
        ...

    def serve_stream(self, kind: type[Q], handler: StreamHandler[Q]) -> None:
        """Registers the handler for a class of streaming requests."""
        ...

    def on_session(self, callback: Callable[[Peer, bool], None]) -> None:
        """Registers a callback for when an outgoing session opens (True) or closes (False).

        For each node, the two events strictly alternate. A closed session's pending requests fail
        after the callback has run.
        """
        ...

    def note_heartbeat(self, node: NodeId) -> None:
        """Reports that a node has had a heartbeat during the failure detector's last tick.

        Silence from a node that is running reveals a broken link before its session times out.
        """
        ...

    def on_port_closed(self, callback: Callable[[NodeId], None]) -> None:
        """Registers a callback for when a connection to a member's port is refused."""
        ...

    def statistics(self) -> TransportStatistics:
        """Returns a snapshot of the transport's counters and gauges."""
        ...

    async def aclose(self) -> None:
        """Stops listening, closes all sessions and streams, and fails any pending requests.

        It is safe to call this more than once.
        """
        ...
