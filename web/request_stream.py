"""A request and its response, as the HTTP client's caller sees them.

Events reach a listener as callbacks on the event loop, so a stream needs neither a task nor a
future. A stream may exist before its connection: until then it buffers what is written to it.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from perdure.core.limits import STREAM_PENDING_BYTES_HIGH
from perdure.web.codec_interface import Headers

CONNECTED_DOMAIN = ".connected.invalid"
"""How hosts end whose processes open the connections. No name below ``.invalid`` ever exists."""


class Origin(msgspec.Struct, frozen=True):
    """The server to connect to. ``http_version`` None: as TLS negotiates it."""

    scheme: str
    host: str
    port: int
    http_version: str | None

    @property
    def is_connected(self) -> bool:
        """True if the processes of this origin open the connections."""
        return self.host.endswith(CONNECTED_DOMAIN)

    @property
    def authority(self) -> bytes:
        """Host and port as the request states them; a default port is left out."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        if self.port == (443 if self.scheme == "https" else 80):
            return host.encode()
        return f"{host}:{self.port}".encode()


class StreamFailure(msgspec.Struct, frozen=True):
    """The reason why a stream failed. ``kind`` is one of:

    - ``connect``: no connection could be made
    - ``refused``: the peer certainly didn't process the request, so it can be sent again
    - ``lost``: the stream was reset or its connection closed; the request may have been processed
    - ``timeout``: the peer didn't respond in time; the request may have been processed
    - ``broken``: the peer violated HTTP, or the request can't be sent
    """

    kind: str
    message: str


class StreamListener(Protocol):
    """The receiver of a stream's events. None follows ``on_end`` or ``on_failed``."""

    def on_response(self, status: int, headers: Headers) -> None: ...

    def on_body(self, data: bytes) -> None:
        """Receives a chunk of the body. Call ``stream.consumed`` once it is processed."""
        ...

    def on_end(self) -> None: ...

    def on_failed(self, failure: StreamFailure) -> None: ...

    def on_writable(self) -> None:
        """Called when ``is_writable`` has returned False and may return True again."""
        ...


class StreamConnection(Protocol):
    """The part of a connection that its streams use."""

    def send(self, number: int, data: bytes) -> None: ...

    def end(self, number: int) -> None: ...

    def reset(self, stream: "RequestStream") -> None: ...

    def is_writable(self, stream: "RequestStream") -> bool: ...

    def consumed(self, size: int) -> None: ...


class RequestStream:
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
        """``may_resume``: returns whether bytes that flow control held back may still be sent.

        None: always.
        """
        self.head = head
        self.listener = listener
        self.may_resume = may_resume
        self.number = 0
        self.process = ""  # that opened the connection, if it wasn't this one
        self.http_version = ""
        self.trailers: Sequence[tuple[bytes, bytes]] = ()  # of the response, from ``on_end`` on
        self._connection: StreamConnection | None = None
        self._buffer: list[bytes] = []
        self._is_blocked = False
        self.is_ended = False  # nothing more is written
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
        """Cancels the request; the listener receives no more events."""
        if not self._is_closed:
            self._is_closed = True
            if self._connection is not None:
                self._connection.reset(self)

    def is_writable(self) -> bool:
        """Returns whether the caller should write more now.

        If not, ``on_writable`` is called later.
        """
        if self._connection is None:
            self._is_blocked = self.buffered_bytes >= STREAM_PENDING_BYTES_HIGH
            return not self._is_blocked
        return self._connection.is_writable(self)

    def consumed(self, size: int) -> None:
        """Reports ``size`` bytes of the response body as processed."""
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
        """Fails a stream that has no connection."""
        if not self._is_closed:
            self._is_closed = True
            self.listener.on_failed(failure)

    def finish(self) -> int:
        """Ends the stream; returns the received bytes that were not reported as processed.

        The listener will never report them.
        """
        self._is_closed = True
        self._connection = None  # which may refer to this: no cycle for the collector
        left, self.unconsumed = self.unconsumed, 0
        return left

    @property
    def buffered_bytes(self) -> int:
        """The size of what waits for a connection."""
        return sum(map(len, self._buffer))

    @property
    def is_closed(self) -> bool:
        return self._is_closed
