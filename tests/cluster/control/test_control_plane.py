"""Control planes over gRPC in real time, and in virtual time. tests/simulation has more cases."""

import asyncio
from functools import partial

import pytest
import uvloop
from msgspec.structs import replace
from tests.cluster.transport.fabric_harness import SECRET
from tests.simulation.harness.leadership.leadership_scenarios import play
from tests.simulation.harness.leadership.simulated_leadership import SimulatedLeadership
from tests.support.ports import free_port

from perdure.cluster.protocol.membership import WorkerState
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


def test_node_restores_the_fields_that_an_older_release_drops() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        old, new, _ = world.nodes
        await new.stop()
        new.machine, new.leader_zones = "rack", ("a", "b")
        await new.start()
        assert old.life is not None and new.life is not None
        membership, node = old.life.plane.membership, new.life.joined.node
        await membership.edit_node(
            node, partial(replace, worker=WorkerState.DRAINING, host="", leader_zones=())
        )
        await world.until(lambda: membership.nodes[node].host == "rack", 10)
        assert membership.nodes[node].leader_zones == ("a", "b")
        assert membership.nodes[node].worker is not WorkerState.ACTIVE

    play(scenario, partitions=1)


def _all_follow(world: SimulatedLeadership) -> bool:
    metas = world.membership().partitions.values()
    is_placed = all(len(meta.replicas.current) == 3 for meta in metas)
    states = [state.value for states in world.states() for state in states.values()]
    alive = [len(node.life.plane.detector.alive()) for node in world.nodes if node.life is not None]
    return is_placed and world.is_led() and "bootstrapping" not in states and set(alive) == {3}
