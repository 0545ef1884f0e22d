"""The network interface beneath sessions: bidirectional streams of frames.

A stream guarantees only that frames arrive in order. A written frame may be lost, and the sender's
node identity is unknown. ``fabric`` builds sessions on top of this interface, and both
``grpc_network`` and the simulated network implement it.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

from perdure.cluster.protocol.message_codec import Message
from perdure.core.errors import PerdureError


class ConnectionBroken(Exception):
    """A stream couldn't be opened, or closed during the handshake.

    ``is_port_closed`` is true if the connection was refused because nothing listens on the port.
    """

    def __init__(self, reason: str, *, is_port_closed: bool = False) -> None:
        super().__init__(reason)
        self.is_port_closed = is_port_closed


class FrameStream(Protocol):
    """A bidirectional stream of frames of at most ``limits.FABRIC_FRAME_BYTES_MAX`` bytes each."""

    @property
    def certificate_names(self) -> tuple[str, ...] | None:
        """The names in the dialling node's certificate, or None without TLS."""
        ...

    @property
    def failure(self) -> str:
        """Why the stream failed. It is empty if the stream is open or was closed normally."""
        ...

    @property
    def remote(self) -> str:
        """The peer's address, for log messages."""
        ...

    on_writable: Callable[[], None]
    """Called when the stream may have become writable again."""

    @property
    def is_writable(self) -> bool:
        """False under backpressure, in which case further frames are buffered in memory."""
        ...

    async def read(self) -> bytes | None:
        """Returns the next frame, or None once the stream has ended for whatever reason."""
        ...

    async def deliver_to(self, on_frame: Callable[[bytes], None]) -> None:
        """Passes each frame to ``on_frame`` as it arrives, until the stream ends.

        Exceptions from the callback propagate to the caller. Don't call ``read`` once this has
        started.
        """
        ...

    def write(self, frame: bytes) -> None:
        """Writes a frame, or discards it if the stream has ended."""
        ...

    def close(self) -> None:
        """Ends the stream for both sides, after which ``read`` returns None.

        It is safe to call this more than once.
        """
        ...


class Listener(Protocol):
    """Callbacks for incoming connections and calls."""

    def accept(self, stream: FrameStream) -> None:
        """Called with each stream that another process opens."""
        ...

    def answer(
        self,
        request: Message,
        certificate_names: tuple[str, ...] | None,
        respond: Callable[[Message | PerdureError], None],
    ) -> None:
        """Called with a unary request, which has no session and so no sender identity.

        ``certificate_names`` lists the names in the sender's certificate, or is None without TLS.
        """
        ...

    def reject(self, address: str, error: PerdureError) -> None:
        """Called to report that an incoming connection was rejected before it opened a stream."""
        ...

    def redeem(self, ticket: str) -> Callable[[asyncio.Transport], None] | None:
        """Called when another node presents a single-use ticket to open a raw byte tunnel.

        Returns the callback that takes over the connection, or None if the ticket is invalid.
        """
        ...


class Network(Protocol):
    """Dials other nodes and accepts their connections."""

    async def connect(self, address: str) -> FrameStream:
        """Opens a stream to ``host:port``.

        Raises:
            ConnectionBroken: The connection failed.
            NotAuthenticated: The peer's certificate was rejected.
        """
        ...

    async def open_pipe(self, address: str, ticket: str) -> tuple[asyncio.Transport, bytes]:
        """Opens a raw byte tunnel to the node at ``host:port``, which issued ``ticket``.

        Returns the connection and any bytes already received on it.

        Raises:
            ConnectionBroken: The connection failed.
        """
        ...

    async def listen(self, listener: Listener) -> str:
        """Starts listening and returns the bound address.

        Raises:
            AddressInUse: Another process is listening on the address.
            InvalidConfiguration: The certificates are unusable.
        """
        ...

    async def aclose(self) -> None:
        """Stops listening and ends all streams. It is safe to call this more than once."""
        ...
