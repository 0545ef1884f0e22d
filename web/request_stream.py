"""The caller's handle for an HTTP request and its response.

Events are delivered as callbacks on the event loop, so a stream needs neither a task nor a future.
Writes are buffered until the stream has been assigned a connection.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from perdure.core.limits import STREAM_PENDING_BYTES_HIGH
from perdure.web.codec_interface import Headers

CONNECTED_DOMAIN = ".connected.invalid"
"""The host suffix for origins whose workers connect to us. ``.invalid`` names never resolve."""


class Origin(msgspec.Struct, frozen=True):
    """A server's scheme, host, port and HTTP version. Each origin has its own connection pool."""

    scheme: str
    host: str
    port: int
    # None to negotiate the version through ALPN.
    http_version: str | None

    @property
    def is_connected(self) -> bool:
        """True if this origin's workers connect to us, rather than the other way round."""
        return self.host.endswith(CONNECTED_DOMAIN)

    @property
    def authority(self) -> bytes:
        """The host and port for the Host header, omitting a default port."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        if self.port == (443 if self.scheme == "https" else 80):
            return host.encode()
        return f"{host}:{self.port}".encode()


class StreamFailure(msgspec.Struct, frozen=True):
    """The reason why a stream failed."""

    # One of the following:
    # - "connect": No connection could be established.
    # - "refused": The peer definitely didn't process the request, so it is safe to retry.
    # - "lost": The stream or connection was closed. The request may have been processed.
    # - "timeout": The peer didn't respond in time. The request may have been processed.
    # - "broken": The peer violated the protocol, or the request is invalid.
    kind: str
    message: str


class StreamListener(Protocol):
    """Receives a stream's events. The last event is either ``on_end`` or ``on_failed``."""

    def on_response(self, status: int, headers: Headers) -> None: ...

    def on_body(self, data: bytes) -> None:
        """Receives a chunk of the body. Call ``stream.consumed`` once it is processed."""
        ...

    def on_end(self) -> None: ...

    def on_failed(self, failure: StreamFailure) -> None: ...

    def on_writable(self) -> None:
        """Called when writing can resume after ``is_writable`` returned False."""
        ...


class StreamConnection(Protocol):
    """The connection interface used by ``RequestStream``."""

    def send(self, number: int, data: bytes) -> None: ...

    def end(self, number: int) -> None: ...

    def reset(self, stream: "RequestStream") -> None: ...

    def is_writable(self, stream: "RequestStream") -> bool: ...

    def consumed(self, size: int) -> None: ...


class RequestStream:
    """An outgoing request, whose response is delivered to ``listener``.

    If ``may_resume`` is given, it is called before sending data that flow control has held back,
    and can return False to delay it further.
    """

    __slots__ = (
        "_buffer",
        "_connection",
        "_is_blocked",
        "_is_closed",
        "head",
        "http_version",
        "is_ended",
        "listener",
        "may_resume",
        "number",
        "process",
        "trailers",
        "unconsumed",
    )

    def __init__(
        self,
        head: tuple[bytes, bytes, Headers],
        listener: StreamListener,
        may_resume: Callable[[], bool] | None = None,
    ) -> None:
        self.head = head
        self.listener = listener
        self.may_resume = may_resume
        self.number = 0
        self.process = ""  # The worker that opened the connection, if any.
        self.http_version = ""
        self.trailers: Sequence[tuple[bytes, bytes]] = ()  # Set just before ``on_end``.
        self._connection: StreamConnection | None = None
        self._buffer: list[bytes] = []
        self._is_blocked = False
        self.is_ended = False  # True once the request body is complete.
        self._is_closed = False
        self.unconsumed = 0  # bytes of the response that the listener has not processed

    @property
    def is_queued(self) -> bool:
        """True while the stream waits for a connection."""
        return self._connection is None and not self._is_closed

    def write(self, data: bytes) -> None:
        """Sends a chunk of the request body, or buffers it until there is a connection."""
        if self._is_closed or self.is_ended:
            return
        if self._connection is None:
            self._buffer.append(data)
        else:
            self._connection.send(self.number, data)

    def end(self) -> None:
        """Ends the request body."""
        if self._is_closed or self.is_ended:
            return
        self.is_ended = True
        if self._connection is not None:
            self._connection.end(self.number)

    def reset(self) -> None:
        """Cancels the request. The listener receives no further events."""
        if not self._is_closed:
            self._is_closed = True
            if self._connection is not None:
                self._connection.reset(self)

    def is_writable(self) -> bool:
        """Returns whether there is buffer space for more of the request body.

        If this returns False, the listener's ``on_writable`` is called once there is space again.
        """
        if self._connection is None:
            self._is_blocked = self.buffered_bytes >= STREAM_PENDING_BYTES_HIGH
            return not self._is_blocked
        return self._connection.is_writable(self)

    def consumed(self, size: int) -> None:
        """Marks ``size`` bytes of the response body as processed, so that more can be read."""
        if self._connection is not None and not self._is_closed:
            self.unconsumed -= size
            self._connection.consumed(size)

    def attach(self, connection: StreamConnection, number: int, http_version: str) -> None:
        """Binds the stream to a connection, and sends what was buffered."""
        self._connection = connection
        self.number = number
        self.http_version = http_version
        for data in self._buffer:
            connection.send(number, data)
        self._buffer.clear()
        if self.is_ended:
            connection.end(number)
        elif self._is_blocked and connection.is_writable(self):
            self.listener.on_writable()

    def received(self, data: bytes) -> None:
        """Passes a chunk of the response body to the listener."""
        self.unconsumed += len(data)
        self.listener.on_body(data)

    def fail(self, failure: StreamFailure) -> None:
        """Closes the stream and calls the listener's ``on_failed``, unless it is already closed.

        This is for streams without a network connection, such as those still queued in a pool.
        """
        if not self._is_closed:
            self._is_closed = True
            self.listener.on_failed(failure)

    def finish(self) -> int:
        """Closes the stream, and returns the number of received bytes not yet consumed.

        The connection must subtract these bytes from its backpressure count, because ``consumed``
        has no effect on a closed stream.
        """
        self._is_closed = True
        self._connection = None  # Break the reference cycle.
        left, self.unconsumed = self.unconsumed, 0
        return left

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes buffered while waiting for a connection."""
        return sum(map(len, self._buffer))

    @property
    def is_closed(self) -> bool:
        return self._is_closed
