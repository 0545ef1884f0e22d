"""The interface of HTTP codecs, and the events that they return.

A codec parses and serializes one connection and does no I/O: bytes in, events out, bytes out. There
are two families: ``zttp`` (native, the default), and ``h11`` with ``h2`` (pure Python). One test
suite holds for both.
"""

from collections.abc import Collection, Sequence
from itertools import chain
from typing import Protocol

import msgspec

Headers = list[tuple[bytes, bytes]]
"""Pairs in the order received: names in lower case, values unchanged."""


BODILESS = frozenset((b"GET", b"HEAD"))
"""Methods that have no request body over HTTP/1.1."""

_FIELD_OVERHEAD_BYTES = 32  # RFC 9113, 6.5.2
# RFC 9113, 7: the index is the code.
_ERROR_CODES = (
    *("NO_ERROR", "PROTOCOL_ERROR", "INTERNAL_ERROR", "FLOW_CONTROL_ERROR", "SETTINGS_TIMEOUT"),
    *("STREAM_CLOSED", "FRAME_SIZE_ERROR", "REFUSED_STREAM", "CANCEL", "COMPRESSION_ERROR"),
    *("CONNECT_ERROR", "ENHANCE_YOUR_CALM", "INADEQUATE_SECURITY", "HTTP_1_1_REQUIRED"),
)


def has_length(headers: Headers) -> bool:
    """Returns whether the headers state the length of the body."""
    return any(name == b"content-length" for name, _ in headers)


def check_size(headers: Headers, size_max: int | None) -> None:
    """Rejects headers that are larger than the peer's SETTINGS_MAX_HEADER_LIST_SIZE, if it has one.

    A server may end the whole connection because of them, and with it all other requests.

    Raises:
        ValueError: the headers are too large.
    """
    if size_max is None:
        return
    size = _FIELD_OVERHEAD_BYTES * len(headers) + sum(map(len, chain.from_iterable(headers)))
    if size > size_max:
        raise ValueError(f"its headers are {size} bytes, but the server accepts at most {size_max}")


def check_fields(headers: Headers) -> None:
    """Rejects headers that a peer could read as more than one field.

    Raises:
        ValueError: a name or value contains control characters.
    """
    for name, value in headers:
        if any(byte < 0x20 and byte != 0x09 for byte in name + value):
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
    """The end of a request or response, over HTTP/2 with its trailers."""

    stream: int
    trailers: Sequence[tuple[bytes, bytes]] = ()


class Reset(msgspec.Struct, frozen=True):
    """A stream that was reset, by the peer or by the codec itself."""

    stream: int
    code: int


def describe_code(code: int) -> str:
    """Returns the name and number of an error code of HTTP/2."""
    name = _ERROR_CODES[code] if code < len(_ERROR_CODES) else "unknown error"
    return f"{name}, code {code}"


class GoAway(msgspec.Struct, frozen=True):
    """The peer's notice that it serves no streams above ``last_stream`` on this connection.

    ``code``: the error because of which it ends the connection, or 0.
    """

    last_stream: int
    code: int = 0


class Pong(msgspec.Struct, frozen=True):
    """The peer's response to a ping."""


class Writable(msgspec.Struct, frozen=True):
    """A hint that flow control may allow more.

    A client then calls ``resume``, and checks ``pending_bytes`` again.
    """


class Broken(msgspec.Struct, frozen=True):
    """A violation of HTTP by the peer: write the queued output, then close the connection.

    No event follows it. ``status`` is what a server may still respond over HTTP/1.1.
    """

    reason: str
    status: int


class HandOver(msgspec.Struct, frozen=True):
    """A request that this codec can't parse: ``codec`` continues the connection with ``data``.

    No event follows it, and the codec that returned it has no open requests.
    """

    codec: "ServerCodec"
    data: bytes


Event = (
    RequestHead | ResponseHead | Body | End | Reset | GoAway | Pong | Writable | Broken | HandOver
)


class ClientCodec(Protocol):
    """The client's side of one connection. The codec numbers the streams.

    ``streams_max``: how many may be open at a time. An HTTP/2 server announces it. ``held``:
    contains all streams with bytes that flow control holds back.
    """

    http_version: str
    streams_max: int

    @property
    def held(self) -> Collection[int]: ...

    def start(self) -> None:
        """Queues the connection preface, if the protocol has one."""
        ...

    def can_open(self) -> bool:
        """Returns whether another stream may be opened now."""
        ...

    def open(self, method: bytes, target: bytes, authority: bytes, headers: Headers) -> int:
        """Queues the head of a request, and returns its stream's number. The body follows.

        Raises:
            ValueError: the method, the target or a header can't be sent; nothing is queued.
        """
        ...

    def send(self, stream: int, data: bytes) -> None:
        """Queues a chunk of the request body."""
        ...

    def end(self, stream: int) -> None:
        """Ends the request body."""
        ...

    def reset(self, stream: int) -> None:
        """Cancels a stream, whatever its state.

        HTTP/2 sends RST_STREAM with CANCEL. HTTP/1.1 has no such message: the connection can't be
        used again.
        """
        ...

    def pending_bytes(self, stream: int) -> int:
        """Returns the bytes of the request body that flow control holds back."""
        ...

    def resume(self, stream: int) -> None:
        """Queues what flow control held back, as far as it allows that now.

        Nothing else does, so that the caller decides whether these bytes are still to be sent.
        """
        ...

    def receive(self, data: bytes) -> list[Event]:
        """Parses ``data`` into events. Empty data is the end of the byte stream."""
        ...

    def is_reusable(self) -> bool:
        """Returns whether the connection can still take new streams, now or later."""
        ...

    def ping(self) -> bool:
        """Queues a ping; returns False if the protocol has none."""
        ...

    def output(self) -> bytes:
        """Returns the bytes to write to the transport, and removes them from the queue."""
        ...


class ServerCodec(Protocol):
    """The server's side of one connection."""

    http_version: str

    def start(self) -> None:
        """Queues the connection preface, if the protocol has one."""
        ...

    def receive(self, data: bytes) -> list[Event]:
        """Parses ``data`` into events. Empty data is the end of the byte stream."""
        ...

    def send_continue(self, stream: int) -> None:
        """Queues the interim response 100 Continue, so that the client sends its body."""
        ...

    def respond(self, stream: int, status: int, headers: Headers, body: bytes) -> list[Event]:
        """Queues a complete response; returns the events of the next pipelined request.

        A response may precede the end of its request. The rest of the request is then dropped:
        HTTP/2 resets the stream after the response, HTTP/1.1 closes the connection.

        Raises:
            ValueError: a header can't be sent; nothing is queued.
        """
        ...

    def begin(self, stream: int, status: int, headers: Headers) -> None:
        """Queues the head of a streamed response, without a content-length.

        Raises:
            ValueError: a header can't be sent; nothing is queued.
        """
        ...

    def send(self, stream: int, data: bytes) -> None:
        """Queues a chunk of a streamed response."""
        ...

    def end(self, stream: int, trailers: Headers | None = None) -> list[Event]:
        """Ends a streamed response; returns the events of the next pipelined request.

        Only HTTP/2 sends the trailers.
        """
        ...

    def abort_response(self, stream: int) -> bool:
        """Aborts a streamed response, so that the client can't take it for a complete one.

        HTTP/2 resets the stream. HTTP/1.1 closes the connection before the last chunk. Over
        HTTP/1.0 the end of the connection is the end of the body, so only a TCP reset shows the
        difference: returns True if one is needed.
        """
        ...

    def pending_bytes(self, stream: int) -> int:
        """Returns the bytes of the stream's response that flow control holds back."""
        ...

    def unsent_bytes(self) -> int:
        """Returns the bytes of all responses that flow control holds back."""
        ...

    def is_closing(self) -> bool:
        """Returns whether the connection ends after its output and open streams."""
        ...

    def ping(self) -> None:
        """Queues a ping, if the protocol has them."""
        ...

    def shut_down(self) -> None:
        """Asks the client to send no further requests; requests already on the way are served.

        HTTP/2 names the last stream only after a ping has returned. So a request that isn't
        processed is always reported to the client as such.
        """
        ...

    def output(self) -> bytes:
        """Returns the bytes to write to the transport, and removes them from the queue."""
        ...
