"""Timers that share a due time."""

import asyncio
import lzma
from pathlib import Path

import msgspec
import pytest
from tests.sdk.runtime.equal_timers import CANCELLED, PunctualServer
from tests.sdk.runtime.raw_attempts import INPUT, attempt
from tests.sdk.saga_program import finish

from perdure.proto import service_pb2 as pb


def count_callbacks(server):
    asyncio.run(finish(server))
    return int(pb.OutputCommandMessage.FromString(server.output).value.content)


@pytest.mark.parametrize("cancelled", CANCELLED)
def test_equal_timers_fire_and_are_cancelled_separately(cancelled):
    assert count_callbacks(PunctualServer(cancelled)) == 3 - len(cancelled)


def test_callbacks_that_an_earlier_release_lost_stay_lost():
    recorded = Path(__file__).with_name("equal-timers-0.8.0.msgpack.xz").read_bytes()
    journals = msgspec.msgpack.decode(lzma.decompress(recorded), type=list[list[tuple[int, bytes]]])
    for cancelled, journal in zip(CANCELLED, journals, strict=True):
        for length in range(1, len(journal) + 1):
            server = PunctualServer(cancelled)
            server.restore(journal[:length])
            count, has_all_timers = count_callbacks(server), length > 3
            assert count == 1 or not has_all_timers
        assert server.journal == journal


def test_timers_with_the_same_due_time_have_different_but_repeatable_hashes():
    hashes = []

    async def main(_):
        timers = [asyncio.get_running_loop().call_later(0.5, print) for _ in range(50)]
        hashes.append([*map(hash, timers)])
        return b""

    for _ in range(2):
        attempt(main, [INPUT])
    assert hashes[0] == hashes[1] and len({*hashes[0]}) == 50
