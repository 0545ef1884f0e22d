"""Clusters across zones: the loss of a zone or a node, healing, and the distance of commits."""

import asyncio
from collections.abc import Collection
from dataclasses import replace
from functools import partial
from itertools import count, product

import pytest
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.cluster_seed import run_seed, setting_of
from tests.simulation.harness.cluster.simulated_cluster import (
    LOPSIDED,
    THREE_ZONES,
    TWO_ZONES,
    NoProgress,
    Shape,
)
from tests.simulation.harness.cluster.simulated_data_loss import SimulatedDataLoss
from tests.simulation.harness.cluster.simulated_zones import ZonedCluster, ZoneLoss
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import PARTITIONS, Violation
from tests.simulation.harness.seeds import chosen, one_by_one, repeatable

from perdure.cluster.log import witness_search
from perdure.cluster.protocol import controller
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.quorum_math import QuorumRule
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import READER_SOURCE_MS
from perdure.engine.commands.actions import Accepted
from perdure.engine.tables.invocations import HandlerKind, Target

pytestmark = pytest.mark.slow

_LOSSES = (
    (THREE_ZONES, "a"),
    (TWO_ZONES, "a"),
    (LOPSIDED, "a"),
    (THREE_ZONES, "c"),
    (TWO_ZONES, "b"),
    (LOPSIDED, "b"),
    (Shape(nodes=5, replication=3, zones="aaabb"), "a"),
)


def _lose(seed: int, shape: Shape, zone: str, *, loses_metadata: bool = False) -> None:
    with repeatable(seed):
        run(
            seed,
            lambda loop: ZoneLoss(loop, seed, shape, zone, loses_metadata=loses_metadata).run(),
        )


@pytest.mark.parametrize("seed", one_by_one(chosen(share=16)))
def test_losing_a_zone_loses_nothing(seed: int) -> None:
    _lose(seed, *_LOSSES[seed % len(_LOSSES)])


@pytest.mark.parametrize("seed", one_by_one(chosen(share=32)))
def test_zone_continues_with_outdated_metadata(seed: int) -> None:
    _lose(seed, (TWO_ZONES, LOPSIDED)[seed // 2 % 2], "ab"[seed % 2], loses_metadata=True)


@pytest.mark.parametrize("seed", one_by_one(chosen(share=16)))
def test_zoned_cluster_survives_random_faults(seed: int) -> None:
    run_seed(replace(setting_of(seed), shape=(THREE_ZONES, TWO_ZONES, LOPSIDED)[seed % 3]))


@pytest.mark.long
def test_counting_nodes_instead_of_zones_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    def count_nodes(rule: QuorumRule, nodes: Collection[NodeId]) -> bool:
        return len(nodes) >= rule.replication

    monkeypatch.setattr(QuorumRule, "is_write_quorum", count_nodes)
    with pytest.raises(Violation, match="I-27"):
        _lose(0, LOPSIDED, "a")


@pytest.mark.long
def test_trusting_outdated_metadata_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(witness_search, "collect_sightings", lambda *_: [])
    with pytest.raises((Violation, NoProgress, InvariantViolation)):
        for seed in range(4):
            _lose(seed, TWO_ZONES, "a", loses_metadata=True)


@pytest.mark.parametrize("victim", range(4))
def test_two_zones_of_two_nodes_survive_the_loss_of_any_node(victim: int) -> None:
    class NodeLoss(ZonedCluster):
        async def start(self) -> None:
            await super().start()
            await self.wait_spread()

        async def disturb(self) -> None:
            await asyncio.sleep(1.0)
            await self.machines[victim].end("power")

    run(victim, lambda loop: NodeLoss(loop, victim, TWO_ZONES).run())


@pytest.mark.long
def test_logs_return_to_all_zones_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(controller, "REPLICA_REPAIR_MS", 10_000)

    async def main(loop: SimLoop) -> None:
        world = ZonedCluster(loop, 1, Shape(nodes=6, zones="aabbcc"))
        await world.start()
        await world.wait_spread()
        await world.end_all(world.in_zone("c"), "kill")
        await world.until(
            lambda: all(meta.chain[-1].replication == 3 for meta in world.metas()),
            "the logs survive another failure without zone c",
        )
        for machine in world.in_zone("c"):
            await machine.start()
        await world.until(
            lambda: world.is_spread() and all(len(m.chain[-1].nodeset) == 3 for m in world.metas()),
            "each log has one replica per zone",
        )
        await asyncio.sleep(60)
        epochs = [meta.epoch for meta in world.metas()]
        await asyncio.sleep(45)
        assert world.is_spread() and [meta.epoch for meta in world.metas()] == epochs
        await world.end_all(world.machines, "kill")

    run(1, main)


@pytest.mark.parametrize("zones", ["abf", "afb", "fab"])
def test_near_leader_does_not_wait_for_the_far_zone(zones: str) -> None:
    """Round trips take 10 ms between zones a and b, and 120 ms to zone f. Time is simulated."""

    async def timed(world: ZonedCluster, life: ClusterLife, partition: int, n: int) -> list[float]:
        key = ((1 << 64) // PARTITIONS) * partition + 7
        target = Target("Worker", "go", None, HandlerKind.SERVICE)
        began = world.loop.time()
        outcome = await SimulatedDataLoss.propose(world, life, key, n, target, [])
        committed = world.loop.time()
        log = life.host._replicas[partition]._log
        assert isinstance(outcome, Accepted) and log is not None
        assert await world.loop.create_task(log.confirm(), context=life.context.copy())
        return [committed - began, world.loop.time() - committed]

    def one_way(zone_of: dict[str, str], source: str, target: str) -> float:
        return 0.060 if "f" in (zone_of[source], zone_of[target]) else 0.005

    async def main(loop: SimLoop) -> None:
        world = ZonedCluster(loop, 1, Shape(zones=zones))
        world.is_flaky = False
        world.network.faults.latency_max = world.network.faults.latency_min
        world.network.distance = partial(one_way, {each.host: each.zone for each in world.machines})
        await world.start()
        await world.wait_spread()
        await asyncio.sleep(40)  # leaders are balanced
        seconds: list[float] = []
        for life in world.lives():
            life.delay(0.5)
        for life in (life for life in world.lives() if life.machine.zone != "f"):
            for partition, _ in life.host.plane.leaderships.led():
                for number in range(1, 20):
                    seconds += await timed(world, life, partition, number)
                    await asyncio.sleep(0.037)
        assert seconds and min(seconds) >= 0.010 and max(seconds) <= 0.020
        await world.end_all(world.machines, "kill")

    run(1, main)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_takeover_does_not_wait_for_nodes_in_the_lost_zone(seed: int) -> None:
    """The next leader lacks the last records, and two replicas that have them are cut off."""

    async def keep_writing(world: ZonedCluster, life: ClusterLife, partition: int) -> None:
        key = ((1 << 64) // PARTITIONS) * partition + 7
        target = Target("Worker", "go", None, HandlerKind.SERVICE)
        for number in count(1):
            await SimulatedDataLoss.propose(world, life, key, number, target, [])

    def one_way(zone_of: dict[str, str], source: str, target: str) -> float:
        return 0.0 if zone_of[source] == zone_of[target] else 0.020

    async def main(loop: SimLoop) -> None:
        world = ZonedCluster(loop, seed, Shape(nodes=6, replication=3, zones="aabbcc"))
        world.is_flaky = False
        world.network.distance = partial(one_way, {each.host: each.zone for each in world.machines})
        await world.start()
        await world.wait_spread()
        lost = world.in_zone("abc"[seed % 3])
        left = [life for life in world.lives() if life.machine not in lost]
        writers = [
            asyncio.ensure_future(keep_writing(world, life, partition))
            for life in world.lives()
            for partition, _ in life.host.plane.leaderships.led()
        ]
        await asyncio.sleep(1 + seed / 7)
        for one, other in product(lost, left):
            world.network.cut(one.host, other.machine.host)
            world.network.cut(other.machine.host, one.host)
        epochs = [meta.epoch for meta in world.metas()]
        await world.until(lambda: [meta.epoch for meta in world.metas()] != epochs, "a claim")
        began = loop.time()
        await world.until(
            lambda: sum(len(life.host.plane.leaderships.led()) for life in left) == PARTITIONS,
            "the other zones lead",
        )
        assert loop.time() - began < READER_SOURCE_MS / 1000
        for writer in writers:
            writer.cancel()
        await world.end_all(world.machines, "kill")

    run(seed, main)
