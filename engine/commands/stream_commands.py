"""Commands that change streams, and what comes of them. ``commands.py`` lists them with all others.

``engine/streams/streams.py`` applies them, ``streams/forks.py`` those of forks.
"""

from enum import IntEnum

import msgspec

from perdure.engine.tables.streams import ForkOrigin, Stream, StreamPart, StreamRewrite


class CreateStream(msgspec.Struct, frozen=True, array_like=True, tag=44, gc=False):
    """Makes a stream, unless there is one of this name.

    ``payload`` is its first item, of ``count`` messages or bytes. A fork has an ``origin``, and
    takes from its source what is left empty here. ``accepted_lsn``: that of its invocation, or 0.
    """

    name: str
    content_type: str
    lifetime_ms: int = 0
    expires_at_ms: int = 0
    payload: bytes = b""
    count: int = 0
    is_closed: bool = False
    origin: ForkOrigin | None = None
    accepted_lsn: int = 0


class Producer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A producer, which numbers its requests. A new epoch begins with 0."""

    name: str
    epoch: int
    sequence: int


class Opening(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Name and content type of a stream that the first append of an invocation makes."""

    name: str
    content_type: str


class StreamAppend(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Appends ``count`` messages or bytes to the stream with a key and a number, or closes it.

    ``sequence``: a text that has to be greater than that of the last append with one. ``attempt``:
    the one that writes, for streams of invocations. ``chunk``: what it
    writes. ``tries``: how often it has begun that. ``edition``: the name of the try, which may go
    on in the next attempt. ``opens``: the stream may not exist
    yet, and ``number`` is 0. ``accepted_lsn``: the run to which the attempt belongs, or 0.
    """

    stream: bytes
    number: int
    payload: bytes
    count: int
    producer: Producer | None = None
    sequence: str = ""
    closes: bool = False
    attempt: int = 0
    chunk: str = ""
    tries: int = 0
    edition: str = ""
    opens: Opening | None = None
    accepted_lsn: int = 0


class Extension(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Appends further messages of a writer, which a ``StreamAppend`` has introduced.

    ``writer``: the edition of that append. It also names the producer, whose epoch is 0. The piece
    is the same. Fewer bytes and checks make this half as expensive. No number of an attempt is
    necessary: the leader proposes what an attempt publishes before the next attempt begins.
    """

    stream: bytes
    writer: str
    sequence: int
    payload: bytes
    count: int


class Publish(msgspec.Struct, frozen=True, array_like=True, tag=45, gc=False):
    """Appends to streams of a partition, in order: first ``appends``, then ``extensions``.

    The outcome is ``Published``.
    """

    appends: tuple[StreamAppend, ...]
    extensions: tuple[Extension, ...] = ()


class DeleteStream(msgspec.Struct, frozen=True, array_like=True, tag=46, gc=False):
    """Deletes a stream. ``number`` 0: whichever has the name."""

    name: str
    number: int = 0


class TrimStream(msgspec.Struct, frozen=True, array_like=True, tag=47, gc=False):
    """Drops the items of a stream that end at ``position`` or before."""

    name: str
    number: int
    position: int


class ForkStream(msgspec.Struct, frozen=True, array_like=True, tag=48, gc=False):
    """Message to the source of a fork: keep what the fork needs, and describe it.

    ``number``: that of the fork. ``content_type`` is empty if the fork takes that of its source.
    """

    fork: str
    number: int
    origin: ForkOrigin
    content_type: str


class ForkDecision(msgspec.Struct, frozen=True, array_like=True, tag=49, gc=False):
    """The source's answer to ``ForkStream``. Without ``result`` DONE, there will be no fork."""

    fork: str
    number: int
    source: str
    result: int
    content_type: str = ""
    lifetime_ms: int = 0
    expires_at_ms: int = 0
    breaks: tuple[StreamRewrite, ...] = ()
    inherited: tuple[StreamPart, ...] = ()


class ReleaseFork(msgspec.Struct, frozen=True, array_like=True, tag=50, gc=False):
    """Message to the source of a fork: the fork is gone."""

    source: str
    fork: str
    number: int


StreamCommand = (
    CreateStream | Publish | DeleteStream | TrimStream | ForkStream | ForkDecision | ReleaseFork
)
StreamMessage = ForkStream | ForkDecision | ReleaseFork


class StreamResult(IntEnum):
    """Result of a request. Nodes send the numbers to each other, so they keep their meaning."""

    DONE = 0
    DUPLICATE = 1  # the producer has sent this before, or the stream was closed before
    EXISTS = 2  # with the same properties
    FORKING = 3  # the source will answer
    MISSING = 4
    DELETED = 5  # forks still need it
    CLOSED = 6
    TAKEN = 7  # the stream has other properties
    STALE_EPOCH = 8
    EPOCH_START = 9  # a new epoch has to begin with 0
    SEQUENCE_GAP = 10
    SEQUENCE_OLD = 11
    STALE_ATTEMPT = 12
    OTHER_TYPE = 13
    BAD_OFFSET = 14
    STILL_OPEN = 15  # the stream of an invocation can be forked when it is closed


class StreamOutcome(msgspec.Struct, frozen=True):
    """Outcome of a command for one stream, with the stream as it is now.

    ``epoch`` and ``sequence`` are the producer's last ones.
    """

    result: StreamResult
    stream: Stream | None = None
    epoch: int = 0
    sequence: int = 0


class Published(msgspec.Struct, frozen=True):
    """Outcomes of a record's appends and extensions, in order."""

    outcomes: tuple[StreamOutcome, ...]


class StreamChanged(msgspec.Struct, frozen=True):
    """Streams were made, have grown, were closed or deleted: continue their readers."""

    streams: tuple[bytes, ...]


class ForkDecided(msgspec.Struct, frozen=True):
    """The source of a fork has answered."""

    stream: bytes
    result: StreamResult
