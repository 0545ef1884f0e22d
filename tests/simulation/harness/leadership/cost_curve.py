"""Measures what the control plane costs as clusters grow.

The control planes of all nodes (tests/simulation/harness/leadership/simulated_leadership.py) start
at once and become idle. Then the node that leads most partitions loses its power. The others take
over, and replace it in all replica sets. Bytes and virtual seconds repeat exactly with the seed.
CPU times depend on the machine.
"""

import argparse
import asyncio
import gc
import logging
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import mean, median
from typing import Any
from unittest.mock import patch

from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.network import SimStream
from tests.simulation.harness.leadership.simulated_leadership import (
    FINGERPRINT,
    REPLICATION,
    FakeReplica,
    SimNode,
    SimulatedLeadership,
)

from perdure.cluster.control.membership import provision
from perdure.cluster.control.partition_leadership import PartitionLeaderships
from perdure.cluster.protocol import controller
from perdure.cluster.protocol.controller import ControllerCore
from perdure.cluster.protocol.failure_detector import Gossip
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import ClusterMeta
from perdure.cluster.protocol.message_codec import Message, encode
from perdure.cluster.transport.fabric import Fabric
from perdure.core.limits import FD_TICK_MS

SHAPES = tuple((nodes, partitions) for nodes in (3, 6, 12, 24) for partitions in (24, 100, 1_000))
QUIET_SECONDS = 10
REPAIR_AFTER_MS = 5_000  # instead of minutes, so that a run doesn't take hours
TIMEOUT_SECONDS = 6_000
WRITE_EVERY_SECONDS = 5


@dataclass(slots=True)
class Meters:
    """Measurements since the last ``reset``. CPU times are in milliseconds."""

    wire_bytes: int = 0
    gossip_bytes: list[int] = field(default_factory=list[int])
    passes_ms: list[float] = field(default_factory=list[float])
    ticks_ms: list[float] = field(default_factory=list[float])

    def reset(self) -> None:
        self.wire_bytes = 0
        for values in (self.gossip_bytes, self.passes_ms, self.ticks_ms):
            values.clear()


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """Results for one cluster. A round is one tick of one node's failure detector."""

    nodes: int
    partitions: int
    formed_s: float
    gossip_message_bytes: float
    gossip_message_bytes_max: int
    wire_bytes_per_round: float
    pass_ms: float
    pass_ms_max: float
    ticks_ms: float
    register_bytes: int
    register_bytes_each: float
    recovered_s: float
    replaced_s: float


def measure(nodes: int, partitions: int) -> Costs:
    """Runs one cluster and returns its costs."""
    found: list[Costs] = []

    async def main(loop: SimLoop) -> None:
        world = SimulatedLeadership(loop, 1, nodes, partitions)
        with _metered() as meters:
            found.append(await _measure(world, meters))
        await world.end()

    with (
        patch.object(FakeReplica, "_keep_writing", announce_and_write_seldom),
        patch.object(controller, "REPLICA_REPAIR_MS", REPAIR_AFTER_MS),
    ):
        run(1, main)
    return found[0]


async def _measure(world: SimulatedLeadership, meters: Meters) -> Costs:
    cluster = ClusterMeta(1, "sim", FINGERPRINT, world.partitions, REPLICATION, 3)
    await provision(world.registers, cluster)
    began = world.loop.time()
    await asyncio.gather(*(_start(world, number) for number in range(len(world.nodes))))
    await _until(world, lambda: _is_complete(world))
    formed = world.loop.time() - began
    await asyncio.sleep(10)
    meters.reset()
    await asyncio.sleep(QUIET_SECONDS)
    rounds = QUIET_SECONDS * 1000 / FD_TICK_MS * len(world.nodes)
    values = {key: len(at.value) for key, at in world.registers.values.items()}
    each = [size for key, size in values.items() if key.startswith("p/")]
    gossip = list(meters.gossip_bytes)
    quiet_ms, ticks_ms, wire = median(meters.passes_ms), mean(meters.ticks_ms), meters.wire_bytes
    lost = max(world.nodes, key=led_count)
    recovered, replaced = await _lose_node(world, lost, meters)
    return Costs(
        nodes=len(world.nodes),
        partitions=world.partitions,
        formed_s=formed,
        gossip_message_bytes=mean(gossip),
        gossip_message_bytes_max=max(gossip),
        wire_bytes_per_round=wire / rounds,
        pass_ms=quiet_ms,
        pass_ms_max=max(meters.passes_ms),
        ticks_ms=ticks_ms,
        register_bytes=sum(values.values()),
        register_bytes_each=mean(each),
        recovered_s=recovered,
        replaced_s=replaced,
    )


async def _lose_node(
    world: SimulatedLeadership, lost: SimNode, meters: Meters
) -> tuple[float, float]:
    """Returns the seconds until all partitions are led again, and until the node is replaced.

    The second time starts with the decision to replace the node.
    """
    assert lost.life is not None
    gone = lost.life.joined.node
    can_replace = len(world.nodes) > 3
    meters.reset()
    await lost.kill(loses_power=True)
    began = world.loop.time()
    await _until(world, world.is_led)
    recovered = world.loop.time() - began
    if can_replace:
        await _until(world, lambda: _is_complete(world, gone))
    replaced = max(0.0, world.loop.time() - began - REPAIR_AFTER_MS / 1000)
    return recovered, replaced if can_replace else float("nan")


async def _start(world: SimulatedLeadership, number: int) -> None:
    """Starts a node with a small delay, because joins give up if others write the registers all
    the time."""
    await asyncio.sleep(0.05 * number)
    await world.nodes[number].start()


def led_count(node: SimNode) -> int:
    assert node.life is not None
    return len(node.life.plane.leaderships.led())


async def _until(world: SimulatedLeadership, condition: Callable[[], bool]) -> None:
    """Like ``SimulatedLeadership.until``, with fewer checks: checking 1,000 partitions takes
    time."""
    began = world.loop.time()
    while not condition():
        await asyncio.sleep(0.25)
        if world.loop.time() - began > TIMEOUT_SECONDS:
            raise TimeoutError(f"not within {TIMEOUT_SECONDS} s")


def _is_complete(world: SimulatedLeadership, without: NodeId | None = None) -> bool:
    """True if all partitions have a leader, and complete replica sets without ``without``."""
    metas = world.membership().partitions
    return (
        world.is_led()
        and len(metas) == world.partitions
        and all(
            len(meta.replicas.current) == 3
            and meta.replicas.following is None
            and without not in meta.replicas.current
            for meta in metas.values()
        )
    )


async def announce_and_write_seldom(self: FakeReplica, epoch: int) -> None:
    await asyncio.sleep(0.005 * self.life.node.world.dice.random())
    while True:
        outcome = self._try_commit(epoch)
        if outcome == "sealed":
            self.life.plane.leaderships.on_log_stopped(self.partition, "sealed")
            return
        if outcome == "committed":
            self.life.plane.leaderships.on_announced(self.partition, epoch)
        await asyncio.sleep(WRITE_EVERY_SECONDS if outcome == "committed" else 0.2)


@contextmanager
def _metered() -> Generator[Meters]:
    meters = Meters()
    enqueue, send = SimStream._enqueue, Fabric.send
    decide, tick = ControllerCore.decide, PartitionLeaderships.tick

    def enqueued(self: SimStream, frame: bytes | None) -> None:
        meters.wire_bytes += len(frame or b"")
        enqueue(self, frame)

    def sent(self: Fabric, node: NodeId, message: Message) -> bool:
        if isinstance(message, Gossip):
            meters.gossip_bytes.append(len(encode(message)))
        return send(self, node, message)

    def decided(self: ControllerCore, *arguments: Any) -> Any:
        passes = list[float]()
        with _timed(passes):
            decisions = decide(self, *arguments)
        if self.is_active:
            meters.passes_ms += passes
        return decisions

    def ticked(self: PartitionLeaderships, *arguments: Any) -> None:
        with _timed(meters.ticks_ms):
            tick(self, *arguments)

    with (
        patch.object(SimStream, "_enqueue", enqueued),
        patch.object(Fabric, "send", sent),
        patch.object(ControllerCore, "decide", decided),
        patch.object(PartitionLeaderships, "tick", ticked),
    ):
        yield meters


@contextmanager
def _timed(values: list[float]) -> Generator[None]:
    began = time.thread_time()
    yield
    values.append((time.thread_time() - began) * 1000)


def _row(costs: Costs) -> str:
    return (
        f"| {costs.nodes} | {costs.partitions:,} | {costs.gossip_message_bytes:,.0f} / "
        f"{costs.gossip_message_bytes_max:,} | {costs.wire_bytes_per_round:,.0f} | "
        f"{costs.pass_ms:.2f} / {costs.pass_ms_max:.2f} | {costs.ticks_ms:.2f} | "
        f"{costs.register_bytes_each:,.0f} / {costs.register_bytes:,} | {costs.formed_s:.1f} | "
        f"{costs.recovered_s:.1f} | {costs.replaced_s:.1f} |"
    )


def main(arguments: list[str]) -> int:
    """Prints the results as a table."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.harness.leadership.cost_curve", description=__doc__
    )
    parser.add_argument("--nodes", type=int, help="only clusters of so many nodes")
    parser.add_argument("--partitions", type=int, help="only clusters of so many partitions")
    options = parser.parse_args(arguments)
    logging.disable(logging.CRITICAL)
    gc.set_threshold(50_000, 20, 50)
    print(
        "| nodes | partitions | gossip message, mean / max (B) | on the wire per node and round (B)"
        " | controller pass, quiet / after the loss, at most (ms) | leadership tick (ms)"
        " | register, each / all (B) | formed (s) | led again (s) | replaced (s) |\n|" + "---|" * 10
    )
    for nodes, partitions in SHAPES:
        if options.nodes in (None, nodes) and options.partitions in (None, partitions):
            print(_row(measure(nodes, partitions)), flush=True)
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
