"""Compression of large frames between zones."""

import asyncio
import base64
import random
import zlib

import pytest
from msgspec.structs import replace
from tests.cluster.transport.diagnostics import Blob, Echo, Text
from tests.cluster.transport.fabric_harness import (
    FabricHarness,
    Member,
    on_sim,
    on_tls,
    peer,
    until,
)

from perdure.cluster.protocol.message_codec import BadFrame, Deflated, FrameDecoder, encode
from perdure.cluster.transport.compression import FABRIC_COMPRESSED_BYTES_PER_TICK, Compressor
from perdure.cluster.transport.fabric import FABRIC_TICK_MS
from perdure.core.limits import FABRIC_CHUNK_BYTES_MAX, FABRIC_FRAME_BYTES_MAX

TEXT = "".join(f'{{"order": {number}, "status": "paid"}}' for number in range(3_000))
NOISE = random.Random(1).randbytes(FABRIC_CHUNK_BYTES_MAX)


async def _pair(
    harness: FabricHarness, zones: tuple[str, str], *, is_older: bool = False
) -> tuple[Member, Member]:
    one, two = await harness.start(peer(1)), await harness.start(peer(2))
    for member, zone in zip((one, two), zones, strict=True):
        member.peer_address = replace(member.peer_address, zone=zone)
    if is_older:
        two.fabric._compressor = None
    harness.connect(one, two)
    await until(lambda: one.fabric.session(two.fabric.me.node))
    await one.fabric.request(two.fabric.me.node, Echo(""), 5)
    return one, two


@pytest.mark.parametrize(
    ("zones", "is_older", "is_compressed"),
    [
        (("a", "b"), False, True),
        (("a", "b"), True, False),
        (("a", "a"), False, False),
        (("a", ""), False, False),
    ],
)
def test_only_nodes_in_different_zones_that_both_offer_it_compress(
    zones: tuple[str, str], is_older: bool, is_compressed: bool
) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await _pair(harness, zones, is_older=is_older)
        assert await one.fabric.request(two.fabric.me.node, Echo(TEXT), 5) == Text(TEXT)
        for member in (one, two):
            assert (member.fabric.statistics().bytes_sent < len(TEXT) / 4) is is_compressed

    on_sim(check)


@pytest.mark.parametrize("on", [on_sim, on_tls])
def test_long_message_arrives_if_only_some_of_its_parts_are_compressed(on) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await _pair(harness, ("a", "b"))
        sent = [Text("first"), Blob(bytes(len(NOISE)) + NOISE + bytes(len(NOISE))), Text("last")]
        for message in sent:
            one.fabric.send(two.fabric.me.node, message)
        await until(lambda: "last" in two.texts)
        assert [message for _, message in two.received[1:]] == sent
        assert one.fabric.statistics().bytes_sent < 1.1 * len(NOISE)

    on(check)


def test_compression_pauses_when_its_budget_is_spent() -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await _pair(harness, ("a", "b"))

        async def bytes_for(size: int) -> int:
            before, count = one.fabric.statistics().bytes_sent, len(two.received)
            one.fabric.send(two.fabric.me.node, Blob(bytes(size)))
            await until(lambda: len(two.received) > count)
            return one.fabric.statistics().bytes_sent - before

        budget = FABRIC_COMPRESSED_BYTES_PER_TICK
        assert budget <= await bytes_for(2 * budget) < 1.2 * budget
        await asyncio.sleep(FABRIC_TICK_MS / 1000)
        assert await bytes_for(budget // 2) < budget / 50

    on_sim(check)


@pytest.mark.parametrize(
    "content",
    [bytes(100), NOISE[:99_999], base64.b64encode(NOISE[:99_999])],
    ids=["small", "binary", "base64"],
)
def test_small_and_incompressible_frames_are_sent_as_they_are(content: bytes) -> None:
    (frame,) = encode(Blob(content))
    assert Compressor().compress(frame) is frame


@pytest.mark.parametrize(
    "content",
    [
        b"no zlib",
        zlib.compress(TEXT.encode())[:-9],
        zlib.compress(bytes(FABRIC_FRAME_BYTES_MAX + 9)),
    ],
    ids=["damaged", "incomplete", "too long"],
)
def test_invalid_compressed_frame_is_rejected(content: bytes) -> None:
    (frame,) = encode(Deflated(content))
    with pytest.raises(BadFrame, match="compressed frame"):
        list(FrameDecoder().messages(frame, may_inflate=True))
