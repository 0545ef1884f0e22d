"""The request and response types for stream operations on a partition's leader.

They are passed as objects to a local leader, and encoded as arrays for a remote one. To stay
compatible with other releases, add new fields only at the end.
"""

import msgspec

from perdure.engine.commands.stream_commands import Producer, StreamResult
from perdure.engine.tables.streams import ForkOrigin, StreamPart, StreamRewrite

START = StreamRewrite(0, 0)
"""The offset at the beginning of every stream."""


class Create(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """Creates a stream. See ``CreateStream`` for the fields."""

    name: str
    content_type: str
    lifetime_ms: int = 0
    expires_at_ms: int = 0
    payload: bytes = b""
    count: int = 0
    is_closed: bool = False
    origin: ForkOrigin | None = None


class Write(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Appends to a stream or closes it. Most fields are documented in ``StreamAppend``."""

    name: str
    content_type: str
    payload: bytes
    count: int
    producer: Producer | None = None
    sequence: str = ""
    closes: bool = False
    # The attempt's token, which authorizes writes to its invocation's streams.
    token: str = ""
    chunk: str = ""
    tries: int = 0
    edition: str = ""
    # Creates the stream with the given content type, leaving an existing stream unchanged.
    is_create: bool = False
    # True if a built-in service is writing on the invocation's behalf, which needs no token.
    is_internal: bool = False


class Delete(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Deletes a stream. Its content is retained as long as forks depend on it."""

    name: str


class Read(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Reads up to ``bytes_max`` bytes, starting at an offset."""

    name: str
    # None starts at the end of the stream.
    at: StreamRewrite | None
    bytes_max: int
    # How long to wait if no content is available yet.
    wait_ms: int = 0
    # If content before the offset has changed, rewind the reader instead of rejecting the read.
    rewinds: bool = False


class Describe(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Requests a stream's properties, without extending its TTL."""

    name: str
    # An attempt's token, as in ``Write``, for a caller that has no other authorization.
    token: str = ""


class ReadInherited(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Reads the content that a forked stream inherits from the original.

    ``name`` identifies the original stream. Unlike ``Read``, this request works even after the
    original has been deleted.
    """

    name: str
    position: int
    end: int
    bytes_max: int


class List(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Lists a partition's streams by name prefix, one page at a time.

    If ``prefix`` is an invocation ID, the result lists that invocation's streams.
    """

    prefix: str
    after: str
    limit: int


class ReadGrowth(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Asks a partition which followed streams have changed since the previous request.

    ``follower`` is the key of the subscription that follows the streams.
    """

    partition: int
    follower: str
    # The remaining fields echo the previous ``StreamChanges`` response, if there was one.
    feed: int = 0
    number: int = 0
    after: str = ""


Request = Create | Write | Delete | Read | Describe | ReadInherited | List | ReadGrowth


class StreamSummary(msgspec.Struct, frozen=True, array_like=True):
    """An entry in a stream listing. Timestamps that don't apply are 0."""

    name: str
    content_type: str
    # The number of messages in a JSON stream, or of bytes in any other.
    length: int
    size: int
    is_closed: bool
    created_at_ms: int
    written_at_ms: int
    expires_at_ms: int
    outcome: str


class GrownStream(msgspec.Struct, frozen=True, array_like=True):
    """A changed stream and its end offset, which is None if the stream was deleted."""

    name: str
    end: StreamRewrite | None


class StreamChanges(msgspec.Struct, frozen=True, array_like=True):
    """The response to ``ReadGrowth``: the changed streams, and a cursor for the next request."""

    # Identifies the leader's in-memory change feed. ``number`` is the position within that feed.
    feed: int
    number: int
    streams: list[GrownStream]
    # True for a full listing instead of a delta. A leader only knows its own term's changes.
    is_list: bool = False
    # If not empty, the listing continues after this stream.
    after: str = ""


_GROWTH = msgspec.msgpack.Decoder(StreamChanges).decode
_SUMMARIES = msgspec.msgpack.Decoder(list[StreamSummary]).decode


WAITING = "waiting"


class StreamResponse(msgspec.Struct, frozen=True, array_like=True):
    """The leader's response to any stream request."""

    result: int
    content_type: str = ""
    # The offset just after the content that was read or written.
    at: StreamRewrite = START
    # True if no more content will ever follow.
    is_closed: bool = False
    # True if no more content is available at the moment.
    is_end: bool = False
    # The position at which ``payload`` starts.
    begin: int = 0
    payload: bytes = b""
    # The number of messages or bytes that the reader must truncate its copy to, or -1.
    rewound: int = -1
    # Set if the content at this offset is inherited, and must be read from another stream.
    part: StreamPart | None = None
    # The invocation's outcome, or ``WAITING`` between two attempts.
    outcome: str = ""
    lifetime_ms: int = 0
    expires_at_ms: int = 0
    # The producer's most recent epoch and sequence number.
    epoch: int = 0
    sequence: int = 0

    def summaries(self) -> list[StreamSummary]:
        """Decodes the payload of a response to ``List``."""
        return _SUMMARIES(self.payload)

    def growth(self) -> StreamChanges:
        """Decodes the payload of a response to ``ReadGrowth``."""
        return _GROWTH(self.payload)

    @property
    def is_done(self) -> bool:
        return self.result == StreamResult.DONE


_ENCODE = msgspec.msgpack.Encoder().encode
_DECODE_REQUEST = msgspec.msgpack.Decoder(Request).decode
_DECODE_RESPONSE = msgspec.msgpack.Decoder(StreamResponse).decode


def encode(value: Request | StreamResponse | StreamChanges | list[StreamSummary]) -> bytes:
    return _ENCODE(value)


def decode_request(data: bytes) -> Request:
    """Decodes a request from another node.

    Raises:
        msgspec.DecodeError: The request uses a newer release's format.
    """
    request: Request = _DECODE_REQUEST(data)
    return request


def decode_response(data: bytes) -> StreamResponse:
    """Decodes a response from another node.

    Raises:
        msgspec.DecodeError: The response uses a newer release's format.
    """
    response: StreamResponse = _DECODE_RESPONSE(data)
    return response
