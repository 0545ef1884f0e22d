"""Runs the control plane of a large cluster with a broken link, a sick node and a power loss.

Once the cluster has formed, packets from one leader to the controller are dropped permanently, and
another leader fails all its snapshot uploads. When a snapshot set has succeeded nonetheless, a
third leader loses power. The snapshot coordinator is real, but the leaders have no tables.
"""

import argparse
import asyncio
import gc
import logging
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import permutations
from unittest.mock import patch

from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimEntropy
from tests.simulation.harness.leadership.cost_curve import announce_and_write_seldom, led_count
from tests.simulation.harness.leadership.simulated_leadership import (
    FakeReplica,
    Life,
    SimNode,
    SimulatedLeadership,
)

from perdure.cluster.protocol.log_types import NodeId
from perdure.core.errors import ObjectStoreUnavailable, PartitionUnavailable, PerdureError
from perdure.core.limits import FD_TICK_MS
from perdure.node.snapshots.sets.cluster_barrier import SnapshotBarrier
from perdure.node.snapshots.sets.cluster_snapshot import ClusterSnapshotPorts, ClusterSnapshots

SETS_MAX = 30
RETRY_SECONDS = 0.5  # instead of the scheduler's 30, to keep the run short


@dataclass(slots=True)
class Outcome:
    """The results of one run. Times are virtual, except for the CPU time."""

    formed_s: float = 0.0
    # The oldest report that any node had of another, except across the broken link.
    report_age_ms_max: int = 0
    # How often a node considered a running node gone, sampled once a second.
    false_alarms: int = 0
    # Takeovers that neither a handover nor the power loss explains.
    needless_takeovers: int = 0
    # From the faults to the first complete snapshot set, if there was one.
    snapshot_s: float | None = None
    failover_s: float = 0.0
    # This includes the simulated network, but no gRPC or TLS.
    cpu_percent_per_node: float = 0.0


class RelayingNode(SimNode):
    """A node whose log can use relayed sessions, as the real log does."""

    def reaches(self, node: NodeId) -> bool:
        other = self.world.by_id(node)
        if other is None or self.life is None:
            return False
        return other is self or self.life.fabric.session(node) is not None


class EmptyBarrier(SnapshotBarrier):
    """Responds to the snapshot coordinator on behalf of a leader without tables."""

    def __init__(self, life: Life) -> None:
        super().__init__([], life.fabric, None, 0)
        self.is_sick = False
        self._leaderships = life.plane.leaderships

    async def step(
        self, token: int, step: str, partitions: Sequence[int], pause_ms: int
    ) -> tuple[()]:
        if not set(partitions) <= dict(self._leaderships.led()).keys():
            raise PartitionUnavailable("the leader has changed")
        return ()

    async def store(self, token: int, pinned: frozenset[str]) -> list:
        if self.is_sick:
            raise ObjectStoreUnavailable("simulated: no route to the object store")
        return []


def simulate(nodes: int, partitions: int, seed: int = 1) -> Outcome:
    """Runs one cluster through the faults."""
    outcome = Outcome()

    async def main(loop: SimLoop) -> None:
        world = SimulatedLeadership(loop, seed, 0, partitions)
        world.nodes = [RelayingNode(world, number + 1) for number in range(nodes)]
        outcome.formed_s = await _form(world)
        started, cpu_started = loop.time(), time.process_time()
        await _disturb(world, outcome)
        cores = (time.process_time() - cpu_started) / (loop.time() - started)
        outcome.cpu_percent_per_node = 100 * cores / nodes
        await world.end()

    with patch.object(FakeReplica, "_keep_writing", announce_and_write_seldom):
        run(seed, main)
    return outcome


async def _form(world: SimulatedLeadership) -> float:
    """Starts all nodes, and returns the seconds until every partition has a leader.

    Nodes are paused until the last one has joined, because every virtual second is expensive.
    """
    for node in world.nodes:
        node.gate.close()
    await world.begin()
    for node in world.nodes:
        await node.life.plane.membership.refresh()
    for node in world.nodes:
        world.loop.call_later(world.dice.random() * FD_TICK_MS / 1000, node.gate.open)
    return await world.until(world.is_led, 60)


async def _disturb(world: SimulatedLeadership, outcome: Outcome) -> None:
    controller = min(world.nodes, key=lambda node: node.life.joined.node)
    *others, sick, cut = sorted((n for n in world.nodes if n is not controller), key=led_count)
    assert led_count(sick)
    barriers = {node: EmptyBarrier(node.life) for node in world.nodes}
    barriers[sick].is_sick = True
    world.network.cut(cut.host, controller.host)
    watching = asyncio.create_task(_watch_gossip(world, {cut, controller}, outcome))
    outcome.snapshot_s = await _take_set(controller.life, barriers[controller])
    outcome.needless_takeovers = world.happened["leader gone"] + world.happened["leader silent"]
    await max(others, key=led_count).kill(loses_power=True)
    outcome.failover_s = await world.until(world.is_led, 30)
    watching.cancel()


async def _take_set(life: Life, barrier: EmptyBarrier) -> float | None:
    """Retries a snapshot set until it succeeds, and returns how many seconds that took."""
    world, metas = life.node.world, life.plane.membership.partitions
    coordinator = ClusterSnapshots(
        ClusterSnapshotPorts(
            plane=life.plane,
            transport=life.fabric,
            barrier=barrier,
            leader_of=lambda partition: metas[partition].chain[-1].writer.node,
            entropy=SimEntropy(world.dice),
            partition_count=world.partitions,
        )
    )
    started = world.loop.time()
    for _ in range(SETS_MAX):
        try:
            await coordinator.take(frozenset(), lambda freeze: freeze())
        except PerdureError:
            await asyncio.sleep(RETRY_SECONDS)
        else:
            return world.loop.time() - started
    return None


async def _watch_gossip(world: SimulatedLeadership, link: set[SimNode], outcome: Outcome) -> None:
    started_ms = world.nodes[0].clock.now_ms()
    while True:
        await asyncio.sleep(1)
        now_ms = world.nodes[0].clock.now_ms()
        for observer, subject in permutations([node for node in world.nodes if node.life], 2):
            detector, node = observer.life.plane.detector, subject.life.joined.node
            outcome.false_alarms += detector.state(node).is_gone
            if {observer, subject} != link:
                age_ms = now_ms - (detector.report_of(node).clock_ms or started_ms)
                outcome.report_age_ms_max = max(outcome.report_age_ms_max, age_ms)


def main(arguments: list[str]) -> int:
    """Prints the results of one run."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.harness.leadership.large_cluster", description=__doc__
    )
    parser.add_argument("--nodes", type=int, default=30)
    parser.add_argument("--partitions", type=int, default=120)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args(arguments)
    logging.disable(logging.CRITICAL)
    gc.set_threshold(50_000, 20, 50)
    for name, value in asdict(simulate(options.nodes, options.partitions, options.seed)).items():
        print(name, "never" if value is None else round(value, 1))
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
