"""Control planes over gRPC in real time, and in virtual time. tests/simulation has more cases."""

import asyncio

import pytest
import uvloop
from tests.cluster.transport.fabric_harness import SECRET
from tests.simulation.harness.leadership.simulated_leadership import SimulatedLeadership
from tests.support.ports import free_port

from perdure.cluster.transport.certificates import make_certificates
from perdure.cluster.transport.grpc_network import GrpcNetwork
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy

_PARTITIONS = 6


@pytest.mark.long
def test_takeover_and_hand_over_on_loopback() -> None:
    async def main() -> None:
        world = SimulatedLeadership(asyncio.get_running_loop(), 1, 3, _PARTITIONS)
        clock, entropy = SystemClock(), SystemEntropy()
        certificates = make_certificates("test", SECRET)
        world.make_network = lambda host: GrpcNetwork(host, certificates, clock, entropy)
        for node in world.nodes:
            node.host = f"127.0.0.1:{free_port()}"
        await world.begin()
        await world.until(world.is_led, 20)
        victim = world.nodes[0]
        await world.until(lambda: _all_follow(world), 20)
        await victim.kill()
        await world.until(world.is_led, 20)
        await victim.start()
        await world.until(lambda: _all_follow(world), 20)
        ended = world.happened["ended: handed over"]
        stopped = world.nodes[1]
        led = sum(names == [stopped.name] for names in world.leaders().values())
        await stopped.stop()
        await world.until(world.is_led, 20)
        assert world.happened["ended: handed over"] == ended + led
        await world.end()

    uvloop.run(main())


def _all_follow(world: SimulatedLeadership) -> bool:
    metas = world.membership().partitions.values()
    is_placed = all(len(meta.replicas.current) == 3 for meta in metas)
    states = [state.value for states in world.states() for state in states.values()]
    alive = [len(node.life.plane.detector.alive()) for node in world.nodes if node.life is not None]
    return is_placed and world.is_led() and "bootstrapping" not in states and set(alive) == {3}
