"""Streams: text and messages that are read while they are written.

| table | key | row |
| --- | --- | --- |
| ``streams`` | ``stream_key`` | ``Stream`` |
| ``stream_items`` | number of the stream, position after the item | ``StreamItem`` |
| ``stream_writers`` | number of the stream, kind and name | ``StreamWriter`` |

A stream has a number, which is never used again in its partition. So a stream that is recreated
under an old name shares no row with the old one, and rows that are written together are next to
each other.

Positions count what lies before them: messages if the content type is JSON, else bytes.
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
"""Key in ``sequences`` of the number of the newest stream."""
FREE_STREAM_COUNT = b"streams"
"""Key in ``sequences`` of the number of free-standing streams."""

STREAMS_SERVICE = "perdure.Streams"
"""The built-in service that appends on behalf of its caller."""
CALL_EDITION = "call"
"""The edition of appends that come from calls to ``perdure.Streams``."""
CALL_CHUNK = ";"
"""Precedes the call's id in the chunk of such an item. A piece's name can't start with it."""

_STEP_CHUNK = re.compile(r"@([0-9]{1,20})\.[0-9]+\Z")
_INVOCATION = b"i"
_FREE = b"s"
_KEY_BYTES_MAX = 240
_HASH_BYTES = 32
_INVOCATION_TEXT = 38
_POSITION_MAX = (1 << 64) - 1
ITEM_OVERHEAD_BYTES = 32
"""Bytes that an item counts besides its payload."""


class StreamRewrite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change of text that was there already: it begins at ``position``.

    Numbers grow with time, also from one stream to a later one of the same name. The first break of
    a stream is its creation.
    """

    number: int
    position: int


class StreamPart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The text of another stream from the end of the previous part up to ``end``."""

    stream: str
    end: int


class ForkOrigin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The source of a fork, as the request names it.

    ``at``: None for the source's end. ``further``: messages or bytes after it that belong to the
    fork, too.
    """

    source: str
    at: StreamRewrite | None
    further: int


class StreamState(IntEnum):
    """``FORKING``: the source has not answered. ``DELETED``: forks still read the stream."""

    OPEN = 0
    CLOSED = 1
    FORKING = 2
    DELETED = 3


class StreamSpec(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Properties that are fixed when a stream is made. Times are milliseconds, or 0 if unset.

    ``lifetime_ms``: how long it is kept after it was last read or written. ``accepted_lsn``: that
    of the invocation that it belongs to, or 0.

    An invocation's stream outlives its runs. ``first_run`` is the number of the oldest run whose
    steps a rerun can still discard, or None before apply version 7. Everything before the position
    ``settled`` was published before the invocation last continued as new, and is final.
    """

    name: str
    number: int
    content_type: str
    created_at_ms: int
    lifetime_ms: int = 0
    expires_at_ms: int = 0
    inherited: tuple[StreamPart, ...] = ()
    origin: ForkOrigin | None = None
    accepted_lsn: int = 0
    first_run: int | None = None
    settled: int = 0


class Stream(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stream and how far it is.

    Items have the positions from ``first`` to ``tail``. What lies before is inherited, or was
    dropped. ``size``: bytes of the items, with an overhead for each. ``attempt``: the latest
    attempt of the invocation that has written. ``outcome``: how the invocation ended.
    ``lost_epoch``: the partition's last loss of records before the last change.
    """

    spec: StreamSpec
    breaks: tuple[StreamRewrite, ...]
    first: int
    tail: int
    size: int
    written_at_ms: int
    state: int = StreamState.OPEN
    last_sequence: str = ""
    fork_count: int = 0
    attempt: int = 0
    outcome: str = ""
    lost_epoch: int = 0

    @property
    def is_json(self) -> bool:
        return self.spec.content_type == JSON


class StreamItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The content of one append: ``count`` messages, separated by commas, or bytes.

    ``chunk`` is its piece. It also identifies the command that published it, if that is a step of
    perdure's SDK (see ``step_of_chunk``) or a call (see ``CALL_CHUNK``).
    """

    payload: bytes
    count: int
    chunk: str = ""

    @property
    def size(self) -> int:
        """Bytes that the item counts: its payload, and its key and fields on disk."""
        return len(self.payload) + ITEM_OVERHEAD_BYTES


class StreamWriter(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A producer with its epoch and its last sequence number, a piece, or a fork.

    For a piece: the latest attempt and try that have written it, and the position where it begins.
    ``edition``: the writer's own name for the try, if it may go on in a later attempt.
    """

    epoch: int
    sequence: int
    tries: int = 0
    edition: str = ""


def media_type(content_type: str) -> str:
    """Returns a content type without its parameters. Those may differ between appends."""
    return content_type.partition(";")[0].rstrip()


def split_stream_name(name: str) -> tuple[InvocationId, str] | None:
    """Returns the invocation that a stream belongs to, and the rest of its name, or None."""
    if not name.startswith("inv_") or name[_INVOCATION_TEXT:][:1] not in ("", "/"):
        return None
    try:
        return parse_invocation_id(name[:_INVOCATION_TEXT]), name[_INVOCATION_TEXT + 1 :]
    except IdError:
        return None


@lru_cache(maxsize=4096)
def stream_partition_key(name: str) -> int:
    """Returns the partition key of a stream: that of its invocation, or a hash of its name."""
    owner = split_stream_name(name)
    return partition_key_of(owner[0]) if owner is not None else hash_parts("stream", name)


@lru_cache(maxsize=4096)
def stream_key(name: str) -> bytes:
    """Returns the key of a stream. Those of an invocation are next to each other."""
    owner = split_stream_name(name)
    if owner is None:
        return _FREE + _fitted(name.encode(), _KEY_BYTES_MAX)
    return invocation_streams(owner[0]) + _fitted(owner[1].encode(), _KEY_BYTES_MAX)


def invocation_streams(invocation: InvocationId) -> bytes:
    """Returns the common prefix of the keys of an invocation's streams. It is that of the main one,
    too."""
    return _INVOCATION + invocation_key(invocation)


def free_streams(prefix: str) -> bytes:
    """Returns where the keys of free-standing streams begin whose names have a prefix."""
    return _FREE + prefix.encode()[: _KEY_BYTES_MAX - _HASH_BYTES]


def free_stream_name(key: bytes) -> str | None:
    """Returns the name of a free-standing stream with a key.

    None: the stream belongs to an invocation, or the key has only a part of a long name.
    """
    if not key.startswith(_FREE) or len(key) > _KEY_BYTES_MAX:
        return None
    return key[len(_FREE) :].decode()


@lru_cache(maxsize=4096)
def stream_group(number: int) -> bytes:
    """Returns the group of a stream's items and writers."""
    return number.to_bytes(8)


def position_suffix(position: int) -> bytes:
    """Returns the suffix of the item that ends at a position."""
    return (position if position < _POSITION_MAX else _POSITION_MAX).to_bytes(8)


@lru_cache(maxsize=4096)
def producer_suffix(attempt: int, producer: str) -> bytes:
    """Returns the suffix of a producer. Each attempt of an invocation has its own producers."""
    return b"p" + attempt.to_bytes(8) + _fitted(producer.encode(), _KEY_BYTES_MAX)


def chunk_suffix(chunk: str) -> bytes:
    return b"q" + _fitted(chunk.encode(), _KEY_BYTES_MAX)


def step_of_chunk(chunk: str) -> tuple[int, int] | None:
    """Returns the run number and completion id that the SDK's ``StepPieces`` put in a name."""
    match = _STEP_CHUNK.search(chunk)
    return divmod(int(match[1]), 1 << 32) if match is not None else None


def discarded_call_suffix(call: str) -> bytes:
    """Returns the suffix that marks a call as discarded by a rerun, in the main stream."""
    return b"d" + _fitted(call.encode(), _KEY_BYTES_MAX)


def is_attempt_producer(suffix: bytes) -> bool:
    """Returns whether a suffix belongs to a producer other than a call to ``perdure.Streams``."""
    return suffix.startswith(b"p") and not suffix.startswith(producer_suffix(0, "inv_"))


def fork_suffix(fork: str, number: int) -> bytes:
    return b"f" + number.to_bytes(8) + _fitted(fork.encode(), _KEY_BYTES_MAX)


def _fitted(encoded: bytes, capacity: int) -> bytes:
    if len(encoded) < capacity:
        return encoded
    return encoded[: capacity - _HASH_BYTES] + hashlib.sha256(encoded).digest()
