"""Machines of a simulated cluster, and the processes that run on them one after the other.

Each process has a context of its own (tests/simulation/harness/environment/loop.py). So it can be
paused as a whole, with its threads and timers, and continue later with everything overdue.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.loop import OWNER
from tests.simulation.harness.environment.network import SimHostNetwork
from tests.simulation.harness.environment.ports import (
    SimClock,
    SimEntropy,
    SimExecutor,
    SimStore,
    SimTables,
)
from tests.simulation.harness.node.simulated_node import CAPACITY, PARTITIONS, SIZES
from tests.simulation.harness.services.relayed_link import RelayingNode
from tests.simulation.harness.services.service import SimService
from tests.simulation.harness.services.service_link import Cable, Hop, LinkedService

from perdure.cluster.control.membership import Joined, join
from perdure.cluster.protocol.handshake import ClusterIdentity
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import Addresses, NodeMeta, NodeRole
from perdure.cluster.protocol.node_start import NodeProfile
from perdure.cluster.transport.fabric import Fabric
from perdure.core.entropy import Entropy
from perdure.core.errors import (
    DiskFull,
    MetadataUnavailable,
    PartitionUnavailable,
    PerdureError,
    StoreUnreadable,
)
from perdure.core.ids import InvocationId
from perdure.core.task_supervisor import Supervisor
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.apply_version import APPLY_VERSION, VERSIONS
from perdure.engine.commands.commands import Command
from perdure.engine.tables.invocations import Result
from perdure.node.runtime.cluster_runtime import ClusterPorts, ClusterRuntime, identity_of
from perdure.node.runtime.interfaces import RuntimeOptions, RuntimePorts

if TYPE_CHECKING:
    from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster

THREAD_MS = 2.0


class Machine:
    """A node's disk and tables, which survive its processes.

    ``apply_version`` is the latest one that the release on the machine knows.
    """

    def __init__(self, world: "SimulatedCluster", number: int) -> None:
        self.world = world
        self.name = f"node-{number}"
        self.host = f"node-{number}:5123"
        self.zone = world.shape.zones[number - 1 : number]
        self.cable = Cable(world.loop)  # connects the machine to the services
        self.disk: SimDisk
        self.tables: list[SimTables]
        self.life: ClusterLife | None = None
        self.apply_version = APPLY_VERSION
        self.is_read_only = False
        self.lock = asyncio.Lock()  # held while a process is started or ended
        self.get_disk()

    def get_disk(self) -> None:
        """Replaces the disk by an empty one."""
        self.world.monitor.on_wiped(self)
        self.disk = SimDisk(random.Random(self.world.dice.getrandbits(64)), CAPACITY)
        self.tables = [SimTables(self.disk) for _ in range(PARTITIONS)]

    async def start(self) -> None:
        """Starts processes until one is up: without metadata or disk space, a start fails."""
        while True:
            life = ClusterLife(self.world, self)
            self.life = life
            try:
                await life.run_inside(life.boot())
            except (MetadataUnavailable, DiskFull):
                self.world.happened["start failed"] += 1
                self.life = None
                await life.abort_start()
                await asyncio.sleep(0.3)
            else:
                self.world.monitor.on_boot(life)
                return

    async def end(self, how: str) -> None:
        """Ends the process. ``stop`` hands over first; ``kill`` and ``power`` end it at once."""
        life, self.life = self.life, None
        if life is None:
            return  # another process has failed, and the whole cluster is being ended
        failure = life.supervisor.failure
        if how == "stop":
            self.world.loop.continue_owner(life)
            await life.run_inside(life.host.close())
            failure = life.supervisor.failure
            life.is_up = False
            life.relaying.die()
        else:
            life.die(is_power_lost=how == "power")
            await life.run_inside(life.host.abandon())
        await life.run_inside(life.fabric.aclose())
        running = {
            name
            for task, name in life.supervisor._tasks.items()
            if not (task.done() or task.cancelling())
        }
        assert running.isdisjoint(("trim", "comparison")), "a task has outlived its storage"
        await life.run_inside(life.supervisor.aclose())
        if failure is not None and not life.may_fail:
            raise failure


@dataclass(frozen=True, slots=True)
class NodeClient:
    """Access to one process for clients. Requests run in the process's context, or never."""

    life: "ClusterLife"

    def propose(
        self,
        command: Command,
        partition_key: int,
        on_applied: Callable[[Outcome], None],
        on_lost: Callable[[PerdureError], None],
        is_awaited: bool = False,
    ) -> None:
        """Like ``RoutedGateway.propose``, but reports all errors through ``on_lost``."""

        def request() -> None:
            if not self.life.is_up:
                on_lost(PartitionUnavailable("the node is gone"))
                return
            try:
                gateway = self.life.host.gateway
                gateway.propose(command, partition_key, on_applied, on_lost, is_awaited=is_awaited)
            except PerdureError as error:
                on_lost(error)

        self.life.world.loop.call_soon(request, context=self.life.context.copy())

    def wait(
        self, invocation: InvocationId, on_result: Callable[[Result | PerdureError], None]
    ) -> None:
        """Waits for a result; called from within the process."""
        self.life.host.gateway.wait(invocation, on_result)


class ClusterLife:
    """One run of a node's process. ``may_fail``: a fault of its disk was injected."""

    def __init__(self, world: "SimulatedCluster", machine: Machine) -> None:
        self.world = world
        self.machine = machine
        self.context = copy_context()
        self.context.run(OWNER.set, self)
        self.supervisor = Supervisor()
        self.host_network: SimHostNetwork = world.network.host_network(machine.host)
        self.fabric: Fabric
        self.host: ClusterRuntime
        self.clock = SimClock(world.loop)
        pass_by = partial(world.trap.pass_by, self)
        self.relaying = RelayingNode(self, machine.cable, self.context, self.clock, pass_by)
        self._threads: list[SimExecutor] = []
        self.is_up = False
        self.may_fail = False
        self.is_killed = False
        self.has_opened = False

    async def run_inside(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine as part of this process."""
        await self.world.loop.create_task(work, context=self.context.copy())

    async def boot(self) -> None:
        """Starts the node as in production, until it takes part in the cluster."""
        world, machine = self.world, self.machine
        entropy = SimEntropy(dice := random.Random(world.dice.getrandbits(64)))
        world.before_join(machine)
        joined = await self.join_cluster(entropy)
        catalogue = world.make_catalogue()
        caller = world.make_caller(self, dice) or self._service(dice)
        ports = RuntimePorts(
            disk=machine.disk,
            open_env=lambda partition: SimStore(machine.tables[partition]),
            metadata=world.registers,
            clock=self.clock,
            entropy=entropy,
            log_thread=self.make_thread(dice),
            housekeeping_thread=self.make_thread(dice),
            storage_thread=self.make_thread(dice),
            caller=caller,
            catalogue=lambda: catalogue,
            workers=world.workers_of(self),
            on_failure=self.supervisor.fail,
            wal_sizes=SIZES,
            open_source=world.work.open_source,
            rule_source=world.work.rule_source,
            streams_url=lambda: world.streams_url(self),
            loop_cpu_s=float,
        )
        cluster = world.equip(
            self,
            ClusterPorts(
                joined=joined,
                registers=world.registers,
                transport=self.fabric,
                listen=self.fabric.listen,
                supervisor=self.supervisor,
                read_thread=self.make_thread(dice),
            ),
        )
        options = RuntimeOptions(
            slots=4,
            software="sim",
            apply_version=machine.apply_version,
            is_read_only=machine.is_read_only,
        )
        self.host = ClusterRuntime(identity_of(joined), ports, options, cluster)
        self.has_opened = True
        await self.host.open()
        world.on_opened(self)
        self.is_up = True

    async def join_cluster(self, entropy: Entropy) -> Joined:
        """Registers this process in the cluster's metadata, and creates its fabric."""
        world, machine = self.world, self.machine
        profile = NodeProfile(
            name=machine.name,
            addresses=Addresses(fabric=machine.host),
            zone=machine.zone,
            roles=tuple(NodeRole),
            software=VERSIONS[machine.apply_version],
            incarnation=entropy.bits(60),
            new_disk_uuid=f"{entropy.bits(128):032x}",
        )
        joined = await join(
            world.registers, machine.disk, "sim", profile, _is_never_running, entropy
        )
        fingerprint = identity_of(joined).fingerprint
        self.fabric = Fabric(
            me=joined.peer(),
            cluster=ClusterIdentity(name="sim", fingerprint=fingerprint, secret=None),
            network=self.host_network,
            entropy=entropy,
            supervisor=self.supervisor,
        )
        return joined

    def _service(self, dice: random.Random) -> SimService:
        world = self.world
        ledger, context, is_flaky = world.work.ledger, world.context, world.is_flaky
        if not world.has_links:
            return SimService(ledger, dice, self.clock, is_flaky=is_flaky, context=context)
        pass_by = partial(world.trap.pass_by, self)
        return LinkedService(
            ledger,
            dice,
            self.clock,
            is_flaky=is_flaky,
            context=context,
            pass_by=pass_by,
            cable=self.machine.cable,
            owner=self,
            held_share=world.held_share,
            find_hop=partial(self._find_hop, dice),
        )

    def _find_hop(
        self, dice: random.Random, reset_service: Callable[[], None], lose_node: Callable[[], None]
    ) -> Hop | None:
        """Lets another node pass some of the connections on."""
        if not self.world.relayed_share or dice.random() > self.world.relayed_share:
            return None
        lives = [machine.life for machine in self.world.machines]
        others = [life for life in lives if life is not None and life.is_up and life is not self]
        if not others:
            return None
        return dice.choice(others).relaying.join(reset_service, lose_node)

    def die(self, *, is_power_lost: bool) -> None:
        """Ends the process: nothing of it reaches its disk or another node any longer."""
        self.is_up = False
        self.is_killed = True
        if is_power_lost:
            self.host_network.lose_power()
            self.machine.disk.lose_power()
        else:
            self.host_network.kill()
            self.machine.disk.kill()
        for thread in self._threads:
            thread.kill()
        self.relaying.die()
        self.world.loop.drain_owner(self)

    async def abort_start(self) -> None:
        """Ends a process that failed to start."""
        self.die(is_power_lost=False)
        if self.has_opened:
            await self.run_inside(self.host.abandon())
            await self.run_inside(self.fabric.aclose())
        await self.run_inside(self.supervisor.aclose())

    def delay(self, delay_ms_max: float) -> None:
        """Sets how long the disk takes for each job of a thread."""
        for thread in self._threads:
            thread.delay_ms_max = delay_ms_max

    def hang_disk(self) -> None:
        """Stops the disk from responding. The event loop knows the disk as slow, and leaves it
        to threads."""
        self.machine.disk.on_sync = self._wait_long
        for thread in self._threads:
            thread.hang()

    def free_disk(self) -> None:
        """Lets the disk respond again."""
        for thread in self._threads:
            self.context.copy().run(thread.resume)

    def damage_tables(self, partition: int) -> None:
        """Makes the process find that a partition's tables are damaged, which starts a repair."""
        store = self.host.partitions[partition].processor.store.kv_store
        assert isinstance(store, SimStore)
        damage = StoreUnreadable("simulated damage", is_damaged=True)

        def empty_tables() -> bool:
            self.world.monitor.on_damaged(self, partition)
            return store.start_over()

        self.context.copy().run(self.host._replicas[partition].repair, damage, empty_tables)

    def is_repairing(self, partition: int) -> bool:
        """Returns whether a partition is halted until its damaged tables have been emptied."""
        replica = self.host._replicas.get(partition)
        return replica is not None and replica._repair is not None

    def _wait_long(self) -> None:
        self.clock.spent += 1.0

    def make_thread(self, dice: random.Random) -> SimExecutor:
        """Returns a new thread of this process."""
        thread = SimExecutor(random.Random(dice.getrandbits(64)), delay_ms_max=THREAD_MS)
        self._threads.append(thread)
        return thread


async def _is_never_running(node: NodeId, value: NodeMeta) -> bool:
    return False
