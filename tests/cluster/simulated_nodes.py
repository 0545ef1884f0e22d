"""Some nodes with a replicated log each, over a simulated network and simulated disks.

All nodes share one local metadata store. ``simulate`` runs a test on virtual time. A node's process
can be killed or lose power, and start again on its disk.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.network import SimHostNetwork, SimNetwork
from tests.simulation.harness.environment.ports import SimClock, SimEntropy, SimExecutor

from perdure.cluster.log.group_commit import WalWriter
from perdure.cluster.log.log_follower import Follower, FollowerPorts
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.log_server_rpc import LogServerRpc
from perdure.cluster.log.replay import restore_replicas
from perdure.cluster.log.replication_sender import ReplicationSender
from perdure.cluster.log.segment_log import LogBatcher, ReplicaProblem, SegmentLog
from perdure.cluster.log.takeover import Plan, Takeover, take_over
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.cluster.protocol.handshake import ClusterIdentity
from perdure.cluster.protocol.log_replica import ReplicaCore
from perdure.cluster.protocol.log_types import CommittedRecord, Member, NodeId, Proposal, Writer
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.transport.fabric import Fabric
from perdure.cluster.transport.interface import PeerAddress
from perdure.core.task_supervisor import Supervisor
from perdure.storage.wal import WalIdentity, WalSizes
from perdure.storage.wal_format import Record
from perdure.storage.wal_recovery import open_wal

FINGERPRINT = b"F" * 16
SIZES = WalSizes(first_file=64 * 1024, file=256 * 1024, free_min=0, reserve=1024)
DEADLINE_S = 60.0


class SlowDisk:
    """An executor whose jobs each take a fixed time."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds

    def submit(
        self, job: Callable[[], float], done: Callable[[float], None], failed: object
    ) -> None:
        asyncio.get_running_loop().call_later(self.seconds, lambda: done(job()))


class NodeProcess:
    """One run of a node's process."""

    def __init__(self, world: "SimulatedNodes", node: "Node") -> None:
        self.world = world
        self.node = node
        self.peer = Peer(node.id, node.starts, world.dice.getrandbits(60), node.uuid)
        self.supervisor = Supervisor()
        entropy = SimEntropy(random.Random(world.dice.getrandbits(64)))
        self.host_network: SimHostNetwork = world.network.host_network(node.host)
        self.fabric = Fabric(
            me=self.peer,
            cluster=ClusterIdentity(name="test", fingerprint=FINGERPRINT, secret=None),
            network=self.host_network,
            entropy=entropy,
            supervisor=self.supervisor,
        )
        self.replicas = ReplicaCore(self.peer.member)
        identity = WalIdentity(fingerprint=FINGERPRINT, storage_uuid=node.uuid)
        self.wal = open_wal(
            node.disk,
            identity,
            entropy,
            restore_replicas(self.replicas),
            lambda _segment, _end: False,
            SIZES,
        ).wal
        clock = SimClock(world.loop)
        self.writer = WalWriter(
            self.wal,
            clock,
            self._executor(),
            self._executor(),
            self.supervisor.fail,
            self.replicas.checkpoint,
        )
        self.server = LogServer(self.replicas, self.writer)
        self.service = LogServerRpc(self.server, self.fabric)
        self.sender = ReplicationSender(self.fabric, clock)
        self.batcher = LogBatcher(self.writer, self.sender)
        self.committed: list[tuple[int, bytes]] = []
        self.stopped: list[str] = []
        self.problems: list[ReplicaProblem] = []
        self.log: SegmentLog[bytes] | None = None
        self.tasks: list[asyncio.Task[Any]] = []

    def _executor(self) -> SimExecutor:
        return SimExecutor(random.Random(self.world.dice.getrandbits(64)), delay_ms_max=1)

    async def take_over(self, **options: Any) -> Takeover:
        """Takes over partition 0, by default with the simulation's nodeset."""
        defaults: dict[str, Any] = {
            "sender": self.sender,
            "nodeset": self.world.members(),
            "replication": self.world.replication,
            "reason": "test",
        }
        metadata = options.pop("metadata", self.world.metadata)
        writer = Writer(self.peer.node, self.peer.generation, self.peer.incarnation)
        return await take_over(
            0,
            metadata,
            self.server,
            writer,
            options.pop("applied", 0),
            Plan(**{**defaults, **options}),
        )

    async def lead(self, **options: Any) -> Takeover:
        """Takes over partition 0 and opens its log."""
        takeover = await self.take_over(**options)
        log: SegmentLog[bytes] = SegmentLog(
            takeover.opened,
            self.peer.member,
            self.server,
            self.batcher,
            self._on_committed,
            self.stopped.append,
        )
        log.on_problem = self.problems.append
        self.log = log
        return takeover

    def append(self, *payloads: bytes) -> None:
        assert self.log is not None
        for payload in payloads:
            self.log.append(Proposal(kind=1, payload=payload, created_at_ms=0), payload)

    async def write(self, *payloads: bytes) -> None:
        """Appends records and waits until they are committed."""
        count = len(self.committed) + len(payloads)
        self.append(*payloads)
        await self.world.until(lambda: len(self.committed) == count)

    def _on_committed(self, records: list[CommittedRecord[bytes]]) -> None:
        self.committed.extend((record.lsn, record.context) for record in records)

    def follow(self, after: int = 0, metadata: MetadataStore | None = None) -> list[Record]:
        """Returns a list that grows with the records of a follower."""
        found: list[Record] = []

        async def deliver(records: list[Record]) -> None:
            found.extend(records)

        self.start(self.follower(after, metadata).run(deliver))
        return found

    def follower(
        self,
        after: int = 0,
        metadata: MetadataStore | None = None,
        epoch: int | None = None,
        **ports: Any,
    ) -> Follower:
        sources = FollowerPorts(
            metadata=metadata or self.world.metadata,
            server=self.server,
            transport=self.fabric,
            **ports,
        )
        return Follower(0, after + 1, sources, epoch)

    async def read(self, until: int, after: int = 0, **ports: Any) -> list[tuple[int, bytes]]:
        """Returns all records below ``until``."""
        found: list[tuple[int, bytes]] = []

        async def deliver(records: list[Record]) -> None:
            found.extend((record.lsn, record.payload) for record in records)

        async with asyncio.timeout(DEADLINE_S):
            await self.follower(after, **ports).run(deliver, until)
        return found

    def start(self, work: Any) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(work)
        self.tasks.append(task)
        return task

    async def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        self.sender.close()
        self.writer.close()
        await self.fabric.aclose()
        failure = self.supervisor.failure
        await self.supervisor.aclose()
        if failure is not None:
            raise failure


class Node:
    """A machine. Its disk remains when its process ends."""

    def __init__(self, world: "SimulatedNodes", number: int) -> None:
        self.world = world
        self.id = NodeId(number)
        self.host = f"node-{number}:5122"
        self.disk = SimDisk(random.Random(world.dice.getrandbits(64)))
        self.uuid = b"%016d" % number
        self.starts = 0
        self.process: NodeProcess | None = None

    @property
    def running(self) -> NodeProcess:
        assert self.process is not None
        return self.process

    async def start(self) -> NodeProcess:
        self.starts += 1
        self.process = NodeProcess(self.world, self)
        await self.process.fabric.listen()
        self.world.publish_addresses()
        return self.process

    async def kill(self, *, loses_power: bool = False) -> None:
        """Ends the process. With a power loss, data that wasn't synced is lost."""
        process, self.process = self.running, None
        if loses_power:
            process.host_network.lose_power()
            self.disk.lose_power()
        else:
            process.host_network.kill()
            self.disk.kill()
        await process.stop()

    def wipe(self) -> None:
        """Replaces the disk by an empty one."""
        self.uuid = b"%08d%08d" % (self.id, self.starts + 1)
        self.disk = SimDisk(random.Random(self.world.dice.getrandbits(64)))


class SimulatedNodes:
    """Nodes 1 to n. The first ``nodeset`` of them store segments."""

    def __init__(self, loop: SimLoop, seed: int, nodes: int, replication: int) -> None:
        self.loop = loop
        self.dice = random.Random(seed)
        self.network = SimNetwork(random.Random(self.dice.getrandbits(64)))
        self.metadata = FileMetadata(SimDisk(random.Random(1)))
        self.replication = replication
        self.nodes = [Node(self, number + 1) for number in range(nodes)]
        self.nodeset = min(nodes, 2 * replication - 1)

    def members(self) -> tuple[Member, ...]:
        return tuple(Member(node.id, node.uuid) for node in self.nodes[: self.nodeset])

    def publish_addresses(self) -> None:
        directory = {node.id: PeerAddress(address=node.host) for node in self.nodes}
        for node in self.nodes:
            if node.process is not None:
                node.process.fabric.set_directory(directory)

    async def until(self, condition: Callable[[], object]) -> None:
        deadline = self.loop.time() + DEADLINE_S
        while not condition():
            assert self.loop.time() < deadline, "the condition never held"
            await asyncio.sleep(0.002)

    async def connected(self) -> None:
        """Waits until each process has a session to every other one."""
        processes = [node.process for node in self.nodes if node.process is not None]
        await self.until(
            lambda: all(
                one.fabric.session(other.peer.node) == other.peer
                for one in processes
                for other in processes
                if one is not other
            )
        )


def simulate(
    body: Callable[[SimulatedNodes], Awaitable[None]],
    *,
    nodes: int = 3,
    replication: int = 2,
    seed: int = 1,
) -> None:
    """Runs ``body`` with nodes that are started and connected."""

    async def main(loop: SimLoop) -> None:
        world = SimulatedNodes(loop, seed, nodes, replication)
        for node in world.nodes:
            await node.start()
        await world.connected()
        try:
            await body(world)
        finally:
            for node in world.nodes:
                if node.process is not None:
                    await node.running.stop()

    run(seed, main)
