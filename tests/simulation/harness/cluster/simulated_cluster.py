"""Simulates a whole cluster in one process, with nodes that die, lose power or connection, and
return.

One seed is a few machines with their disks and tables, a network, metadata registers, a service
that keeps running, and clients that send requests to any node. Nodes run as in production
(node/runtime/cluster_runtime.py), but with simulated disk, network, threads, time and random
numbers.

The checks are those of a single node (tests/simulation/harness/node/simulated_node.py). In the end,
the tables of all replicas must also be identical, byte for byte.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial

import msgspec
from tests.simulation.harness.cluster.cluster_clients import ClusterClients
from tests.simulation.harness.cluster.cluster_fault_injection import FaultInjection
from tests.simulation.harness.cluster.cluster_faults import PLAIN, draw_plan, seconds_of
from tests.simulation.harness.cluster.cluster_machine import ClusterLife, Machine, NodeClient
from tests.simulation.harness.cluster.cluster_monitor import Monitor, watching
from tests.simulation.harness.cluster.cluster_registers import WatchedRegisters
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.environment.network import SimNetwork
from tests.simulation.harness.node.simulated_node import (
    KEYS,
    PARTITIONS,
    SimulatedNode,
    Violation,
    has_work,
)
from tests.simulation.harness.services.registered_service import make_catalogue
from tests.simulation.harness.services.service_link import Trap

from perdure.cluster.control.membership import provision
from perdure.cluster.log.partition_register import partition_key
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.membership import CLUSTER_FORMAT_VERSION, ClusterMeta, ZoneQuorum
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.core.hashing import key_partition_key
from perdure.core.ids import partition_of
from perdure.engine.tables.keys import object_group, state_suffix
from perdure.node.invoker.interfaces import DeploymentCaller, Workers
from perdure.node.partition.gateway import LocalPartition
from perdure.node.registry.catalogue import Catalogue
from perdure.node.runtime.cluster_runtime import ClusterPorts

FINGERPRINT = "cd" * 16
HEAL_SECONDS = 300.0

ACTING = (ReplicaState.LEADER, ReplicaState.DRAINING)

_ALWAYS = 1 << 30
_RETURN_SECONDS = 60.0  # long enough for the controller to choose this node again


@dataclass(frozen=True, kw_only=True)
class Shape:
    """The size of a cluster: nodes, copies of a record, replicas of a partition's tables.

    ``zones`` has one letter per node. ``is_opted_in``: the zone quorum is on from the start.
    """

    nodes: int = 3
    replication: int = 2
    replicas: int = 3
    zones: str = ""
    is_opted_in: bool = False

    def __str__(self) -> str:
        where = f" in zones {self.zones}" if self.zones else ""
        return f"{self.nodes} nodes{where}, {self.replication} copies, {self.replicas} replicas"


@dataclass(frozen=True, kw_only=True)
class Omissions:
    """Numbers of the faults and requests of a seed to leave out."""

    faults: frozenset[int] = frozenset()
    requests: frozenset[int] = frozenset()


class NoProgress(Violation):
    """The cluster makes no progress, although nothing is lost or repeated."""


THREE = Shape()
FIVE = Shape(nodes=5, replication=3, replicas=5)
SPREAD = Shape(nodes=5, replication=2, replicas=3)
THREE_ZONES = Shape(nodes=5, zones="aabbc")
TWO_ZONES = Shape(nodes=4, zones="aabb")
LOPSIDED = Shape(nodes=3, zones="aab", is_opted_in=True)


class SimulatedCluster:
    """The machines, the service and the clients of one seed."""

    def __init__(
        self,
        loop: SimLoop,
        seed: int,
        shape: Shape = THREE,
        kinds: tuple[str, ...] = PLAIN,
        faults: int = 8,
        omissions: Omissions | None = None,
    ) -> None:
        self.loop = loop
        self.fingerprint = FINGERPRINT
        self.shape = shape
        self.context = copy_context()
        omissions = omissions or Omissions()
        self.dice = random.Random(seed)
        plan = draw_plan(self.dice, shape.nodes, kinds, faults)
        self.plan = tuple(at for number, at in enumerate(plan) if number not in omissions.faults)
        self.work = SimulatedNode(self.dice.getrandbits(64))
        self.work.leave_out(omissions.requests)
        self.is_flaky = self.dice.random() < 0.5
        self.network = SimNetwork(random.Random(self.dice.getrandbits(64)))
        self.has_links = "zombie" in kinds
        self.held_share = 0.0  # of messages to services, by flow control; only with links
        self.relayed_share = 0.0  # of connections to services, by other nodes; only with links
        self.trap = Trap(loop)
        self.hurry: Callable[[], None] = _nothing
        self.monitor = self.make_monitor()
        self.registers = WatchedRegisters(random.Random(self.dice.getrandbits(64)), self.monitor)
        self.machines = [Machine(self, number + 1) for number in range(shape.nodes)]
        self.happened = Counter[str]()
        self.pause_seconds = 0.0  # the longest call, in simulations that time their calls

    def make_monitor(self) -> Monitor:
        """Returns the monitor that checks this cluster."""
        return Monitor()

    def before_join(self, machine: Machine) -> None:
        """Called before a starting process registers itself and its release."""

    def equip(self, life: ClusterLife, ports: ClusterPorts) -> ClusterPorts:
        """Adds ports to a new process; called within it."""
        return ports

    def make_catalogue(self) -> Catalogue:
        """Returns the registered services."""
        return make_catalogue()

    def make_caller(self, life: ClusterLife, dice: random.Random) -> DeploymentCaller | None:
        """Returns the way to other services than the usual one; called within a new process."""
        return None

    def workers_of(self, life: ClusterLife) -> Workers | None:
        """Returns the workers of a new process; called after ``make_caller``."""
        return None

    def streams_url(self, life: ClusterLife) -> str:
        """Returns where services publish, or nothing."""
        return ""

    def on_opened(self, life: ClusterLife) -> None:
        """Called within a process that has joined the cluster."""

    async def start(self) -> None:
        """Creates the cluster and starts all machines."""
        await self.make()
        for machine in self.machines:
            await machine.start()

    async def make(self) -> None:
        """Writes the cluster's first registers."""
        cluster = ClusterMeta(
            format=CLUSTER_FORMAT_VERSION,
            name="sim",
            fingerprint=self.fingerprint,
            partition_count=PARTITIONS,
            replication=self.shape.replication,
            partition_replicas=self.shape.replicas,
            zone_quorum=ZoneQuorum.ON if self.shape.is_opted_in else ZoneQuorum.AUTO,
        )
        await provision(self.registers, cluster)

    async def lose_leader(self) -> None:
        """Kills the node that leads most partitions, soon after the start. The others must take
        over."""
        await self.start()
        await self.until(self._has_leaders, "every partition has one leader")
        await asyncio.sleep(self.dice.choice((0.0, 0.1, 0.5, 2.0)))
        victim = max(self.machines, key=_led_count)
        await victim.end("kill")
        await self.until(self._has_leaders, "every partition has a leader among the others")
        for life in self.lives():
            await life.machine.end("stop")

    async def break_disk_of_leader(self, *, hangs: bool) -> None:
        """Breaks the disk of the node that leads most partitions. The others must take over.

        Either the disk hangs, or the tables can't be written while the log still has room.
        """
        with watching(self.monitor):
            await self.start()
            await self.until(self._has_leaders, "every partition has one leader")
            victim = max(self.machines, key=_led_count)
            if hangs:
                assert victim.life is not None
                victim.life.hang_disk()
            for tables in () if hangs else victim.tables:
                tables.refusals = _ALWAYS
            clients_outside = ClusterClients(
                self.dice, self.work, self.happened, self.node_clients, 5.0, self.monitor
            )
            clients = [
                asyncio.ensure_future(clients_outside.request_until_done(item))
                for item in self.work.requests
            ]
            helper = asyncio.ensure_future(clients_outside.complete_awakeables())
            try:
                await self.until(
                    lambda: all(client.done() for client in clients), "all is answered"
                )
                await self.until(lambda: not _led_count(victim), "leaders have left the bad disk")
                await asyncio.sleep(_RETURN_SECONDS)
                assert not _led_count(victim), "and don't come back"
            finally:
                for task in (*clients, helper):
                    task.cancel()
                await asyncio.gather(*clients, helper, return_exceptions=True)
            for life in self.lives():
                await life.machine.end("kill")

    async def run(self) -> None:
        """Runs the cluster with faults, then heals them. All requests must complete."""
        with watching(self.monitor):
            await self._run()
        self.monitor.raise_violation()

    async def _run(self) -> None:
        await self.start()
        self.registers.is_unreliable = True
        clients_outside = ClusterClients(
            self.dice,
            self.work,
            self.happened,
            self.node_clients,
            2.0 + seconds_of(self.plan),
            self.monitor,
        )
        self.hurry = clients_outside.hurry
        clients = [
            asyncio.ensure_future(clients_outside.request_until_done(item))
            for item in self.work.requests
        ]
        helper = asyncio.ensure_future(clients_outside.complete_awakeables())
        try:
            await self.disturb()
            await self._heal()
            await self.until(lambda: all(client.done() for client in clients), "all is answered")
            await asyncio.gather(*clients)
            await self.until(self._is_done, "everything is done everywhere")
        finally:
            for task in (*clients, helper):
                task.cancel()
            await asyncio.gather(*clients, return_exceptions=True)
            with suppress(asyncio.CancelledError):
                await helper
        await self._check_tables()
        for machine in self.machines:
            await machine.end("stop")
        for request in self.work.requests:
            self.work.check(request)

    async def disturb(self) -> None:
        """Injects the faults, while clients send requests."""
        await FaultInjection(self).run(self.plan)

    async def _heal(self) -> None:
        self.network.heal()
        self.registers.is_unreliable = False
        await self.until(self._has_leaders, "every partition has one leader")

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = self.loop.time() + HEAL_SECONDS
        while not condition():
            self.check_lives()
            if self.loop.time() > deadline:
                raise NoProgress(f"not after {HEAL_SECONDS} s: {what}; {self._describe()}")
            await asyncio.sleep(0.1)

    # --- What is seen ---------------------------------------------------------------------------

    def lives(self) -> list[ClusterLife]:
        lives = (machine.life for machine in self.machines)
        return [life for life in lives if life is not None and life.is_up]

    def node_clients(self) -> list[NodeClient]:
        """Returns access to each node that is up."""
        return [NodeClient(life) for life in self.lives()]

    def check_lives(self) -> None:
        """Checks that no partition was halted or broken, and that only leaders act (I-14)."""
        self.monitor.raise_violation()
        if self.loop.failures:
            raise self.loop.failures[0]
        for life in self.lives():
            for led in life.host.partitions:
                partition = led.processor.partition
                state = life.host.plane.leaderships.state(partition)
                if life.is_repairing(partition):
                    continue
                if led.processor.halted is not None:
                    raise led.processor.halted
                if state is ReplicaState.BROKEN:
                    raise NoProgress(f"partition {partition} is broken on {life.machine.name}")
                if led.leader.is_leading and state not in ACTING:
                    raise Violation(f"{life.machine.name} is {state} and leads {partition}")

    def _describe(self) -> str:
        open_requests = [item.command.id.hex() for item in self.work.requests if not item.result]
        leaders = [
            (life.machine.name, life.host.plane.leaderships.led(), has_work(life.host.partitions))
            for life in self.lives()
        ]
        heads = {
            number: {
                life.machine.name: life.host.partitions[number].processor.store.applied_lsn
                for life in self._holders(number)
            }
            for number in range(PARTITIONS)
        }
        return f"open {open_requests}, leaders {leaders}, applied {heads}"

    def _has_leaders(self) -> bool:
        leaders = [
            sum(
                life.host.plane.leaderships.state(partition) is ReplicaState.LEADER
                for life in self.lives()
            )
            for partition in range(PARTITIONS)
        ]
        return leaders == [1] * PARTITIONS

    def _holders(self, partition: int) -> list[ClusterLife]:
        """Returns the running processes that hold a replica of the partition."""
        value = self.registers.values[partition_key(partition)].value
        named = msgspec.msgpack.decode(value, type=PartitionMeta).replicas.all_nodes
        return [life for life in self.lives() if life.host.identity.node_id in named]

    def _is_done(self) -> bool:
        expected = self.work.expected_counts()
        counts = Counter[str]()
        for partition in range(PARTITIONS):
            replicas = [life.host.partitions[partition] for life in self._holders(partition)]
            if has_work(replicas):
                return False
            if len({led.processor.store.applied_lsn for led in replicas}) != 1:
                return False
            for key in KEYS:
                if _partition_of_key(key) == partition:
                    counts[key] = _count(replicas[0], key)
        if any(counts[key] > expected[key] for key in KEYS):
            raise Violation(f"added too often: {counts}, expected {expected}")
        return counts == expected

    async def _check_tables(self) -> None:
        """Checks that all replicas have identical tables."""
        for partition in range(PARTITIONS):
            await self.until(partial(self._are_flushed, partition), "all is in the tables")
            holders = self._holders(partition)
            contents = [life.machine.tables[partition].committed for life in holders]
            if any(other != contents[0] for other in contents):
                raise Violation(f"replicas of partition {partition} differ: {_diff(contents)}")

    def _are_flushed(self, partition: int) -> bool:
        """True if all replicas have applied the same records and flushed them."""
        holders = self._holders(partition)
        processors = [life.host.partitions[partition].processor for life in holders]
        for life, processor in zip(holders, processors, strict=True):
            if not processor.is_flushed():  # The monitor sees only what happens within a process.
                life.context.copy().run(processor.flush, _nothing)
        positions = {(each.store.applied_lsn, each.store.durable_lsn) for each in processors}
        return len(positions) == 1 and all(each.is_flushed() for each in processors)


def _count(led: LocalPartition, key: str) -> int:
    entry = led.processor.store.state.get(object_group("Counter", key), state_suffix(b"n"))
    return int(entry.value) if entry is not None else 0


def _led_count(machine: Machine) -> int:
    return len(machine.life.host.plane.leaderships.led()) if machine.life is not None else 0


def _nothing() -> None:
    """Callback that does nothing."""


def _partition_of_key(key: str) -> int:
    return partition_of(key_partition_key(key), PARTITIONS)


def _diff(contents: list[dict[bytes, bytes]]) -> list[bytes]:
    keys = set[bytes]().union(*contents)
    return sorted(key for key in keys if len({content.get(key) for content in contents}) > 1)[:5]
