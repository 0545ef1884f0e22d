"""Helpers for tests of leadership: run a scenario, and wait for a balanced cluster."""

import asyncio
from collections.abc import Awaitable, Callable

from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.leadership.simulated_leadership import SimNode, SimulatedLeadership
from tests.simulation.harness.seeds import repeatable

Scenario = Callable[[SimulatedLeadership], Awaitable[None]]


def play(
    scenario: Scenario, seed: int = 1, size: int = 3, partitions: int = 6
) -> SimulatedLeadership:
    worlds: list[SimulatedLeadership] = []

    async def main(loop: SimLoop) -> None:
        world = SimulatedLeadership(loop, seed, size, partitions)
        worlds.append(world)
        await world.begin()
        await scenario(world)
        await world.end()

    with repeatable(seed):
        run(seed, main)
    return worlds[0]


def some_leader(world: SimulatedLeadership) -> SimNode:
    """Returns a node that leads at least one partition."""
    names = {names[0] for names in world.leaders().values() if names}
    return next(node for node in world.nodes if node.name in names)


async def wait_until_balanced(world: SimulatedLeadership) -> None:
    """Waits until all partitions are led, evenly distributed, and replica sets are complete."""
    await world.until(lambda: world.is_led() and world.leader_imbalance() <= 1, 120)
    await asyncio.sleep(20)
