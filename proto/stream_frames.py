"""The protocol extension for publishing to streams over an attempt's existing connection.

These frames aren't part of the standard service protocol, so the server advertises them with a
header, and only to services that use perdure's SDK. Payloads are MessagePack. A publication is
acknowledged if its frame has the ``REQUESTED_ACK`` flag.
"""

import msgspec

HEADER = "x-perdure-stream-frames"
"""Advertises support for ``PUBLICATION`` frames. The value is the extension's version."""

VERSION = "1"


class Writer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies a producer of stream messages, and the stream that it writes to.

    It is sent only with the writer's first ``Publication`` in each attempt.
    """

    # Stays the same if the writer continues in a later attempt.
    id: str
    # The name of one of the invocation's streams, or empty for its main stream.
    stream: str = ""
    # The chunk being written, and how many times writing it has been started.
    piece: str = ""
    tries: int = 0


class Publication(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A batch of messages that a handler sends to the server, to be appended to a stream."""

    # Identifies the writer within this attempt.
    number: int
    # The writer's sequence number, which starts at 0 and continues across attempts.
    sequence: int
    # Comma-separated JSON values. An empty publication only requests an acknowledgement.
    messages: bytes
    writer: Writer | None = None


class Stored(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The server's acknowledgement of a writer's message batches.

    ``number`` identifies the writer, and ``sequence`` is the last batch being acknowledged.
    """

    number: int
    sequence: int
    # If true, the server accepts no more frames from this writer. The writer gets the reason when
    # it retries over HTTP.
    is_refused: bool = False


_ENCODE = msgspec.msgpack.Encoder().encode
_DECODE_PUBLICATION = msgspec.msgpack.Decoder(Publication).decode
_DECODE_STORED = msgspec.msgpack.Decoder(Stored).decode


def encode(message: Publication | Stored) -> bytes:
    return _ENCODE(message)


def decode_publication(payload: bytes) -> Publication:
    """Decodes the payload of a ``PUBLICATION`` frame.

    Raises:
        msgspec.DecodeError: The payload is malformed.
    """
    return _DECODE_PUBLICATION(payload)


def decode_stored(payload: bytes) -> Stored:
    """Decodes the payload of a ``STORED`` frame.

    Raises:
        msgspec.DecodeError: The payload is malformed.
    """
    return _DECODE_STORED(payload)
