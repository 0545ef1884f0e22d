"""Interface of the networks beneath sessions: bidirectional streams of frames.

A stream keeps its frames in order and guarantees nothing else: a written frame may be lost, and it
isn't known which node the sender is.
``cluster/transport/fabric.py`` builds sessions on them. ``grpc_network`` and the simulated network
implement this interface.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

from perdure.cluster.protocol.message_codec import Message
from perdure.core.errors import PerdureError


class ConnectionBroken(Exception):
    """A stream could not be opened, or ended during the handshake; the message says why.

    ``is_port_closed``: the machine refused the connection because no process listens on the port.
    """

    def __init__(self, reason: str, *, is_port_closed: bool = False) -> None:
        super().__init__(reason)
        self.is_port_closed = is_port_closed


class FrameStream(Protocol):
    """A bidirectional stream of frames of at most ``limits.FABRIC_FRAME_BYTES_MAX`` bytes each."""

    @property
    def certificate_names(self) -> tuple[str, ...] | None:
        """Names in the dialling node's certificate; None if the network checks none."""
        ...

    @property
    def failure(self) -> str:
        """The reason for the end of the stream; empty if it is open, or if a side closed it."""
        ...

    @property
    def remote(self) -> str:
        """Address of the other side, for log messages."""
        ...

    on_writable: Callable[[], None]
    """Called when ``is_writable`` has returned False and may return True again."""

    @property
    def is_writable(self) -> bool:
        """True while the other side reads. Frames that are written otherwise stay in memory."""
        ...

    async def read(self) -> bytes | None:
        """Returns the next frame, or None once the stream has ended for whatever reason."""
        ...

    async def deliver_to(self, on_frame: Callable[[bytes], None]) -> None:
        """Passes each frame to a function as soon as it arrives. Returns when the stream has ended.

        What the function raises is raised here. Nothing may be read before or after.
        """
        ...

    def write(self, frame: bytes) -> None:
        """Writes a frame. After the end of the stream, it is lost."""
        ...

    def close(self) -> None:
        """Ends the stream for both sides: reads return None. Idempotent."""
        ...


class Listener(Protocol):
    """Gets what arrives at the address of a node."""

    def accept(self, stream: FrameStream) -> None:
        """Called with each stream that another process opens."""
        ...

    def answer(
        self,
        request: Message,
        certificate_names: tuple[str, ...] | None,
        respond: Callable[[Message | PerdureError], None],
    ) -> None:
        """Called with a request that came without a session, so without the sender's identity.

        ``certificate_names``: those in the sender's certificate; None without TLS.
        """
        ...

    def reject(self, address: str, error: PerdureError) -> None:
        """Called if a process was refused before it could open a stream."""
        ...

    def redeem(self, ticket: str) -> Callable[[asyncio.Transport], None] | None:
        """Returns what uses the pipe with this ticket; None if the ticket isn't valid."""
        ...


class Network(Protocol):
    """Dials other nodes and accepts their connections."""

    async def connect(self, address: str) -> FrameStream:
        """Opens a stream to ``host:port``.

        Raises:
            ConnectionBroken: that failed.
            NotAuthenticated: the certificate of the other side isn't accepted.
        """
        ...

    async def open_pipe(self, address: str, ticket: str) -> tuple[asyncio.Transport, bytes]:
        """Opens a pipe to ``host:port``. Returns it with what has arrived on it.

        Raises:
            ConnectionBroken: that failed.
        """
        ...

    async def listen(self, listener: Listener) -> str:
        """Starts to listen and returns the address.

        Raises:
            AddressInUse: another process listens there.
            InvalidConfiguration: the certificates can't be used.
        """
        ...

    async def aclose(self) -> None:
        """Stops listening and ends all streams. Idempotent."""
        ...
