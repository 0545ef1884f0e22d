"""gRPC over HTTP/2: length-prefixed messages, headers and statuses."""

from struct import Struct
from urllib.parse import quote

from perdure.cluster.protocol.message_codec import BadFrame
from perdure.core import limits
from perdure.core.errors import NotAuthenticated, PerdureError, Unreachable
from perdure.web.codec_interface import Headers

_PREFIX = Struct(">BI")  # whether the message is compressed, and its length
PREFIX_BYTES = _PREFIX.size

REQUEST_HEADERS: Headers = [(b"te", b"trailers"), (b"content-type", b"application/grpc")]
RESPONSE_HEADERS: Headers = [(b"content-type", b"application/grpc")]

OK = 0
INVALID_ARGUMENT = 3
DEADLINE_EXCEEDED = 4
FAILED_PRECONDITION = 9
UNIMPLEMENTED = 12
UNAVAILABLE = 14
UNAUTHENTICATED = 16

# Percent-encoded, a longer status message could exceed the client's header size limit.
_MESSAGE_CHARACTERS_MAX = 4_000
_TIMEOUT_UNITS = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}


def frame(message: bytes) -> bytes:
    """Adds the gRPC length prefix to a message."""
    return _PREFIX.pack(0, len(message)) + message


def trailers(status: int, message: str = "") -> Headers:
    """Returns the HTTP/2 trailers that end a gRPC response with the given status code."""
    headers: Headers = [(b"grpc-status", b"%d" % status)]
    if message:
        message = message[:_MESSAGE_CHARACTERS_MAX]
        headers.append((b"grpc-message", quote(message, safe=" !#$&'()*+,/:;=?@[]").encode()))
    return headers


def failure_trailers(failure: PerdureError) -> Headers:
    """Returns the trailers for an error, with the error code prefixed to the message."""
    status = FAILED_PRECONDITION
    if isinstance(failure, Unreachable):
        status = UNAVAILABLE
    elif isinstance(failure, NotAuthenticated):
        status = UNAUTHENTICATED
    return trailers(status, f"{failure.code}: {failure.message}")


def parse_timeout(value: bytes) -> float | None:
    """Parses a ``grpc-timeout`` header into seconds. Returns None if it is empty or invalid."""
    unit = _TIMEOUT_UNITS.get(value[-1:])
    return int(value[:-1]) * unit if unit is not None and value[:-1].isdigit() else None


class MessageReader:
    """Splits a byte stream into gRPC messages of at most ``limits.FABRIC_FRAME_BYTES_MAX``."""

    def __init__(self) -> None:
        self._partial = bytearray()  # the start of an incomplete message

    def feed(self, data: bytes) -> list[bytes]:
        """Consumes bytes, and returns any messages that they complete.

        Raises:
            BadFrame: The stream is invalid and must be closed.
        """
        if self._partial:
            self._partial += data
            if not self._is_whole():
                return []
            data = bytes(self._partial)
            self._partial = bytearray()
        messages, at, end = list[bytes](), 0, len(data)
        while end - at >= PREFIX_BYTES:
            start = at + PREFIX_BYTES
            length = _length(data, at)
            if end - start < length:
                break
            at = start + length
            messages.append(data[start:at])
        if at < end:
            self._partial = bytearray(data[at:])
        return messages

    def _is_whole(self) -> bool:
        partial = self._partial
        return len(partial) >= PREFIX_BYTES and len(partial) - PREFIX_BYTES >= _length(partial, 0)


def _length(data: bytes | bytearray, at: int) -> int:
    is_compressed, length = _PREFIX.unpack_from(data, at)
    if is_compressed:
        raise BadFrame("a message is compressed, but compression was not negotiated")
    if length > limits.FABRIC_FRAME_BYTES_MAX:
        raise BadFrame(f"a message of {length} bytes is too long")
    return int(length)
