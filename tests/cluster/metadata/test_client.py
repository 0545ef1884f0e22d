"""Behaviour of the metadata client towards nodes without a member."""

import asyncio
import random

import msgspec
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimClock, SimEntropy

from perdure.cluster.metadata.raft.client import RaftMetadata
from perdure.cluster.metadata.raft.configuration import Quorums
from perdure.cluster.metadata.raft.member_api import MemberRequest, MemberResponse, Redirect


class _NodeWithoutMember:
    """Redirects every request to other nodes."""

    def __init__(self) -> None:
        self.request_count = 0

    async def request(self, request: MemberRequest, timeout_s: float) -> MemberResponse:
        self.request_count += 1
        await asyncio.sleep(0.001)
        return Redirect(msgspec.msgpack.encode(Quorums()))


def test_watch_pauses_after_redirects() -> None:
    async def main(loop: SimLoop) -> None:
        node = _NodeWithoutMember()
        registers = RaftMetadata([node], SimClock(loop), SimEntropy(random.Random(1)))
        registers.watch("", lambda key: None)
        await asyncio.sleep(1.0)
        assert 1 < node.request_count <= 20
        await registers.aclose()

    run(1, main)
