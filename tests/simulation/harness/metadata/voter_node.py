"""Nodes and metadata members that run on the machines of ``simulated_voters``."""

import asyncio
from types import SimpleNamespace

from tests.simulation.harness.environment.loop import OWNER
from tests.simulation.harness.environment.ports import SimClock, SimEntropy
from tests.simulation.harness.metadata.register_client import RegisterClient
from tests.simulation.harness.metadata.voter_machine import (
    JOURNAL_BYTES,
    Machine,
    Process,
    SimFolder,
    root_of,
)

from perdure.admin.api.cluster import voters
from perdure.admin.api.http.requests import Request
from perdure.admin.problems.cluster_status import ClusterStatus, NodeStatus
from perdure.cluster.control.membership import Identify, Membership
from perdure.cluster.control.register_cache import retry_until_available
from perdure.cluster.metadata.raft.client import RaftMetadata
from perdure.cluster.metadata.raft.member import MemberPorts, RaftMember, Sizes, Timing
from perdure.cluster.metadata.raft.peer_connection import MemberIdentity
from perdure.cluster.metadata.raft.state_machine import Applied
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.transport.fabric import Fabric
from perdure.core.errors import PerdureError
from perdure.core.task_supervisor import Supervisor
from perdure.node.bootstrap.cluster_bootstrap import ClusterBootstrap
from perdure.node.config.model import Config

KEYS = ("a", "b", "c")
_SIZES = Sizes(journal_bytes=JOURNAL_BYTES, entries_kept=15)


class VoterNode(Process):
    """A node's process, up to the point where its partitions would start."""

    def __init__(self, machine: Machine, config: Config) -> None:
        super().__init__(machine)
        self.clock = SimClock(self.world.loop)
        self.entropy = SimEntropy(self.world.draw_dice())
        self.registers: RaftMetadata | None = None
        self.membership: Membership
        self._config = config

    async def run(self) -> None:
        """Runs the node until something fails."""
        supervisor = Supervisor()
        starting = asyncio.ensure_future(self._start(supervisor))
        failed = asyncio.ensure_future(supervisor.wait_failed())
        await asyncio.wait((starting, failed), return_when=asyncio.FIRST_COMPLETED)
        if starting.done():
            starting.result()
        raise await failed

    async def _start(self, supervisor: Supervisor) -> None:
        formation = ClusterBootstrap(
            self._config,
            SimFolder(self.machine, ""),
            root_of(self.machine),
            self.clock,
            self.entropy,
            supervisor,
        )
        formed = await formation.run()
        membership = Membership(formed.registers, formed.joined.peer(), self.entropy)
        fabric = formed.fabric
        membership.on_nodes(lambda: fabric.set_directory(membership.directory()))
        membership.on_nodes(lambda: formed.fencing.on_nodes(membership.nodes))
        await retry_until_available(membership.refresh, "the registers", self.clock, self.entropy)
        fabric.serve(Identify, lambda _, probe, respond: respond(fabric.me), guests=True)
        await fabric.listen()
        supervisor.start("membership", membership.run())
        self.membership, self.registers = membership, formed.registers
        supervisor.start("client", self._use(self.registers))
        self.on_started(fabric, supervisor)

    def on_started(self, fabric: Fabric, supervisor: Supervisor) -> None:
        """Lets a subclass start further parts of the node."""

    async def _use(self, registers: RaftMetadata) -> None:
        world = self.world
        client = RegisterClient(registers, self.clock, world.dice, world.history, KEYS)
        while not world.is_over:
            if world.dice.random() < 0.2:
                await world.create(registers)
            else:
                await client.step()
            await asyncio.sleep(world.dice.random())

    async def name_voters(self, names: list[str], *, is_auto: bool = False) -> None:
        """Chooses the voters through the code of the admin API."""
        cluster = SimpleNamespace(
            status=self._status, control_plane=SimpleNamespace(membership=self.membership)
        )
        context = SimpleNamespace(cluster=cluster, clock=self.clock, entropy=self.entropy)
        request = Request(
            method="PATCH",
            version=0,
            parameters={},
            query={"names": ",".join(names), "auto": str(is_auto).lower()},
            content_type=None,
            body=b"",
        )
        try:
            await voters.set_voters(context, request)
        except PerdureError as refusal:
            self.world.note(f"operator refused: {type(refusal).__name__}")

    def _status(self) -> ClusterStatus:
        known, machines = self.membership, self.world.machines
        assert known.cluster is not None
        nodes = tuple(
            NodeStatus(
                node=node,
                value=known.nodes[node],
                state=NodeState.ALIVE if machines[known.nodes[node].name].node else NodeState.DEAD,
                loop_lag_ms=0,
                is_disk_unfit=False,
                led_count=0,
                held_count=0,
            )
            for node in known.members()
        )
        return ClusterStatus(
            cluster=known.cluster,
            seen_by=known.me.node,
            controller=None,
            nodes=nodes,
            partitions=(),
        )


class WatchedMember(RaftMember):
    """A metadata member that reports leaders and applied entries to the simulation."""

    def __init__(
        self, identity: MemberIdentity, ports: MemberPorts, timing: Timing, sizes: Sizes
    ) -> None:
        super().__init__(identity, ports, timing, _SIZES)
        self._world = OWNER.get().world
        self._apply_really = self.state.apply
        self.state.apply = self._watch_apply

    def tick(self) -> None:
        super().tick()
        if self._core._isLeader():
            self._world.on_leader(self.identity.quorum, self.term(), self.identity.node)

    def _watch_apply(self, blob: bytes) -> Applied:
        self._world.on_apply(self.identity.quorum, self.applied_index() + 1, blob)
        return self._apply_really(blob)
