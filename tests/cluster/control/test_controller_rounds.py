"""The controller's loop, which turns decisions into messages."""

import asyncio
from types import SimpleNamespace

from tests.cluster.protocol.controller_harness import ControllerHarness
from tests.cluster.transport.fabric_harness import FabricHarness, on_sim

from perdure.cluster.control.controller import Controller
from perdure.cluster.control.membership import Membership
from perdure.cluster.metadata.raft.client import RaftMetadata
from perdure.cluster.protocol.controller import BALANCE_SETTLE_MS
from perdure.cluster.protocol.leadership import HandOver
from perdure.core.entropy import SystemEntropy
from perdure.core.task_set import cancel_and_wait


def test_leaders_are_not_balanced_while_the_metadata_moves() -> None:
    cluster = ControllerHarness(3, 3)
    for partition in range(3):
        cluster.place(partition, 1, 2, 3)
        cluster.lead(partition, 1)

    async def check(harness: FabricHarness) -> None:
        one, _ = await harness.pair()
        handovers: list[HandOver] = []
        one.fabric.serve(HandOver, lambda _peer, message, _respond: handovers.append(message))
        clock = SimpleNamespace(monotonic=asyncio.get_running_loop().time)
        store = RaftMetadata([], clock, SystemEntropy())
        store.is_moving = lambda: True
        membership = Membership(store, one.fabric.me, SystemEntropy())
        membership.cluster, membership.nodes = cluster.cluster, cluster.nodes
        membership.partitions = cluster.partitions
        task = asyncio.create_task(
            Controller(membership, cluster.detector, one.fabric, clock, lambda: "").run()
        )
        await asyncio.sleep(2 * BALANCE_SETTLE_MS / 1000)
        store.is_moving = lambda: False
        await asyncio.sleep(BALANCE_SETTLE_MS / 2000)
        assert not handovers
        await asyncio.sleep(BALANCE_SETTLE_MS / 1000)
        assert handovers
        await cancel_and_wait(task)

    on_sim(check)
