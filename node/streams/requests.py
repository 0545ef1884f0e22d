"""Requests for the leader of a stream's partition, and its answer. Pure.

They stay objects if the leader is on this node. Others get them encoded, so fields are only
appended.
"""

import msgspec

from perdure.engine.commands.stream_commands import Producer, StreamResult
from perdure.engine.tables.streams import ForkOrigin, StreamPart, StreamRewrite

START = StreamRewrite(0, 0)
"""The offset at the beginning of every stream."""


class Create(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """Makes a stream: see ``CreateStream``."""

    name: str
    content_type: str
    lifetime_ms: int = 0
    expires_at_ms: int = 0
    payload: bytes = b""
    count: int = 0
    is_closed: bool = False
    origin: ForkOrigin | None = None


class Write(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Appends to a stream, or closes it: see ``StreamAppend``.

    ``token``: that of an attempt, for streams of its invocation. ``is_create``: the stream may have
    any type, and isn't changed if it exists. ``is_internal``: a built-in service writes for the
    invocation, and needs no token.
    """

    name: str
    content_type: str
    payload: bytes
    count: int
    producer: Producer | None = None
    sequence: str = ""
    closes: bool = False
    token: str = ""
    chunk: str = ""
    tries: int = 0
    edition: str = ""
    is_create: bool = False
    is_internal: bool = False


class Delete(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Deletes a stream, or keeps it for its forks only."""

    name: str


class Read(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Reads up to ``bytes_max`` bytes from an offset on.

    ``at`` None: from the end. ``wait_ms``: how long to wait for text if there is none. ``rewinds``:
    if text before the offset is another one now, the reader goes back, instead of a refusal.
    """

    name: str
    at: StreamRewrite | None
    bytes_max: int
    wait_ms: int = 0
    rewinds: bool = False


class Describe(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Asks for the properties of a stream. That doesn't count as a read.

    ``token``: as in ``Write``, for an attempt that has no other right.
    """

    name: str
    token: str = ""


class ReadInherited(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Reads a part of a stream for its fork, even if the stream was deleted."""

    name: str
    position: int
    end: int
    bytes_max: int


class List(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Asks a partition for its streams whose names begin with a prefix, after a certain name.

    With the id of an invocation as prefix, it returns the streams of the invocation.
    """

    prefix: str
    after: str
    limit: int


class ReadGrowth(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Asks a partition which streams of a follower have changed since it asked last.

    ``feed`` and ``number``: those of the last answer, or 0. ``after``: that of the last answer, if
    it was a part of a list.
    """

    partition: int
    follower: str
    feed: int = 0
    number: int = 0
    after: str = ""


Request = Create | Write | Delete | Read | Describe | ReadInherited | List | ReadGrowth


class StreamSummary(msgspec.Struct, frozen=True, array_like=True):
    """A stream in a list. ``length``: messages or bytes. Times are milliseconds, or 0."""

    name: str
    content_type: str
    length: int
    size: int
    is_closed: bool
    created_at_ms: int
    written_at_ms: int
    expires_at_ms: int
    outcome: str


class GrownStream(msgspec.Struct, frozen=True, array_like=True):
    """A stream that has changed, and its end. None: it was deleted."""

    name: str
    end: StreamRewrite | None


class StreamChanges(msgspec.Struct, frozen=True, array_like=True):
    """The streams of a follower that have changed.

    ``is_list``: these are all that there are, instead of the changes. The leader has only those of
    its own term. ``after``: the list continues after this stream.
    """

    feed: int
    number: int
    streams: list[GrownStream]
    is_list: bool = False
    after: str = ""


_GROWTH = msgspec.msgpack.Decoder(StreamChanges).decode
_SUMMARIES = msgspec.msgpack.Decoder(list[StreamSummary]).decode


WAITING = "waiting"


class StreamResponse(msgspec.Struct, frozen=True, array_like=True):
    """The leader's answer to any request.

    - ``at``: the offset after what was read or written.
    - ``begin``: the position of ``payload``. ``is_end``: nothing follows it now.
    - ``is_closed``: nothing will ever follow. ``outcome``: how the invocation ended; ``WAITING`` if
      an attempt is over, and the next one hasn't begun.
    - ``rewound``: the reader keeps only so many messages or bytes; -1: all that it has.
    - ``part``: the text at this offset is inherited, and has to be read there.
    - ``epoch``, ``sequence``: the last ones of the producer.
    """

    result: int
    content_type: str = ""
    at: StreamRewrite = START
    is_closed: bool = False
    is_end: bool = False
    begin: int = 0
    payload: bytes = b""
    rewound: int = -1
    part: StreamPart | None = None
    outcome: str = ""
    lifetime_ms: int = 0
    expires_at_ms: int = 0
    epoch: int = 0
    sequence: int = 0

    def summaries(self) -> list[StreamSummary]:
        """Returns the streams in an answer to ``List``."""
        return _SUMMARIES(self.payload)

    def growth(self) -> StreamChanges:
        """Returns the streams in an answer to ``ReadGrowth``."""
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
    """Returns a request of another node.

    Raises:
        msgspec.DecodeError: a later release sent it.
    """
    request: Request = _DECODE_REQUEST(data)
    return request


def decode_response(data: bytes) -> StreamResponse:
    """Returns the answer of another node.

    Raises:
        msgspec.DecodeError: a later release sent it.
    """
    response: StreamResponse = _DECODE_RESPONSE(data)
    return response
