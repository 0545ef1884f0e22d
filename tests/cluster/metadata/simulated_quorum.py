"""Metadata members and their clients, in virtual time over a simulated network.

Nodes 1 to 3 have members. Node 4 has none and uses those of the others. As in reality, the members
have a fabric of their own.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Coroutine
from typing import Any

from tests.simulation.harness.environment.disk import PowerLoss, SimDisk
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.network import SimHostNetwork, SimNetwork
from tests.simulation.harness.environment.ports import SimClock, SimEntropy

from perdure.cluster.metadata.raft.client import MemberUnreachable, RaftMetadata
from perdure.cluster.metadata.raft.member import MemberPorts, RaftMember, Sizes, Timing
from perdure.cluster.metadata.raft.member_api import (
    GetStatus,
    MemberRequest,
    MemberResponse,
    RaftFrame,
    StatusResponse,
    decode_request,
    decode_response,
    encode,
)
from perdure.cluster.metadata.raft.member_service import MemberService
from perdure.cluster.metadata.raft.member_storage import count_start, draw_storages, provision
from perdure.cluster.metadata.raft.peer_connection import MemberIdentity
from perdure.cluster.metadata.raft.peer_transport import PeerGenerations, serve_peers
from perdure.cluster.metadata.raft.remote_member import RemoteMember, serve_metadata_requests
from perdure.cluster.protocol.handshake import ClusterIdentity
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.transport.fabric import Fabric
from perdure.cluster.transport.interface import PeerAddress
from perdure.core.task_supervisor import Supervisor

CLUSTER = ClusterIdentity(name="test", fingerprint=b"F" * 16, secret=None)
OUTSIDER = NodeId(4)


class _LocalMember:
    """Calls a member in the same process, with encoded messages."""

    def __init__(self, quorum: "SimQuorum", node: NodeId) -> None:
        self._quorum = quorum
        self._node = node

    async def request(self, request: MemberRequest, timeout_s: float) -> MemberResponse:
        member = self._quorum.processes.get(self._node)
        if member is None:
            raise MemberUnreachable("no process")
        try:
            async with asyncio.timeout(timeout_s):
                response = await member.service.respond(decode_request(encode(request)))
        except TimeoutError as error:
            raise MemberUnreachable("no response") from error
        except asyncio.CancelledError:
            if self._quorum.processes.get(self._node) is member:
                raise
            raise MemberUnreachable("the process ended") from None
        if self._quorum.processes.get(self._node) is not member:
            raise MemberUnreachable("the process ended")
        return decode_response(encode(response))


class _Process:
    """The running parts of one member process."""

    def __init__(
        self,
        service: MemberService,
        fabric: Fabric,
        network: SimHostNetwork,
        supervisor: Supervisor,
    ) -> None:
        self.service = service
        self.fabric = fabric
        self.network = network
        self.supervisor = supervisor


class SimQuorum:
    """Three members with their disks, and the network between them."""

    nodes: tuple[NodeId, ...] = (NodeId(1), NodeId(2), NodeId(3))

    def __init__(self, loop: SimLoop, dice: random.Random) -> None:
        self.clock = SimClock(loop)
        self.dice = dice
        self.entropy = SimEntropy(dice)
        self.network = SimNetwork(dice)
        self.disks = {node: SimDisk(dice) for node in self.nodes}
        self.processes: dict[NodeId, _Process] = {}
        self.supervisor = Supervisor()
        self._fabrics: dict[NodeId, Fabric] = {}
        self._clients: list[RaftMetadata] = []
        storages = draw_storages(self.nodes, self.entropy)
        self.identities = {node: MemberIdentity("ab" * 8, node, storages) for node in self.nodes}

    async def start(self) -> None:
        for node in self.nodes:
            provision(self.disks[node], self.identities[node], self.entropy, 64 * 512)
            await self.boot(node)
        for node in (*self.nodes, OUTSIDER):
            network = self.network.host_network(f"node-{node}:5122")
            fabric = self._fabrics[node] = self._fabric(node, 1, b"n%015d" % node, network)
            if node != OUTSIDER:
                serve_metadata_requests(fabric, _LocalMember(self, node))
            await fabric.listen()
        for fabric in self._fabrics.values():
            fabric.set_directory(
                {node: PeerAddress(address=f"node-{node}:5122") for node in self._fabrics}
            )

    async def boot(self, node: NodeId) -> None:
        """Starts a new member process with the node's disk."""
        disk, identity = self.disks[node], self.identities[node]
        network = self.network.host_network(f"member-{node}:5123")
        storage = bytes.fromhex(identity.storages[node])
        fabric = self._fabric(node, count_start(disk), storage, network)
        member = RaftMember(
            identity,
            MemberPorts(
                disk=disk,
                send_frame=lambda peer, frame: fabric.send(NodeId(peer), RaftFrame(frame)),
                clock=self.clock,
                entropy=self.entropy,
            ),
            Timing(),
            Sizes(),
        )
        service = MemberService(
            member, self.clock, self.entropy, lambda: fabric.statistics().relayed
        )
        serve_peers(fabric, service, PeerGenerations(disk))
        self.processes[node] = _Process(service, fabric, network, self.supervisor)
        await fabric.listen()
        fabric.set_directory(
            {peer: PeerAddress(address=f"member-{peer}:5123") for peer in self.nodes}
        )
        service.start()

    async def follow(self, base: bytes) -> None:
        """Replaces the quorum by a new one that starts with the state ``base``."""
        number = self.identities[self.nodes[0]].quorum + 1
        storages = draw_storages(self.nodes, self.entropy)
        for node in self.nodes:
            await self.lose_power(node)
            self.identities[node] = MemberIdentity("ab" * 8, node, storages, number)
            self.disks[node] = SimDisk(self.dice)
            disk, identity = self.disks[node], self.identities[node]
            provision(disk, identity, self.entropy, 64 * 512, base)
        for node in self.nodes:
            await self.boot(node)

    async def lose_power(self, node: NodeId) -> None:
        """Kills the member process. Its disk loses what was not synced."""
        process = self.processes.pop(node)
        process.network.lose_power()
        self.disks[node].lose_power()
        with contextlib.suppress(PowerLoss):
            await process.service.aclose()
        await process.fabric.aclose()

    async def meet(self, node: NodeId, peer: NodeId) -> None:
        """Waits until a member is connected to the current process of another one."""
        deadline = self.clock.monotonic() + 20
        while not await self._have_met(node, peer):
            assert self.clock.monotonic() < deadline, "they don't meet"
            await asyncio.sleep(0.01)

    async def _have_met(self, node: NodeId, peer: NodeId) -> bool:
        here, there = self.processes[node], self.processes[peer]
        status = await here.service.respond(GetStatus())
        assert isinstance(status, StatusResponse)
        is_there = here.fabric.session(peer) == there.fabric.me
        return is_there and peer in status.connected

    def isolate(self, node: NodeId) -> None:
        """Disconnects a member from the others."""
        self.network.isolate(f"member-{node}:5123")

    def client(self, node: NodeId) -> RaftMetadata:
        """Returns the client of a node. It prefers the node's own member."""
        fabric = self._fabrics[node]
        others = [f"node-{peer}" for peer in self.nodes if peer != node]
        members = [RemoteMember(lambda: fabric, f"{other}:5122") for other in others]
        own = [] if node == OUTSIDER else [_LocalMember(self, node)]
        client = RaftMetadata([], self.clock, self.entropy)
        names = [f"node-{node}"] * len(own) + others
        client.set_members([*own, *members], names=names, is_near=own.__contains__)
        self._clients.append(client)
        return client

    async def aclose(self) -> None:
        for client in self._clients:
            await client.aclose()
        for node in list(self.processes):
            process = self.processes.pop(node)
            await process.service.aclose()
            await process.fabric.aclose()
        for fabric in self._fabrics.values():
            await fabric.aclose()
        await self.supervisor.aclose()

    def _fabric(self, node: NodeId, start: int, storage: bytes, network: SimHostNetwork) -> Fabric:
        return Fabric(
            me=Peer(node, start, self.entropy.bits(62), storage),
            cluster=CLUSTER,
            network=network,
            entropy=self.entropy,
            supervisor=self.supervisor,
        )


Scenario = Callable[[SimQuorum], Coroutine[Any, Any, None]]


class SimOnlyMember(SimQuorum):
    """A quorum of one member."""

    nodes = (NodeId(1),)


def run_scenario(seed: int, scenario: Scenario, quorum_type: type[SimQuorum] = SimQuorum) -> None:
    """Runs a scenario with members that are up, usually three."""

    async def main(loop: SimLoop) -> None:
        quorum = quorum_type(loop, random.Random(seed))
        await quorum.start()
        try:
            await scenario(quorum)
        finally:
            await quorum.aclose()

    run(seed, main)
