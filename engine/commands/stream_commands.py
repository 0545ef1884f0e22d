"""The commands that modify streams, with their outcomes and actions.

The commands belong to the ``Command`` union in ``commands.py``. The code that applies them is in
``streams/streams.py`` and ``streams/forks.py``.
"""

from enum import IntEnum

import msgspec

from perdure.engine.tables.streams import ForkOrigin, Stream, StreamPart, StreamRewrite


class CreateStream(msgspec.Struct, frozen=True, array_like=True, tag=44, gc=False):
    """Creates a stream, unless one with this name already exists."""

    name: str
    content_type: str
    lifetime_ms: int = 0
    expires_at_ms: int = 0
    # The first item, which consists of ``count`` messages or bytes.
    payload: bytes = b""
    count: int = 0
    is_closed: bool = False
    # Set for a fork, which inherits any unset properties from its source.
    origin: ForkOrigin | None = None
    # The accepted LSN of the owning invocation, or 0 for a standalone stream.
    accepted_lsn: int = 0


class Producer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies an append, so that retries can be deduplicated.

    ``name`` identifies the writer. Sequence numbers restart at 0 when the writer raises ``epoch``.
    """

    name: str
    epoch: int
    sequence: int


class Opening(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The settings for creating a stream when an invocation first appends to it."""

    name: str
    content_type: str


class StreamAppend(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Appends ``count`` messages or bytes to a stream, closes the stream, or both."""

    # The stream's key.
    stream: bytes
    # The stream's number, or 0 if ``opens`` is set.
    number: int
    payload: bytes
    count: int
    producer: Producer | None = None
    # If set, this must sort after the ``sequence`` of all earlier appends.
    sequence: str = ""
    closes: bool = False
    # The invocation attempt that is writing, if the stream belongs to an invocation.
    attempt: int = 0
    # The name of the chunk being written.
    chunk: str = ""
    # How many times the attempt has started writing this chunk.
    tries: int = 0
    # Identifies this version of the chunk, so that the next attempt can continue it.
    edition: str = ""
    # Set if the stream may not exist yet.
    opens: Opening | None = None
    # The run that the attempt belongs to, or 0.
    accepted_lsn: int = 0


class Extension(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Adds more data to a chunk that was started by a ``StreamAppend``.

    An extension is smaller than a full ``StreamAppend`` and needs fewer checks, which halves the
    cost. No attempt number is needed, because the leader proposes all of an attempt's appends
    before starting the next attempt.
    """

    stream: bytes
    # The original append's ``edition``, which is also the name of its producer (at epoch 0).
    writer: str
    sequence: int
    payload: bytes
    count: int


class Publish(msgspec.Struct, frozen=True, array_like=True, tag=45, gc=False):
    """Writes to a partition's streams, applying ``appends`` first and then ``extensions``.

    The outcome is ``Published``.
    """

    appends: tuple[StreamAppend, ...]
    extensions: tuple[Extension, ...] = ()


class DeleteStream(msgspec.Struct, frozen=True, array_like=True, tag=46, gc=False):
    """Deletes a stream."""

    name: str
    # The expected stream number, or 0 to match any stream with this name.
    number: int = 0


class TrimStream(msgspec.Struct, frozen=True, array_like=True, tag=47, gc=False):
    """Deletes the stream items that end at or before ``position``."""

    name: str
    number: int
    position: int


class ForkStream(msgspec.Struct, frozen=True, array_like=True, tag=48, gc=False):
    """Asks a source stream to register a new fork. The reply is a ``ForkDecision``."""

    fork: str
    # The fork's stream number.
    number: int
    origin: ForkOrigin
    # Empty if the fork inherits the source's content type.
    content_type: str


class ForkDecision(msgspec.Struct, frozen=True, array_like=True, tag=49, gc=False):
    """The reply to ``ForkStream``, with the properties and content that the fork inherits.

    The fork is created only if ``result`` is ``StreamResult.DONE``.
    """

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
    """Tells a source stream to stop retaining data for a deleted fork."""

    source: str
    fork: str
    number: int


StreamCommand = (
    CreateStream | Publish | DeleteStream | TrimStream | ForkStream | ForkDecision | ReleaseFork
)
StreamMessage = ForkStream | ForkDecision | ReleaseFork


class StreamResult(IntEnum):
    """The result of a stream request. The values are sent between nodes and must not change."""

    DONE = 0
    DUPLICATE = 1  # The producer already sent this, or the stream was already closed.
    EXISTS = 2  # The stream exists with the same properties.
    FORKING = 3  # The fork is waiting for its source to respond.
    MISSING = 4
    DELETED = 5  # The stream was deleted, but is retained for its forks.
    CLOSED = 6
    TAKEN = 7  # The stream exists with different properties.
    STALE_EPOCH = 8
    EPOCH_START = 9  # A new epoch must start at sequence number 0.
    SEQUENCE_GAP = 10
    SEQUENCE_OLD = 11
    STALE_ATTEMPT = 12
    OTHER_TYPE = 13
    BAD_OFFSET = 14
    STILL_OPEN = 15  # An invocation's stream can be forked only after it has closed.


class StreamOutcome(msgspec.Struct, frozen=True):
    """The outcome of a command for one stream, including the stream's current state."""

    result: StreamResult
    stream: Stream | None = None
    # The producer's latest epoch and sequence number.
    epoch: int = 0
    sequence: int = 0


class Published(msgspec.Struct, frozen=True):
    """The outcome of ``Publish``: one ``StreamOutcome`` per append or extension, in order."""

    outcomes: tuple[StreamOutcome, ...]


class StreamChanged(msgspec.Struct, frozen=True):
    """Tells the leader to wake the readers of streams that have changed or been deleted."""

    streams: tuple[bytes, ...]


class ForkDecided(msgspec.Struct, frozen=True):
    """Notifies the leader that a source stream has accepted or rejected a fork."""

    stream: bytes
    result: StreamResult
