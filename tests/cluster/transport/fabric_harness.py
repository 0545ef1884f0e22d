"""Runs a test of the transport over simulated streams and gRPC, on both event loops."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

import uvloop
from tests.cluster.transport.diagnostics import Blob, Echo, Text
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.network import SimNetwork
from tests.simulation.harness.environment.ports import SimEntropy
from tests.support import polling

from perdure.cluster.protocol.handshake import ClusterIdentity
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import GUEST, Message, Peer
from perdure.cluster.transport.certificates import make_certificates
from perdure.cluster.transport.fabric import Fabric
from perdure.cluster.transport.grpc_network import GrpcNetwork
from perdure.cluster.transport.interface import PeerAddress, Respond
from perdure.cluster.transport.network import ConnectionBroken, FrameStream, Network
from perdure.core.clock import SystemClock
from perdure.core.entropy import Entropy, SystemEntropy
from perdure.core.errors import PerdureError
from perdure.core.secret import Secret
from perdure.core.task_supervisor import Supervisor

FINGERPRINT = b"F" * 16
SECRET = b"a secret for tests only"
DEADLINE_S = 20.0


def peer(node: int, generation: int = 1, incarnation: int = 0, disk: bytes = b"") -> Peer:
    """Returns an identity. By default each generation is a new process on the same disk."""
    return Peer(
        NodeId(node), generation, incarnation or node * 1000 + generation, disk or b"%016d" % node
    )


class HarnessNetwork(Protocol):
    """Creates the networks and the randomness of a test."""

    def network_of(self, node: int) -> Network: ...

    def entropy(self) -> Entropy: ...


class SimNet:
    """The simulated network; hosts are named after nodes."""

    def __init__(self, seed: int) -> None:
        self.dice = random.Random(seed)
        self.network = SimNetwork(self.dice)

    def network_of(self, node: int) -> Network:
        return self.network.host_network(f"node-{node}:5122")

    def entropy(self) -> Entropy:
        return SimEntropy(self.dice)


class GrpcNet:
    """gRPC on loopback, with free ports. Without ``secret`` there is no TLS."""

    def __init__(self, secret: bytes | None = None) -> None:
        self.certificates = make_certificates("test", secret) if secret else None

    def network_of(self, node: int) -> Network:
        return GrpcNetwork("127.0.0.1:0", self.certificates, SystemClock(), self.entropy())

    def entropy(self) -> Entropy:
        return SystemEntropy()


class StreamListener:
    """Passes the streams of a network to a function; implements ``Listener``."""

    def __init__(self, accept: Callable[[FrameStream], object]) -> None:
        self._accept = accept
        self.refused: list[PerdureError] = []

    def accept(self, stream: FrameStream) -> None:
        self._accept(stream)

    def answer(
        self, request: Message, certificate_names: tuple[str, ...] | None, respond: Respond
    ) -> None:
        raise AssertionError("no test makes single calls here")

    def reject(self, address: str, error: PerdureError) -> None:
        self.refused.append(error)


class Member:
    """A node of the test's cluster, and everything that it received."""

    def __init__(self, fabric: Fabric, network: Network, supervisor: Supervisor) -> None:
        self.fabric = fabric
        self.network = network
        self.supervisor = supervisor
        self.peer_address = PeerAddress(address="")
        self.received: list[tuple[Peer, Message]] = []
        self.sessions: list[tuple[Peer, bool]] = []
        self.closed_ports: list[int] = []
        fabric.on_session(lambda other, is_up: self.sessions.append((other, is_up)))
        fabric.on_port_closed(self.closed_ports.append)

    @property
    def refusals(self) -> set[tuple[int | None, str]]:
        """Returns nodes and codes of recent refusals."""
        return {(each.node, each.code) for each in self.fabric.statistics().refusals}

    @property
    def texts(self) -> list[str]:
        return [said.text for _, said in self.received if isinstance(said, Text)]

    def fail_dials(self, other: "Member", failure: Exception) -> None:
        """Makes this node's new streams to ``other`` fail."""
        connect = self.network.connect

        async def connect_or_fail(address: str) -> FrameStream:
            if address == other.peer_address.address:
                raise failure
            return await connect(address)

        self.network.connect = connect_or_fail

    def on_message(self, sender: Peer, message: Message, respond: Respond) -> None:
        self.received.append((sender, message))

    def echo(self, sender: Peer, message: Echo, respond: Respond) -> None:
        self.received.append((sender, message))
        respond(Text(message.text))


class FabricHarness:
    """A cluster of fabrics in one process."""

    def __init__(self, net: HarnessNetwork) -> None:
        self.net = net
        self.members: list[Member] = []

    def make(
        self,
        me: Peer,
        *,
        cluster: str = "test",
        fingerprint: bytes = FINGERPRINT,
        secret: bytes | None = None,
        network: Network | None = None,
        allowed_names: tuple[str, ...] = (),
    ) -> Member:
        """Creates a node that records messages and responds to ``Echo``."""
        supervisor = Supervisor()
        network = network or self.net.network_of(me.node)
        fabric = Fabric(
            me=me,
            cluster=ClusterIdentity(
                name=cluster, fingerprint=fingerprint, secret=Secret(secret) if secret else None
            ),
            network=network,
            entropy=self.net.entropy(),
            supervisor=supervisor,
            allowed_names=allowed_names,
        )
        member = Member(fabric, network, supervisor)
        fabric.serve(Text, member.on_message)
        fabric.serve(Blob, member.on_message)
        fabric.serve(Echo, member.echo)
        self.members.append(member)
        return member

    async def start(self, me: Peer, **options: Any) -> Member:
        """Creates a node and starts to listen."""
        member = self.make(me, **options)
        if me.node != GUEST:
            member.peer_address = PeerAddress(address=await member.fabric.listen())
        return member

    def connect(self, *members: Member) -> None:
        """Makes all these nodes members of one cluster."""
        directory = {member.fabric.me.node: member.peer_address for member in members}
        for member in members:
            member.fabric.set_directory(directory)

    async def pair(self, **options: Any) -> tuple[Member, Member]:
        """Starts two nodes and waits for the sessions between them."""
        one, two = await self.start(peer(1), **options), await self.start(peer(2), **options)
        self.connect(one, two)
        await until(lambda: is_up(one, two) and is_up(two, one))
        return one, two

    async def trio_with_broken_link(self) -> list[Member]:
        """Starts three nodes, of which the second reaches the third only through the first."""
        members = _, two, three = [await self.start(peer(node)) for node in (1, 2, 3)]
        two.fail_dials(three, ConnectionBroken("no route to host"))
        self.connect(*members)
        await until(lambda: is_up(two, three))
        return members

    async def aclose(self) -> None:
        failures = list[BaseException]()
        for member in self.members:
            await member.fabric.aclose()
            if member.supervisor.failure is not None:
                failures.append(member.supervisor.failure)
            await member.supervisor.aclose()
        if failures:
            raise failures[0]


def is_up(one: Member, other: Member) -> bool:
    """Returns True if ``one`` has a session to this process of ``other``."""
    return one.fabric.session(other.fabric.me.node) == other.fabric.me


async def until(condition: Callable[[], object], deadline_s: float = DEADLINE_S) -> None:
    """Waits for a condition, with a deadline that also bounds recovery in simulated time."""
    await polling.until(condition, timeout=deadline_s)


Check = Callable[[FabricHarness], Coroutine[Any, Any, None]]


async def _drive(net: HarnessNetwork, check: Check) -> None:
    harness = FabricHarness(net)
    try:
        await check(harness)
    finally:
        await harness.aclose()


def on_sim(check: Check, seed: int = 1) -> None:
    """Simulated network, in virtual time."""

    def main(_: SimLoop) -> Coroutine[Any, Any, None]:
        return _drive(SimNet(seed), check)

    run(seed, main)


def on_grpc(check: Check) -> None:
    """gRPC without TLS, on uvloop, which servers use."""
    uvloop.run(_drive(GrpcNet(), check))


def on_tls(check: Check) -> None:
    """gRPC with TLS, on uvloop."""
    uvloop.run(_drive(GrpcNet(SECRET), check))


def on_tls_asyncio(check: Check) -> None:
    """gRPC with TLS, on the loop of asyncio, which the metadata members use."""
    asyncio.run(_drive(GrpcNet(SECRET), check))


RUNNERS: dict[str, Callable[[Check], None]] = {
    "sim": on_sim,
    "grpc": on_grpc,
    "tls": on_tls,
    "tls-asyncio": on_tls_asyncio,
}


async def gather(*work: Awaitable[Any]) -> list[Any]:
    """Returns all results; exceptions are returned, too."""
    return list(await asyncio.gather(*work, return_exceptions=True))
