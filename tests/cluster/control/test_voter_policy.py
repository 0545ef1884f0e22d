"""Whether the cluster may choose its voters, also with registers that earlier releases wrote."""

import asyncio
import random

import msgspec
import pytest
from tests.cluster.flaky_registers import FlakyRegisters

from perdure.cluster.control.voter_moves import VOTERS_KEY, is_automatic, keep_policy
from perdure.cluster.metadata.raft.configuration import Quorum, Quorums


def quorums(number: int) -> Quorums:
    return Quorums(Quorum(number, "c", {}, {}, {})) if number > 1 else Quorums()


@pytest.mark.parametrize(
    ("stored", "number", "expected"),
    [
        (None, 1, True),
        (None, 2, False),  # chosen before 0.6.0
        ({"is_automatic": False}, 2, False),  # chosen under 0.6.0
        ({"is_automatic": True}, 2, True),
        (None, 1000, True),  # restored
        ({"is_automatic": False}, 1000, True),  # chosen before the restore
        ({"is_automatic": False, "quorum": 1000}, 1000, False),  # chosen after it
    ],
)
def test_policy_outlasts_a_move(stored: object, number: int, expected: bool) -> None:
    async def play() -> None:
        store = FlakyRegisters(random.Random(0))
        if stored is not None:
            await store.cas(VOTERS_KEY, None, msgspec.msgpack.encode(stored))
        assert await is_automatic(store, quorums(number)) is expected
        assert await keep_policy(store, quorums(number)) is expected
        assert await is_automatic(store, quorums(number + 1)) is expected

    asyncio.run(play())
