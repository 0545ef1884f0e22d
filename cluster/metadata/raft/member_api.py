"""The request and response types of a metadata member's API.

On the pipe between a node and its own member, they are serialized with ``encode``. Between nodes,
they are wrapped in ``MetadataRequest`` and ``MetadataResponse``. Members communicate with each
other through ``RaftFrame``.
"""

import msgspec

from perdure.cluster.metadata.raft.state_machine import Applied
from perdure.cluster.protocol.message_codec import Message, Request


class Read(msgspec.Struct, frozen=True, tag=1, array_like=True):
    """A request to read one register or, with ``is_prefix``, all whose keys start with ``key``."""

    key: str
    is_prefix: bool
    timeout_ms: int


class Write(msgspec.Struct, frozen=True, tag=2, array_like=True):
    """A compare-and-set request. See ``state_machine`` for how it is deduplicated."""

    client: int
    number: int
    since: int
    # True if this request hasn't been sent to any member before.
    is_first: bool
    key: str
    expected: int | None
    value: bytes
    timeout_ms: int


class ImportRegisters(msgspec.Struct, frozen=True, tag=3, array_like=True):
    """A request to load registers into an empty store, preserving their versions."""

    client: int
    number: int
    since: int
    is_first: bool
    registers: list[tuple[str, int, bytes]]
    timeout_ms: int


class Watch(msgspec.Struct, frozen=True, tag=4, array_like=True):
    """A long-poll request for the keys that have changed.

    To resume watching, pass the ``boot`` and ``position`` of the previous ``Changes`` response.
    """

    boot: int
    position: int
    timeout_ms: int


class GetStatus(msgspec.Struct, frozen=True, tag=5, array_like=True):
    """Requests the status of the member."""


class StopQuorum(msgspec.Struct, frozen=True, tag=6, array_like=True):
    """A request to stop a quorum permanently, if the register ``key`` is still at ``version``."""

    client: int
    number: int
    quorum: int
    key: str
    version: int
    timeout_ms: int


class Export(msgspec.Struct, frozen=True, tag=7, array_like=True):
    """Requests the final state of a stopped quorum."""

    quorum: int


MemberRequest = Read | Write | ImportRegisters | Watch | GetStatus | StopQuorum | Export


class Registers(msgspec.Struct, frozen=True, tag=1, array_like=True):
    """The response to ``Read``, with a ``(key, version, value)`` row for each register."""

    applied_count: int
    registers: list[tuple[str, int, bytes]]


class Done(msgspec.Struct, frozen=True, tag=2, array_like=True):
    """The response to ``Write``, ``ImportRegisters`` or ``StopQuorum``, with its outcome."""

    applied_count: int
    applied: Applied


class Changes(msgspec.Struct, frozen=True, tag=3, array_like=True):
    """The response to ``Watch``: keys that may have changed, and the position to resume from."""

    # Identifies the member's process. Positions from different processes aren't comparable.
    boot: int
    position: int
    keys: list[str]


class StatusResponse(msgspec.Struct, frozen=True, tag=4, array_like=True):
    """The response to ``GetStatus``: the member's view of the quorum."""

    applied_count: int
    node: int
    leader: int | None
    term: int
    applied_index: int
    entry_count: int
    connected: list[int]
    register_count: int
    committed_ago_ms: int | None  # the time since a command proposed by this member committed
    # The members that have been disconnected for several seconds.
    unreachable: list[int] = []
    # The connected members whose frames another member relays.
    relayed: list[int] = []


class Unavailable(msgspec.Struct, frozen=True, tag=5, array_like=True):
    """The response when a member can't complete a request. A write may still take effect.

    Either no majority responded in time, the request was meant for another quorum, or it tried to
    export a quorum that is still running.
    """


class Redirect(msgspec.Struct, frozen=True, tag=6, array_like=True):
    """Reports that the request wasn't executed because this quorum has been stopped."""

    # The encoded ``quorum`` register, which lists the successor.
    register: bytes


class Exported(msgspec.Struct, frozen=True, tag=7, array_like=True):
    """The response to ``Export``: the encoded final state of a stopped quorum."""

    content: bytes


MemberResponse = Registers | Done | Changes | StatusResponse | Unavailable | Redirect | Exported


class MetadataResponse(Message, frozen=True, tag=0x0302):
    """Wraps a member's response for transport between nodes."""

    response: MemberResponse


class MetadataRequest(Request[MetadataResponse], frozen=True, tag=0x0301):
    """A request sent to another node, to be handled by that node's metadata member."""

    request: MemberRequest


class RaftFrame(Message, frozen=True, tag=0x0303):
    """Wraps a ``peer_connection`` frame for transport between members."""

    content: bytes


_encoder = msgspec.msgpack.Encoder()
_request_decoder: msgspec.msgpack.Decoder[MemberRequest] = msgspec.msgpack.Decoder(MemberRequest)
_response_decoder: msgspec.msgpack.Decoder[MemberResponse] = msgspec.msgpack.Decoder(MemberResponse)


def encode(message: MemberRequest | MemberResponse) -> bytes:
    return _encoder.encode(message)


def decode_request(content: bytes) -> MemberRequest:
    """Decodes a request. Raises ``MsgspecError`` if it is invalid."""
    return _request_decoder.decode(content)


def decode_response(content: bytes) -> MemberResponse:
    """Decodes a response. Raises ``MsgspecError`` if it is invalid."""
    return _response_decoder.decode(content)
