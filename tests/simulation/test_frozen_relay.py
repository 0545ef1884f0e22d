"""Two healthy nodes stay in touch if the third one freezes while it relays their traffic."""

import asyncio
import random
from itertools import product

import pytest
from tests.simulation.harness.cluster.progress_probes import Probes, is_ready
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import PARTITIONS

from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.routes import LINK_FLAPPING_LOSSES

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(4))
def test_nodes_with_a_repaired_link_outlast_their_frozen_relay(seed: int) -> None:
    async def main(loop: SimLoop) -> None:
        world = SimulatedCluster(loop, seed)
        world.is_flaky = False
        await world.start()
        await asyncio.sleep(5)
        one, relay, three = lives = world.lives()
        for _ in range(LINK_FLAPPING_LOSSES):
            world.network.reset(one.machine.host, three.machine.host)
            await asyncio.sleep(2)
        await asyncio.sleep(world.dice.uniform(5, 30))
        pairs = (one, three.fabric.me.node), (three, one.fabric.me.node)
        for life, peer in pairs:
            assert life.fabric.statistics().relayed == {peer: (relay.fabric.me.node,)}

        loop.stop_owner(relay)
        probes, deadline = Probes(world, random.Random(seed)), loop.time() + 8
        routes = product((one, three), range(PARTITIONS))
        calls = asyncio.gather(*(probes.call(*route, deadline) for route in routes))
        try:
            while loop.time() < deadline:
                for life, peer in pairs:
                    assert life.host.plane.detector.state(peer) is NodeState.ALIVE
                    assert is_ready(life)
                await asyncio.sleep(0.01)
        finally:
            await calls
            loop.continue_owner(relay)
            for life in lives:
                await life.machine.end("kill")

    run(seed, main)
