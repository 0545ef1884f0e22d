"""Decodes and acknowledges a handler's stream writes.

Each write arrives in a frame called a *publication*. These frames share the attempt's connection
with the messages of the service protocol.
"""

import msgspec

from perdure.core.errors import AttemptError
from perdure.proto.frames import HEADER_BYTES, REQUESTED_ACK, Frame, MessageType, encode_frame
from perdure.proto.stream_frames import Publication, Stored, decode_publication, encode


class ReceivedPublication(msgspec.Struct, frozen=True):
    """A handler's request to append messages to a stream, as decoded from one frame."""

    content: Publication
    # Whether the service requested a confirmation.
    is_awaited: bool
    # The size of the frame in bytes, including its header.
    size: int


def parse_publication(frame: Frame) -> ReceivedPublication:
    """Decodes a handler's request to append to a stream.

    Raises:
        AttemptError: The frame is malformed.
    """
    try:
        content = decode_publication(frame.payload)
    except msgspec.DecodeError as error:
        raise AttemptError(f"a publication can't be decoded: {error}") from error
    size = HEADER_BYTES + len(frame.payload)
    return ReceivedPublication(content, frame.flags & REQUESTED_ACK != 0, size)


def confirm(publication: ReceivedPublication, is_stored: bool) -> bytes:
    """Returns the frame that tells the service whether a publication was stored."""
    content = publication.content
    return encode_frame(
        MessageType.STORED, encode(Stored(content.number, content.sequence, not is_stored))
    )
