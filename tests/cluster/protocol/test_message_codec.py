"""Messages between nodes correspond to proto/cluster, and arrive whole or are rejected."""

import random
import types
from enum import IntEnum
from importlib import import_module
from typing import Any, NewType, Union, get_args, get_origin, get_type_hints

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.cluster.transport.diagnostics import Blob, Echo, Text

from perdure.cluster.protocol import message_codec
from perdure.cluster.protocol.log_types import Member, NodeId, Writer
from perdure.cluster.protocol.message_codec import (
    BadFrame,
    BadMessage,
    FrameDecoder,
    Message,
    Part,
    Peer,
    Ping,
    Received,
    decode_alone,
    encode,
    encode_alone,
)
from perdure.core import limits
from perdure.proto.cluster import session_pb2 as pb

# A class of messages exists once its module is loaded.
for _name in (
    "admin.api.http.forwarding",
    "admin.sql.scan_messages",
    "node.bootstrap.cluster_bootstrap",
    "node.workers.relay",
    "node.runtime.cluster_runtime",
    "node.runtime.registry_announcements",
    "node.snapshots.sets.messages",
    "node.streams.stream_messages",
):
    import_module(f"perdure.{_name}")
CLASSES = message_codec.catalogue()


def _draw(hint: Any, dice: random.Random) -> Any:
    """Returns a random value of a type."""
    if isinstance(hint, NewType):
        hint = hint.__supertype__
    origin, parts = get_origin(hint), get_args(hint)
    if origin in (Union, types.UnionType):
        return _draw(dice.choice(parts), dice)
    if origin is dict:
        return {_draw(parts[0], dice): _draw(parts[1], dice) for _ in range(dice.randrange(3))}
    if origin is list or (origin is tuple and Ellipsis in parts):
        return origin(_draw(parts[0], dice) for _ in range(dice.randrange(3)))
    if origin is tuple:
        return tuple(_draw(part, dice) for part in parts)
    if issubclass(hint, msgspec.Struct):
        hints = get_type_hints(hint)
        return hint(**{name: _draw(hints[name], dice) for name in hint.__struct_fields__})
    if issubclass(hint, IntEnum):
        return dice.choice(list(hint))
    values: dict[type, tuple[object, ...]] = {
        int: (0, 1, 300, 2**32 - 1),
        bool: (False, True),
        str: ("", "n1", "Größe"),
        bytes: (b"", b"\0\xff", b"x" * 300),
        types.NoneType: (None,),
    }
    return dice.choice(values[hint])


def _decode(*frames: bytes) -> list[Received]:
    decoder = FrameDecoder()
    return [received for frame in frames for received in decoder.messages(frame)]


@pytest.mark.parametrize("kind", sorted(CLASSES.values(), key=repr), ids=lambda kind: kind.__name__)
def test_every_message_round_trips(kind: type[Message]) -> None:
    dice = random.Random(1)
    for _ in range(20):
        message = _draw(kind, dice)
        assert decode_alone(kind, encode_alone(message)) == message
        if kind is not Part:
            assert _decode(*encode(message, request=7)) == [Received(7, 0, message)]


def test_every_message_of_the_contract_has_a_class() -> None:
    fields = pb.Envelope.DESCRIPTOR.oneofs_by_name["content"].fields
    assert {field.number for field in fields} == set(CLASSES)


def test_messages_of_a_frame_arrive_in_order_with_their_numbers() -> None:
    frame = b"".join(
        [*encode(Text("a")), *encode(Echo("b"), request=5), *encode(Text("c"), response_to=9)]
    )
    assert _decode(frame) == [
        Received(0, 0, Text("a")),
        Received(5, 0, Echo("b")),
        Received(0, 9, Text("c")),
    ]


@pytest.mark.parametrize("extra", [-100, 0, 1, limits.FABRIC_CHUNK_BYTES_MAX])
def test_long_messages_are_sent_in_parts(extra: int) -> None:
    message = Blob(b"\x7f" * (limits.FABRIC_CHUNK_BYTES_MAX + extra))
    frames = encode(message, request=3)
    assert len(frames) == (1 if extra < 0 else 3 if extra > 1 else 2)
    assert all(len(frame) <= limits.FABRIC_CHUNK_BYTES_MAX + 64 for frame in frames)
    assert _decode(*frames, *encode(Text("next"))) == [
        Received(3, 0, message),
        Received(0, 0, Text("next")),
    ]


def test_unknown_fields_are_skipped_and_missing_ones_are_zero() -> None:
    # Field 99 is of a later release.
    newer = encode_alone(Text("x")) + b"\x98\x06\x05"
    assert decode_alone(Text, newer) == Text("x")
    assert decode_alone(Peer, b"") == Peer(NodeId(0), 0, 0, b"")


def test_message_of_a_later_release_is_reported_and_the_next_one_read() -> None:
    unknown = pb.Envelope(request=4).SerializeToString() + b"\x82\x80\x10\x00"  # field 32768
    frame = b"\x0a" + bytes([len(unknown)]) + unknown
    first, second = _decode(frame + encode(Ping())[0])
    assert first.request == 4 and isinstance(first.message, BadMessage)
    assert second.message == Ping()


def test_class_that_another_thread_is_creating_is_left_out() -> None:
    """Modules with messages are imported in a thread while the node answers others."""
    found: list[dict[int, type[Message]]] = []

    class Unfinished(Message, frozen=True):
        def __init_subclass__(cls) -> None:
            found.append(message_codec.catalogue())
            raise InterruptedError

    with pytest.raises(InterruptedError):
        type(Message)("Half", (Unfinished,), {}, frozen=True, tag=0x7FFF)
    assert found == [CLASSES]


def test_invalid_enum_and_missing_choice_are_bad_messages() -> None:
    from perdure.cluster.protocol.failure_detector import Gossip
    from perdure.node.partition.rpc_messages import Ended

    intention = pb.Envelope()
    intention.gossip.beats.add().intention = 99
    for kind, content in ((Ended, b""), (Gossip, intention.gossip.SerializeToString())):
        assert isinstance(decode_alone(kind, content), BadMessage)


@pytest.mark.smoke
@given(frame=st.binary(max_size=300))
def test_garbage_is_rejected_or_decoded(frame: bytes) -> None:
    try:
        found = _decode(frame)
    except BadFrame:
        return
    assert all(isinstance(received.message, Message | BadMessage) for received in found)


def test_endless_and_interrupted_messages_are_rejected() -> None:
    part = encode(Part(bytes(limits.FABRIC_CHUNK_BYTES_MAX), is_last=False))[0]
    with pytest.raises(BadFrame, match="exceeds"):
        _decode(*[part] * (limits.FABRIC_MESSAGE_BYTES_MAX // limits.FABRIC_CHUNK_BYTES_MAX + 2))
    with pytest.raises(BadFrame, match="exceeds"):
        _decode(encode(Part(b"", is_last=False))[0])
    with pytest.raises(BadFrame, match="incomplete"):
        _decode(part, *encode(Text("between")))


def test_peer_as_writer_and_member() -> None:
    peer = Peer(NodeId(1), 2, 3, b"u" * 16)
    assert peer.writer == Writer(NodeId(1), 2, 3)
    assert peer.member == Member(NodeId(1), b"u" * 16)
