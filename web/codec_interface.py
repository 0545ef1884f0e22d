"""The sans-I/O interface for HTTP codecs, and the events that they produce.

A codec parses and serializes the traffic of one connection without performing any I/O. There are
two implementations, which share a test suite: the native ``zttp`` (the default), and the
pure-Python ``h11`` and ``h2``.
"""

import re
from collections.abc import Collection, Sequence
from itertools import chain
from typing import Protocol

import msgspec

Headers = list[tuple[bytes, bytes]]
"""(name, value) pairs in the order received. Names are lowercased, and values are unchanged."""


BODILESS = frozenset((b"GET", b"HEAD"))
"""Methods that have no request body over HTTP/1.1."""

_CONTROL_CHARACTER = re.compile(rb"[\x00-\x08\x0a-\x1f]")
_FIELD_OVERHEAD_BYTES = 32  # RFC 9113, 6.5.2
# Error names indexed by code (RFC 9113, section 7).
_ERROR_CODES = (
    *("NO_ERROR", "PROTOCOL_ERROR", "INTERNAL_ERROR", "FLOW_CONTROL_ERROR", "SETTINGS_TIMEOUT"),
    *("STREAM_CLOSED", "FRAME_SIZE_ERROR", "REFUSED_STREAM", "CANCEL", "COMPRESSION_ERROR"),
    *("CONNECT_ERROR", "ENHANCE_YOUR_CALM", "INADEQUATE_SECURITY", "HTTP_1_1_REQUIRED"),
)


def has_length(headers: Headers) -> bool:
    """Returns whether the headers include Content-Length."""
    return b"content-length" in dict(headers)


def check_size(headers: Headers, size_max: int | None) -> None:
    """Checks headers against the peer's SETTINGS_MAX_HEADER_LIST_SIZE, if it has set one.

    A server may respond to oversized headers by closing the connection, which would also fail every
    other request on it.

    Raises:
        ValueError: The headers are too large.
    """
    if size_max is None:
        return
    size = _FIELD_OVERHEAD_BYTES * len(headers) + sum(map(len, chain.from_iterable(headers)))
    if size > size_max:
        raise ValueError(f"its headers are {size} bytes, but the server accepts at most {size_max}")


def check_fields(headers: Headers) -> None:
    """Rejects headers with control characters, such as line breaks, to prevent header injection.

    Raises:
        ValueError: A name or value contains a byte below 0x20 other than a tab.
    """
    for name, value in headers:
        if _CONTROL_CHARACTER.search(name + value):
            raise ValueError("a header contains control characters")


class RequestHead(msgspec.Struct, frozen=True):
    """The start of a request. ``target`` is the raw path and query."""

    stream: int
    method: bytes
    target: bytes
    headers: Headers
    expects_continue: bool


class ResponseHead(msgspec.Struct, frozen=True):
    """The start of a response. Interim responses (1xx) are not reported."""

    stream: int
    status: int
    headers: Headers


class Body(msgspec.Struct, frozen=True):
    """A chunk of a request or response body."""

    stream: int
    data: bytes


class End(msgspec.Struct, frozen=True):
    """The end of a request or response. Trailers are reported only for HTTP/2."""

    stream: int
    trailers: Sequence[tuple[bytes, bytes]] = ()


class Reset(msgspec.Struct, frozen=True):
    """Signals that the peer or the codec itself has reset a stream."""

    stream: int
    code: int


def describe_code(code: int) -> str:
    """Formats an HTTP/2 error code for a message, such as ``REFUSED_STREAM, code 7``."""
    name = _ERROR_CODES[code] if code < len(_ERROR_CODES) else "unknown error"
    return f"{name}, code {code}"


class GoAway(msgspec.Struct, frozen=True):
    """An HTTP/2 GOAWAY frame. The peer won't process streams with ids above ``last_stream``."""

    last_stream: int
    # The HTTP/2 error code, or 0 for a graceful shutdown.
    code: int = 0


class Pong(msgspec.Struct, frozen=True):
    """The peer's response to a ping."""


class Writable(msgspec.Struct, frozen=True):
    """A hint that the flow control window may have grown.

    The client should call ``resume`` and check ``pending_bytes`` again.
    """


class Broken(msgspec.Struct, frozen=True):
    """The peer has violated the protocol. This is always the last event.

    The caller should write any queued output and close the connection.
    """

    reason: str
    # The status that an HTTP/1.1 server can still respond with.
    status: int


class HandOver(msgspec.Struct, frozen=True):
    """An event that tells the caller to switch to ``codec`` and feed it ``data``.

    A codec emits this for a request that it can't parse itself. This is always the old codec's last
    event, and that codec has no open requests at this point.
    """

    codec: "ServerCodec"
    data: bytes


Event = (
    RequestHead | ResponseHead | Body | End | Reset | GoAway | Pong | Writable | Broken | HandOver
)


class ClientCodec(Protocol):
    """Serializes requests and parses responses for one connection, without performing I/O.

    The codec assigns the stream ids.
    """

    http_version: str
    # The maximum number of concurrent streams, which an HTTP/2 server advertises.
    streams_max: int

    # The streams that have data waiting for the flow control window.
    @property
    def held(self) -> Collection[int]: ...

    def start(self) -> None:
        """Queues the connection preface, if the protocol has one."""
        ...

    def can_open(self) -> bool:
        """Returns whether another stream may be opened now."""
        ...

    def open(self, method: bytes, target: bytes, authority: bytes, headers: Headers) -> int:
        """Queues a request's headers, and returns the new stream's id.

        Raises:
            ValueError: The method, the target or a header is invalid. Nothing is queued.
        """
        ...

    def send(self, stream: int, data: bytes) -> None:
        """Queues a chunk of the request body."""
        ...

    def end(self, stream: int) -> None:
        """Ends the request body."""
        ...

    def reset(self, stream: int) -> None:
        """Cancels a stream in any state.

        HTTP/2 sends RST_STREAM with CANCEL. HTTP/1.1 has no equivalent, so the connection can't be
        reused.
        """
        ...

    def pending_bytes(self, stream: int) -> int:
        """Returns the number of request body bytes waiting for the flow control window."""
        ...

    def resume(self, stream: int) -> None:
        """Queues as much held-back data as the flow control window now allows.

        The codec never does this automatically, so that the caller can decide whether the data
        should still be sent.
        """
        ...

    def receive(self, data: bytes) -> list[Event]:
        """Parses ``data`` into events. Pass empty bytes to signal EOF."""
        ...

    def is_reusable(self) -> bool:
        """Returns whether the connection can accept new streams, now or later."""
        ...

    def ping(self) -> bool:
        """Queues a ping. Returns False if the protocol doesn't support pings."""
        ...

    def output(self) -> bytes:
        """Returns the bytes to write to the transport, and removes them from the queue."""
        ...


class ServerCodec(Protocol):
    """Parses requests and serializes responses for one connection, without performing I/O."""

    http_version: str

    @property
    def reset_count(self) -> int:
        """The number of streams that either side has reset, which is always 0 in HTTP/1."""
        ...

    def start(self) -> None:
        """Queues the connection preface, if the protocol has one."""
        ...

    def receive(self, data: bytes) -> list[Event]:
        """Parses ``data`` into events. Pass empty bytes to signal EOF."""
        ...

    def send_continue(self, stream: int) -> None:
        """Queues a 100 Continue response, which tells the client to send the request body."""
        ...

    def respond(self, stream: int, status: int, headers: Headers, body: bytes) -> list[Event]:
        """Queues a complete response to the request on the given stream.

        If an HTTP/1.1 client has already pipelined its next request, that request's events are
        returned.

        If the request being answered is still arriving, the remainder is discarded. HTTP/2 then
        resets the stream after the response, and HTTP/1.1 closes the connection.

        Raises:
            ValueError: A header is invalid. Nothing is queued.
        """
        ...

    def begin(self, stream: int, status: int, headers: Headers) -> None:
        """Queues the headers of a streamed response, without a Content-Length.

        Raises:
            ValueError: A header is invalid. Nothing is queued.
        """
        ...

    def send(self, stream: int, data: bytes) -> None:
        """Queues a chunk of a streamed response."""
        ...

    def end(self, stream: int, trailers: Headers | None = None) -> list[Event]:
        """Ends a streamed response. Only HTTP/2 sends the trailers.

        If an HTTP/1.1 client has already pipelined its next request, that request's events are
        returned.
        """
        ...

    def abort_response(self, stream: int) -> bool:
        """Aborts a streamed response, so that the client can't mistake it for a complete one.

        HTTP/2 resets the stream, and HTTP/1.1 closes the connection before the last chunk. In
        HTTP/1.0, a normal close marks the end of the body, so this returns True to tell the caller
        to send a TCP reset.
        """
        ...

    def pending_bytes(self, stream: int) -> int:
        """Returns the number of response bytes waiting for the flow control window."""
        ...

    def unsent_bytes(self) -> int:
        """Returns the total of ``pending_bytes`` over all streams."""
        ...

    def is_closing(self) -> bool:
        """Returns whether the connection should be closed once its output has been written."""
        ...

    def ping(self) -> None:
        """Queues a ping. Does nothing if the protocol doesn't support pings."""
        ...

    def shut_down(self) -> None:
        """Starts a graceful shutdown. Requests that are already in flight are still served.

        HTTP/2 announces the last stream id only after a ping round trip, so the client can always
        tell which requests weren't processed.
        """
        ...

    def output(self) -> bytes:
        """Returns the bytes to write to the transport, and removes them from the queue."""
        ...
