"""Interface of the messaging between nodes: sessions that deliver messages in order, at most once.

**Sessions.** A node dials every other member and keeps one session to each. It sends its messages
and requests over the sessions that it dialled; responses come back over the session of their
request.

**Guaranteed**, per session and direction: messages arrive undamaged, at most once, in the order of
the calls to ``send`` and ``request``, and from the process that the session names. When a session
ends, both sides drop all messages in flight. Nothing is sent again, and the two sides may notice
the end at different times.

**Not guaranteed.** A sent message may be lost without notice: a sender that needs to know uses
``request``. There is no order between the two sessions of a pair of nodes.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from enum import StrEnum
from typing import Any, Protocol, TypeVar

import msgspec

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Message, Peer, Request
from perdure.cluster.transport.tunnels import PipeExpected, Take
from perdure.core.errors import PerdureError
from perdure.core.structured_logging import logger

log = logger("fabric")

M = TypeVar("M", bound=Message)
R = TypeVar("R")
Q = TypeVar("Q", bound=Request[Any])

Respond = Callable[[Message | PerdureError], None]
"""Sends a message back over the session on which a message arrived; does nothing after its end.

For a request this is the response: only the first call counts. For other messages it can be called
any number of times. Each call then sends a message of its own, at once.
"""

Handler = Callable[[Peer, M, Respond], None]
"""Handles a message on the event loop, in order of arrival, and returns without waiting.

The response may be sent later and delays no other message. A raised ``PerdureError`` becomes the
response. Any other exception is a bug: it is logged, and the requester gets ``ResponseLost``.
"""

StreamHandler = Callable[[Peer, Q], AsyncGenerator[Message, None]]
"""Produces the messages of a stream, at the pace of their reader; closed when the reader stops."""


class PeerAddress(msgspec.Struct, frozen=True, kw_only=True):
    """Address of a member, and its identity when the address was recorded (None: unknown)."""

    address: str  # host:port
    identity: Peer | None = None
    zone: str = ""


Directory = Mapping[NodeId, PeerAddress]
"""The members of the cluster, this node possibly included. Only members may have sessions."""


class Rejection(msgspec.Struct, frozen=True):
    """Failed handshakes of one kind with one node or address, for status output.

    ``node``: the node that this one dialled; None if the other side dialled. ``times``: how often
    it has happened.
    """

    address: str
    node: NodeId | None
    code: str
    reason: str
    times: int


class DropReason(StrEnum):
    """Reason for which a one-way message had no effect."""

    NO_SESSION = "no_session"  # to the other node, when the message was to be sent
    SESSION_ENDED = "session_ended"  # before the message was written to the network
    NOT_HANDLED = "not_handled"  # counted by the receiver: it has no handler, or the handler failed


class Counters(msgspec.Struct):
    """Counters of a transport. They start at 0 with the process."""

    messages_sent: int = 0
    messages_received: int = 0
    frames_sent: int = 0  # a frame holds all messages of one turn of the event loop
    bytes_sent: int = 0
    bytes_received: int = 0
    sessions_opened: int = 0  # one per member, plus reconnects
    sessions_lost: int = 0
    rejected_in: int = 0  # handshakes that this node rejected
    rejected_out: int = 0  # handshakes that others rejected
    slow_cut: int = 0  # sessions ended because the other node didn't read
    dropped: dict[DropReason, int] = msgspec.field(default_factory=dict)  # one-way messages

    def drop(self, kind: type[Message], node: NodeId, reason: DropReason) -> None:
        """Counts and logs a dropped one-way message. ``node``: the other node."""
        self.dropped[reason] = self.dropped.get(reason, 0) + 1
        log.debug("fabric.message.dropped", kind=kind.__name__, node=node, reason=reason)


class TransportStatistics(Counters, kw_only=True):
    """Counters and current values for metrics."""

    sessions_out: int  # dialled by this node
    sessions_in: int  # dialled by others
    members: int  # without this node
    streams: int  # open, in both directions
    requests_waiting: int
    queued_bytes: int  # not yet written to the network
    refusals: tuple[Rejection, ...] = ()  # recent ones


class Transport(Protocol):
    """Sends messages to the other nodes of a cluster. An instance belongs to one event loop."""

    @property
    def me(self) -> Peer:
        """Identity that this process presents to other nodes."""
        ...

    def set_directory(self, members: Directory) -> None:
        """Replaces the list of members: dials new ones and ends the sessions of removed ones."""
        ...

    def session(self, to: NodeId) -> Peer | None:
        """Returns the identity of the process that a session to ``to`` is open with, or None."""
        ...

    def queued_bytes(self, to: NodeId) -> int:
        """Returns the bytes queued for ``to``. Callers that can wait should keep this small."""
        ...

    def send(self, to: NodeId, message: Message) -> bool:
        """Sends a message without a response. This node handles one to itself at once.

        Returns False if there is no session: the message is dropped, and counted.

        Never waits. If the queue exceeds ``limits.FABRIC_QUEUE_BYTES_MAX``, the session ends: the
        other node no longer reads.
        """
        ...

    def flush(self, to: NodeId) -> None:
        """Writes queued messages now instead of at the end of this loop turn.

        For callers that are about to block the event loop.
        """
        ...

    async def request(self, to: NodeId, request: Request[R], timeout_s: float) -> R:
        """Sends a request and returns its response. Cancellation stops the wait, not the request.

        While the queue is full, this waits first, within the timeout. Requests are ordered by the
        moment at which they are queued: to queue them in the order of the calls, keep
        ``queued_bytes`` small.

        Raises:
            Unreachable: the request was not sent: there is no session, or the queue stayed full.
            ResponseLost: the request was sent, but its outcome is unknown (an ``OutcomeUnknown``).
            PerdureError: the error that the other node responded with.
        """
        ...

    def call(
        self,
        to: NodeId,
        request: Request[R],
        timeout_s: float,
        on_response: Callable[[R | PerdureError], None],
    ) -> Callable[[], None]:
        """Like ``request``, for callers without a task: ``on_response`` gets the response or error.

        The returned function ends the wait. This doesn't wait for the queue: call it only while
        ``queued_bytes`` is small.

        Raises:
            Unreachable: there is no session.
        """
        ...

    def stream(self, to: NodeId, request: Request[R]) -> AsyncGenerator[R, None]:
        """Yields the responses to a request.

        The other node produces them at the pace of the reader. Close the iterator to stop early.

        Raises:
            Unreachable: there is no session, or it ended before the stream did.
            PerdureError: the error that the other node responded with.
        """
        ...

    async def open_pipe(
        self, to: NodeId, request: Request[PipeExpected]
    ) -> tuple[asyncio.Transport, bytes]:
        """Opens a connection for bytes, which the other node uses as ``request`` says.

        Returns it with what has arrived on it.

        Raises:
            Unreachable, ResponseLost, PerdureError: as ``request``.
        """
        ...

    def expect_pipe(self, take: Take) -> PipeExpected:
        """Returns the response to a request for a pipe. ``take`` is called when it is open."""
        ...

    async def request_at(self, address: str, request: Request[R], timeout_s: float) -> R:
        """Sends a request to an address, over the session to the member there.

        Without one, the request gets a session of its own: this process may be about to join.

        Raises:
            Unreachable, ResponseLost, PerdureError: as ``request``.
        """
        ...

    def serve(self, kind: type[M], handler: Handler[M], *, guests: bool = False) -> None:
        """Registers the handler for a message class.

        With ``guests``, processes that aren't members may send it, too.
        """
        ...

    def serve_stream(self, kind: type[Q], handler: StreamHandler[Q]) -> None:
        """Registers the handler for streams that are requested with a message class."""
        ...

    def on_session(self, callback: Callable[[Peer, bool], None]) -> None:
        """Registers a callback for the sessions that this node dials.

        It gets True when one opens and False when it ends, in turn for each node. The session's
        pending requests fail after the callback.
        """
        ...

    def on_port_closed(self, callback: Callable[[NodeId], None]) -> None:
        """Registers a callback for members without a process that listens at their address."""
        ...

    def statistics(self) -> TransportStatistics:
        """Returns counters and current values for metrics."""
        ...

    async def aclose(self) -> None:
        """Stops listening and ends all sessions and streams; pending requests fail. Idempotent."""
        ...
