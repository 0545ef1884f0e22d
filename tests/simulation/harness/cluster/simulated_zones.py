"""Simulates a cluster that loses a whole zone with its disks, while clients send requests.

With three zones, nobody intervenes. With two, an operator continues in the remaining zone, and
later adds empty machines in the other. The checks are those of ``SimulatedCluster``.
"""

import asyncio
import random
from collections.abc import Iterable
from itertools import product

import msgspec
from tests.simulation.harness.cluster.cluster_machine import Machine
from tests.simulation.harness.cluster.simulated_cluster import Shape, SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.node.simulated_node import PARTITIONS, Violation

from perdure.cluster.control.membership import PARTITIONS_PREFIX, decode_nodes
from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol import zone_quorum
from perdure.cluster.protocol.membership import (
    CLUSTER_KEY,
    NODES_PREFIX,
    ClusterMeta,
    NodeMeta,
    node_key,
)
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.node.bootstrap.zone_continuation import continue_registers

# Acknowledgements that were on their way when a zone was cut off have arrived after this time.
_IN_FLIGHT_SECONDS = 0.1
_VERSIONS_SINCE = 1_000_000  # as in node/bootstrap/metadata_restore.py


class ZonedCluster(SimulatedCluster):
    """A cluster with zones and no random faults."""

    def __init__(self, loop: SimLoop, seed: int, shape: Shape) -> None:
        super().__init__(loop, seed, shape, faults=0)

    def cluster_meta(self) -> ClusterMeta:
        return msgspec.msgpack.decode(self.registers.values[CLUSTER_KEY].value, type=ClusterMeta)

    def metas(self) -> list[PartitionMeta]:
        return [decode_meta(self.registers.values.get(partition_key(p))) for p in range(PARTITIONS)]

    def in_zone(self, zone: str) -> list[Machine]:
        return [machine for machine in self.machines if machine.zone == zone]

    def is_spread(self) -> bool:
        """True if each partition has a leader, and its log and tables are in all zones."""
        zones = {life.host.identity.node_id: life.machine.zone for life in self.lives()}
        wanted = set(self.shape.zones)
        return self._has_leaders() and all(
            set(meta.chain[-1].zones) == wanted
            and meta.replicas.following is None
            and {zones.get(node) for node in meta.replicas.current} == wanted
            and set(meta.replicas.current) <= set(meta.chain[-1].rule.nodes)
            for meta in self.metas()
        )

    async def wait_spread(self) -> None:
        await self.until(self.is_spread, "logs and tables are in all zones")

    async def end_all(self, machines: Iterable[Machine], how: str) -> None:
        await asyncio.gather(*(machine.end(how) for machine in machines))


class ZoneLoss(ZonedCluster):
    """Loses the zone ``lost``.

    ``loses_metadata``: the remaining zone has only a copy of the registers from before the last
    takeovers and restarts.
    """

    def __init__(
        self, loop: SimLoop, seed: int, shape: Shape, lost: str, *, loses_metadata: bool = False
    ) -> None:
        super().__init__(loop, seed, shape)
        self._luck = random.Random(f"zones {seed}")
        self._lost = self.in_zone(lost)
        self._left = [machine for machine in self.machines if machine.zone != lost]
        self._loses_metadata = loses_metadata

    async def start(self) -> None:
        await super().start()
        await self.wait_spread()

    async def disturb(self) -> None:
        copy = dict(self.registers.values)
        await asyncio.sleep(self._luck.random())
        if self._loses_metadata:
            for machine in self._luck.sample(self.machines, 2):
                await machine.end("stop")
                await machine.start()
                await self.until(self._has_leaders, "the restarted node is replaced or back")
        await self._cut_off(self._luck.choice((0.0, 0.5, 3.0)))
        await self.end_all(self._lost, "power")
        self.network.heal()
        for machine in self._lost:
            machine.get_disk()
        if len(set(self.shape.zones)) > 2:
            return
        await asyncio.sleep(self._luck.choice((0.1, 5.0, 30.0)))
        await (self._restore(copy) if self._loses_metadata else self._continue())
        await self.until(self._has_leaders, "the remaining zone leads all partitions")
        await self.until(lambda: all(each.result for each in self.work.requests), "all is answered")
        if any(meta.unsafe for meta in self.metas()):
            raise Violation("a segment was closed unsafely")
        await self._add_zone()

    async def _cut_off(self, seconds: float) -> None:
        """Separates the zone from the others. It must commit nothing meanwhile."""
        if not seconds:
            return
        for one, other in product(self._lost, self._left):
            self.network.cut(one.host, other.host)
            self.network.cut(other.host, one.host)
        await asyncio.sleep(_IN_FLIGHT_SECONDS)
        before = self._committed_in_lost_zone()
        await asyncio.sleep(seconds)
        if self._committed_in_lost_zone() != before:
            raise Violation("I-27: a zone has committed records while it was cut off")

    def _committed_in_lost_zone(self) -> dict[tuple[int, int], int]:
        nodes = {machine.life.host.identity.node_id for machine in self._lost if machine.life}
        chained = self.monitor._chained
        return {
            key: tail
            for key, tail in self.monitor._committed.items()
            if tail and chained[key].writer.node in nodes
        }

    async def _continue(self) -> None:
        found = await self.registers.scan(NODES_PREFIX)
        plan = zone_quorum.continue_in_zone(
            self.cluster_meta(), decode_nodes(found), self._left[0].zone
        )
        for node, value in plan.removed.items():
            await edit_register(self.registers, node_key(node), NodeMeta, lambda _, to=value: to)
        await edit_register(self.registers, CLUSTER_KEY, ClusterMeta, lambda _: plan.cluster)

    async def _restore(self, copy: dict[str, Versioned]) -> None:
        await self.end_all(self._left, self._luck.choice(("kill", "power")))
        self.monitor.are_registers_reliable = False
        self.registers.values = {
            key: Versioned(found.version + _VERSIONS_SINCE, found.value)
            if key.startswith(PARTITIONS_PREFIX)
            else found
            for key, found in continue_registers(copy, self._left[0].zone).registers.items()
        }
        for machine in self._left:
            await machine.start()
            await asyncio.sleep(self._luck.choice((0.0, 20.0)))

    async def _add_zone(self) -> None:
        for machine in self._lost:
            await machine.start()
        if self.shape.is_opted_in:
            await self.until(lambda: self.cluster_meta().replication == 2, "two copies again")
            await asyncio.sleep(5.0)
            plane = self.lives()[0].host.plane
            enabled = zone_quorum.enable(
                self.cluster_meta(), plane.membership.nodes, plane.detector
            )
            await edit_register(self.registers, CLUSTER_KEY, ClusterMeta, lambda _: enabled)
        await self.wait_spread()
