"""The tables for streams, whose content can be read while it is being written.

| table | key | row |
| --- | --- | --- |
| ``streams`` | ``stream_key`` | ``Stream`` |
| ``stream_items`` | stream number, end position of the item | ``StreamItem`` |
| ``stream_writers`` | stream number, kind and name | ``StreamWriter`` |

Each new stream gets a number that its partition never reuses. A recreated stream therefore shares
no rows with its predecessor. Keying by number also keeps rows adjacent if they are written
together.

Positions are measured in messages for JSON streams, and in bytes for all others.
"""

import hashlib
import re
from enum import IntEnum
from functools import lru_cache

import msgspec

from perdure.core.hashing import hash_parts
from perdure.core.ids import IdError, InvocationId, parse_invocation_id, partition_key_of
from perdure.engine.tables.keys import invocation_key

JSON = "application/json"
STREAM_COUNTER = b"stream"
"""The key in ``sequences`` that stores the latest stream number."""
FREE_STREAM_COUNT = b"streams"
"""The key in ``sequences`` that counts standalone streams, which belong to no invocation."""

STREAMS_SERVICE = "perdure.Streams"
"""The built-in service that handlers call to append to a stream."""
CALL_EDITION = "call"
"""The ``StreamAppend.edition`` value that marks an append as made through ``perdure.Streams``."""
CALL_CHUNK = ";"
"""The chunk name prefix for appends made through ``perdure.Streams``. The call's id follows it.

User-defined chunk names can't start with this character.
"""

_STEP_CHUNK = re.compile(r"@([0-9]{1,20})\.[0-9]+\Z")
_INVOCATION = b"i"
_FREE = b"s"
_KEY_BYTES_MAX = 240
_HASH_BYTES = 32
_INVOCATION_TEXT = 38
_POSITION_MAX = (1 << 64) - 1
ITEM_OVERHEAD_BYTES = 32
"""The number of bytes that each item adds to a stream's size, on top of its payload."""


class StreamRewrite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Records a *break*, which is a change to a stream's existing content from ``position`` on.

    Break numbers increase over time, even across streams that reuse a name. A stream's first break
    marks its creation.
    """

    number: int
    position: int


class StreamPart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A range of content that a forked stream inherits from another stream.

    Only the end position is stored. A fork's first range starts at 0, and each later range starts
    where the previous one ends.
    """

    stream: str
    end: int


class ForkOrigin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The source stream and position that a client requested for a fork."""

    source: str
    # The offset to fork at, or None for the end of the source.
    at: StreamRewrite | None
    # The number of additional messages or bytes to inherit after that offset.
    further: int


class StreamState(IntEnum):
    OPEN = 0
    CLOSED = 1
    # The fork is waiting for its source to respond.
    FORKING = 2
    # The stream was deleted, but is retained for its forks.
    DELETED = 3


class StreamSpec(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stream's identity and settings. Times are in milliseconds, or 0 if unset."""

    name: str
    number: int
    content_type: str
    created_at_ms: int
    # How long the stream is retained after it was last read or written.
    lifetime_ms: int = 0
    expires_at_ms: int = 0
    inherited: tuple[StreamPart, ...] = ()
    origin: ForkOrigin | None = None
    # The accepted LSN of the owning invocation, or 0 for a standalone stream.
    accepted_lsn: int = 0
    # An invocation's stream outlives its runs. This is the oldest run whose steps a rerun can still
    # discard, or None before apply version 7.
    first_run: int | None = None
    # Content before this position was published before the last ``continue_as_new``, and is final.
    settled: int = 0


class Stream(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The current state of a stream."""

    spec: StreamSpec
    breaks: tuple[StreamRewrite, ...]
    # Items occupy positions [first, tail). Earlier content is inherited or has been trimmed.
    first: int
    tail: int
    # The total size of the items in bytes, including their overhead.
    size: int
    written_at_ms: int
    state: int = StreamState.OPEN
    last_sequence: str = ""
    fork_count: int = 0
    # The latest invocation attempt that wrote to the stream.
    attempt: int = 0
    # How the owning invocation ended.
    outcome: str = ""
    # The partition's ``lost_epoch`` when the stream last changed.
    lost_epoch: int = 0

    @property
    def is_json(self) -> bool:
        return self.spec.content_type == JSON


class StreamItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The content that one append added to a stream.

    In a JSON stream, ``payload`` holds ``count`` comma-separated messages. In any other stream, it
    holds ``count`` bytes.
    """

    payload: bytes
    count: int
    # The chunk's name. It also identifies the publisher, if that is a step in perdure's SDK (see
    # ``step_of_chunk``) or a call (see ``CALL_CHUNK``).
    chunk: str = ""

    @property
    def size(self) -> int:
        """The item's approximate size in bytes, including its key and metadata."""
        return len(self.payload) + ITEM_OVERHEAD_BYTES


class StreamWriter(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A row in the ``stream_writers`` table, which describes one of the following:

    - The last sequence number of a producer (a writer that numbers its appends), to detect
      duplicates.
    - The attempt that owns a chunk, to reject appends from older attempts.
    - A fork, or a call that a rerun discarded. These rows are only markers.
    """

    # A producer's epoch, or the latest invocation attempt that wrote a chunk.
    epoch: int
    # A producer's last sequence number, or a chunk's start position.
    sequence: int
    # For a chunk, the latest ``StreamAppend.tries``.
    tries: int = 0
    # For a chunk, the latest ``StreamAppend.edition``. For a producer, the name of its chunk.
    edition: str = ""


def media_type(content_type: str) -> str:
    """Normalizes a content type for comparison by stripping parameters such as ``charset``."""
    return content_type.partition(";")[0].rstrip()


def split_stream_name(name: str) -> tuple[InvocationId, str] | None:
    """Splits a stream name such as ``inv_1…/logs`` into the invocation id and ``logs``.

    Returns None if the stream doesn't belong to an invocation.
    """
    if not name.startswith("inv_") or name[_INVOCATION_TEXT:][:1] not in ("", "/"):
        return None
    try:
        return parse_invocation_id(name[:_INVOCATION_TEXT]), name[_INVOCATION_TEXT + 1 :]
    except IdError:
        return None


@lru_cache(maxsize=4096)
def stream_partition_key(name: str) -> int:
    """Returns the partition key that determines where a stream is stored.

    An invocation's streams are stored with the invocation. Other streams are hashed by name.
    """
    owner = split_stream_name(name)
    return partition_key_of(owner[0]) if owner is not None else hash_parts("stream", name)


@lru_cache(maxsize=4096)
def stream_key(name: str) -> bytes:
    """Returns a stream's table key. An invocation's streams have adjacent keys."""
    owner = split_stream_name(name)
    if owner is None:
        return _FREE + _fitted(name.encode(), _KEY_BYTES_MAX)
    return invocation_streams(owner[0]) + _fitted(owner[1].encode(), _KEY_BYTES_MAX)


def invocation_streams(invocation: InvocationId) -> bytes:
    """Returns the key prefix shared by an invocation's streams.

    The prefix alone is the key of the main stream.
    """
    return _INVOCATION + invocation_key(invocation)


def free_streams(prefix: str) -> bytes:
    """Returns the key prefix for finding standalone streams whose names start with ``prefix``.

    A standalone stream belongs to no invocation. A very long ``prefix`` is truncated, so the result
    may match other names too.
    """
    return _FREE + prefix.encode()[: _KEY_BYTES_MAX - _HASH_BYTES]


def free_stream_name(key: bytes) -> str | None:
    """Recovers a standalone stream's name from its key.

    Returns None if the stream belongs to an invocation, or if the name was truncated.
    """
    if not key.startswith(_FREE) or len(key) > _KEY_BYTES_MAX:
        return None
    return key[len(_FREE) :].decode()


@lru_cache(maxsize=4096)
def stream_group(number: int) -> bytes:
    """Returns a stream's key prefix in the ``stream_items`` and ``stream_writers`` tables."""
    return number.to_bytes(8)


def position_suffix(position: int) -> bytes:
    """Returns the key suffix for the item ending at ``position``."""
    return min(position, _POSITION_MAX).to_bytes(8)


@lru_cache(maxsize=4096)
def producer_suffix(attempt: int, producer: str) -> bytes:
    """Returns a producer's key suffix in the ``stream_writers`` table.

    A producer is a writer that numbers its appends so that duplicates can be detected. The suffix
    includes ``attempt``, so each attempt has its own sequence numbers.
    """
    return b"p" + attempt.to_bytes(8) + _fitted(producer.encode(), _KEY_BYTES_MAX)


def chunk_suffix(chunk: str) -> bytes:
    return b"q" + _fitted(chunk.encode(), _KEY_BYTES_MAX)


def step_of_chunk(chunk: str) -> tuple[int, int] | None:
    """Returns the run number and completion id of the step that wrote a chunk.

    The SDK encodes both in the chunk's name. Returns None if the name doesn't contain them.
    """
    match = _STEP_CHUNK.search(chunk)
    return divmod(int(match[1]), 1 << 32) if match is not None else None


def discarded_call_suffix(call: str) -> bytes:
    """Returns the key suffix that marks a call as discarded by a rerun.

    The marker blocks any append that a discarded ``perdure.Streams`` call still has in flight.
    It is stored in the ``stream_writers`` table, under the invocation's main stream.
    """
    return b"d" + _fitted(call.encode(), _KEY_BYTES_MAX)


def is_attempt_producer(suffix: bytes) -> bool:
    """Returns whether a ``stream_writers`` key suffix belongs to a producer that appends directly.

    A handler's attempt is one such producer. A call to the ``perdure.Streams`` service is not.
    """
    return suffix.startswith(b"p") and not suffix.startswith(producer_suffix(0, "inv_"))


def fork_suffix(fork: str, number: int) -> bytes:
    return b"f" + number.to_bytes(8) + _fitted(fork.encode(), _KEY_BYTES_MAX)


def _fitted(encoded: bytes, capacity: int) -> bytes:
    if len(encoded) < capacity:
        return encoded
    return encoded[: capacity - _HASH_BYTES] + hashlib.sha256(encoded).digest()
