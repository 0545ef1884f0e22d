"""Base classes for messages between nodes, and their protobuf wire encoding.

A message is a frozen struct. Its ``tag`` is its field number in ``Envelope`` (see
proto/cluster/session.proto), and its fields mirror that field's protobuf type:

    class GetInfo(Request[Info], frozen=True, tag=0x0105):
        partition: int

The tag's high byte identifies the area: 0x01 for the log, 0x02 for membership, 0x03 for metadata,
0x04 for partitions, 0x06 for queries and 0x7f for tests.
"""

import zlib
from collections.abc import Iterator
from functools import cache
from typing import TYPE_CHECKING, Any, Generic, TypeVar, get_args

import msgspec

from perdure.cluster.protocol.log_types import Member, NodeId, Writer
from perdure.core import limits
from perdure.core.invariant import invariant

if TYPE_CHECKING:  # Protobuf is imported lazily, because a single node exchanges no messages.
    from perdure.cluster.protocol.protobuf_codec import Converter, Read


class Message(msgspec.Struct, frozen=True):
    """Base class for messages between nodes. Each subclass sets a unique ``tag``.

    A message is one-way unless it derives from ``Request``.
    """


R_co = TypeVar("R_co", covariant=True)


class Request(Message, Generic[R_co], frozen=True):
    """A message that expects a response. The type parameter is the response's class."""


M = TypeVar("M", bound=Message)


class Peer(Message, frozen=True, tag=0x0206):
    """Identifies the process at one end of a connection between nodes, and the disk that it uses.

    ``generation`` increases each time the node starts, and ``incarnation`` distinguishes processes
    that claim the same generation. Node 0 denotes a *guest*, a process that isn't a cluster member.
    A guest may send only requests that are explicitly open to guests.
    """

    node: NodeId
    generation: int
    incarnation: int
    storage_uuid: bytes

    @property
    def writer(self) -> Writer:
        return Writer(self.node, self.generation, self.incarnation)

    @property
    def member(self) -> Member:
        return Member(self.node, self.storage_uuid)


GUEST = NodeId(0)


class Part(Message, frozen=True, tag=3):
    """A chunk of a frame that is too large to send whole."""

    content: bytes
    is_last: bool


class Ping(Message, frozen=True, tag=4):
    """A keep-alive message, which shows the peer that an idle session still works."""

    # Announces that the sender accepts compressed frames for the rest of the session.
    accepts_deflated: bool = False
    # The sender, and the nodes to which it can relay. Empty if they haven't changed.
    neighbours: tuple[NodeId, ...] = ()


class Deflated(Message, frozen=True, tag=7):
    """A zlib-compressed frame."""

    content: bytes


class Credit(Message, frozen=True, tag=5):
    """A flow control message that increases a stream's send window by ``bytes``."""

    bytes: int


class StreamEnd(Message, frozen=True, tag=6):
    """The end of a message stream."""


class BadFrame(Exception):
    """A frame is malformed, and the connection must be closed."""


class BadMessage(Exception):
    """A message is invalid, or unknown to this release."""


class UnloadedMessage(BadMessage):
    """A known message whose module isn't imported, as happens while a node is starting."""


class Received(msgspec.Struct, frozen=True):
    """A decoded message, with the ids that match requests to their responses.

    ``request`` is the message's own id if it is a request, and ``response_to`` is the id of the
    request that it answers. An id that doesn't apply is 0.
    """

    request: int
    response_to: int
    message: Message | BadMessage


def encode(message: Message, *, request: int = 0, response_to: int = 0) -> list[bytes]:
    """Encodes a message as one frame, or as several if it is too large for one.

    Frames can be batched by concatenating them, because the result is itself a valid frame.
    """
    frame = _contract().Frame()
    envelope = frame.envelopes.add()
    if request:
        envelope.request = request
    if response_to:
        envelope.response_to = response_to
    _field_of(type(message))[1].fill(envelope, message)
    data = frame.SerializeToString()
    size = limits.FABRIC_CHUNK_BYTES_MAX
    if len(data) <= size or isinstance(message, Part):
        return [data]
    return [
        chunk
        for at in range(0, len(data), size)
        for chunk in encode(Part(data[at : at + size], at + size >= len(data)))
    ]


def encode_alone(message: Message) -> bytes:
    """Encodes a message without an envelope, for use in a unary gRPC call."""
    name, converter = _field_of(type(message))
    envelope = _contract().Envelope()
    converter.fill(envelope, message)
    data: bytes = getattr(envelope, name).SerializeToString()
    return data


def decode_alone(kind: type[Message], data: bytes) -> Message | BadMessage:
    """Decodes the output of ``encode_alone``. Returns ``BadMessage`` if ``data`` is invalid."""
    from google.protobuf.message import DecodeError

    envelope = _contract().Envelope()
    part = getattr(envelope, _field_of(kind)[0])
    part.SetInParent()
    try:
        part.ParseFromString(data)
    except DecodeError:
        return BadMessage(f"the content is not a {kind.__name__}")
    return _read(envelope)


class FrameDecoder:
    """Decodes incoming frames and reassembles chunked messages."""

    __slots__ = ("_parts", "_parts_bytes")

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._parts_bytes = 0

    def messages(self, data: bytes, may_inflate: bool = False) -> Iterator[Received]:
        """Yields the messages in a frame. Compressed frames are accepted only with ``may_inflate``.

        Raises:
            BadFrame: The frame is malformed, and the connection must be closed.
        """
        from google.protobuf.message import DecodeError

        try:
            frame = _contract().Frame.FromString(data)
        except DecodeError as failure:
            raise BadFrame("the received bytes are not a frame") from failure
        # Iterating over a slice is faster (see protobuf_codec).
        for envelope in frame.envelopes[:]:
            message = _read(envelope)
            if isinstance(message, Part):
                if (whole := self._join(message)) is not None:
                    yield from FrameDecoder().messages(whole)
            elif may_inflate and isinstance(message, Deflated):
                yield from self.messages(_inflate(message.content))
            elif self._parts:
                raise BadFrame("a message is incomplete")
            else:
                yield Received(envelope.request, envelope.response_to, message)

    def _join(self, part: Part) -> bytes | None:
        """Buffers a chunk, and returns the reassembled frame after the last one."""
        self._parts_bytes += len(part.content)
        if self._parts_bytes > limits.FABRIC_MESSAGE_BYTES_MAX or not part.content:
            raise BadFrame(f"a message exceeds {limits.FABRIC_MESSAGE_BYTES_MAX} bytes")
        self._parts.append(part.content)
        if not part.is_last:
            return None
        whole, self._parts, self._parts_bytes = b"".join(self._parts), [], 0
        return whole


def _inflate(content: bytes) -> bytes:
    inflater = zlib.decompressobj()
    try:
        frame = inflater.decompress(content, limits.FABRIC_FRAME_BYTES_MAX)
    except zlib.error as failure:
        raise BadFrame("a compressed frame is damaged") from failure
    if not inflater.eof:
        raise BadFrame("a compressed frame is incomplete or too long")
    return frame


def _read(envelope: Any) -> Message | BadMessage:
    name = envelope.WhichOneof("content")
    if name is None:
        return BadMessage("the message is unknown")
    read = _readers().get(name)
    if read is None:
        # A module with message classes may have been imported since the last call.
        _readers.cache_clear()
        read = _readers().get(name)
        if read is None:
            return UnloadedMessage(f"{name} is not served by the requested node")
    try:
        message: Message = read(envelope)
    except ValueError as failure:
        return BadMessage(f"the message {name} is invalid: {failure}")
    return message


@cache
def _contract() -> Any:
    """Returns the protobuf bindings, imported lazily because a standalone server needs none."""
    from perdure.proto.cluster import session_pb2

    return session_pb2


@cache
def _field_of(kind: type[Message]) -> "tuple[str, Converter]":
    """Returns the name and the converter of the ``Envelope`` field for a message class."""
    from perdure.cluster.protocol.protobuf_codec import field_converter

    field = _contract().Envelope.DESCRIPTOR.fields_by_number.get(kind.__struct_config__.tag)
    invariant(field is not None, "the envelope has the message", kind=kind.__name__)
    return field.name, field_converter(kind, field)


@cache
def _readers() -> "dict[str, Read]":
    fields = map(_field_of, catalogue().values())
    return {name: converter.read for name, converter in fields}


@cache
def replies_of(kind: type[Request[Any]]) -> tuple[type[Message], ...]:
    """Returns a request's possible response classes."""
    for base in getattr(kind, "__orig_bases__", ()):
        for reply in get_args(base):
            return get_args(reply) or (reply,)
    return ()


def catalogue() -> dict[int, type[Message]]:
    """Returns all message classes by tag, and checks that the tags are unique.

    A class that another thread is still creating has no tag yet, and is skipped.
    """
    types: dict[int, type[Message]] = {}
    pending: list[type[Message]] = [Message]
    while pending:
        kind = pending.pop()
        pending.extend(kind.__subclasses__())
        number = kind.__struct_config__.tag
        if not isinstance(number, int):
            continue
        other = types.setdefault(number, kind)
        # Options such as ``slots=True`` recreate a class, and the original may still exist.
        same = other.__qualname__ == kind.__qualname__ and other.__module__ == kind.__module__
        invariant(same, "message numbers are unique", one=other.__name__, other=kind.__name__)
    return types
