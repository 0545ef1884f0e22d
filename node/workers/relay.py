"""Relays worker connections, so that a worker connected to one node can serve the whole cluster.

A worker may be able to reach only one node or a load balancer. To serve partition leaders
elsewhere, the worker asks the reachable node to act as a proxy.
"""

import asyncio
from collections.abc import Callable

import msgspec

from perdure.access.evidence import Evidence
from perdure.cluster.control.membership import Membership
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import NodeRole
from perdure.cluster.protocol.message_codec import Message, Peer, Request
from perdure.cluster.transport.interface import Respond, Transport
from perdure.cluster.transport.pipe_relay import PipeRelay
from perdure.cluster.transport.tunnels import PipeExpected, Take
from perdure.core.clock import Clock
from perdure.node.workers.connections import WorkerInfo
from perdure.web.codec_interface import Headers
from perdure.web.relay import Relay

NODE, NODES = b"x-perdure-node", b"x-perdure-nodes"
"""Header names: ``NODE`` says which node a connection serves, and ``NODES`` which to connect to."""
_decode_evidence = msgspec.json.Decoder(Evidence).decode


class RelayWorker(Request[PipeExpected], frozen=True, tag=0x0423):
    """Asks a node to accept a worker's relayed connection.

    The sending node has already authorized the worker. The corresponding protobuf message is called
    ``TakeProcess``.
    """

    deployment: str
    process: str
    machine: str
    pid: int
    caller: str
    # True if the worker runs as the sending node's user, and so needs no credentials.
    is_local: bool
    # See ``WorkerInfo``.
    is_reserve: bool
    pid_namespace: str = ""
    is_draining: bool = False
    zone: str = ""
    has_heartbeat: bool = False
    evidence: bytes = b""  # as JSON


class WorkerHeartbeat(Message, frozen=True, tag=0x0424):
    """Forwards the heartbeat of a worker whose event loop is blocked."""

    deployment: str
    process: str


Accept = Callable[[WorkerInfo, bool], Take]
"""Called when another node offers a relayed worker, with the worker and ``RelayWorker.is_local``.

Returns a callback that takes over the connection, or raises PerdureError to reject the worker.
"""


class OtherNodes:
    """Relays worker connections to other nodes, and accepts those relayed to this node."""

    def __init__(
        self,
        transport: Transport,
        clock: Clock,
        membership: Callable[[], Membership],
        accept: Accept,
    ) -> None:
        self._transport = transport
        self._clock = clock
        self._membership = membership
        self._accept = accept
        self._relay = Relay(clock)
        self._detours = PipeRelay(transport, clock)
        self.on_heartbeat: Callable[[str, str], None] = lambda deployment, worker_id: None
        """Called with each heartbeat that another node forwards."""
        transport.serve(RelayWorker, self._on_request)
        transport.serve(WorkerHeartbeat, self._on_heartbeat)
        transport.on_session(self._on_session)

    def headers(self) -> Headers:
        """Returns the headers that tell a worker which nodes to connect to."""
        return self._headers(self._transport.me.node)

    def receives_all_workers(self) -> bool:
        """Returns whether this is one of the nodes that every worker connects to."""
        return self._transport.me.node in self._workers()

    def find(self, name: str) -> NodeId | None:
        """Looks up the node that a worker wants to be relayed to.

        ``name`` is a node ID. Returns None unless it identifies another node that can lead
        partitions.
        """
        matches = (node for node in self._workers() if str(node) == name)
        return next((node for node in matches if node != self._transport.me.node), None)

    async def pass_on(
        self,
        node: NodeId,
        worker: WorkerInfo,
        is_local: bool,
        upgrade: Callable[[Headers], asyncio.Transport | None],
    ) -> None:
        """Relays a worker's connection to another node.

        Once that node has accepted the worker, ``upgrade`` is called with the response headers. It
        returns the upgraded connection, or None if the worker has disconnected.

        Raises:
            PerdureError: The other node is unreachable or rejected the worker.
        """
        request = RelayWorker(
            deployment=worker.deployment,
            process=worker.id,
            machine=worker.machine,
            pid=worker.pid,
            caller=worker.caller,
            is_local=is_local,
            is_reserve=worker.is_reserve,
            pid_namespace=worker.pid_namespace,
            is_draining=worker.is_draining,
            zone=worker.zone,
            has_heartbeat=worker.has_heartbeat,
            evidence=b"" if worker.evidence is None else msgspec.json.encode(worker.evidence),
        )
        there, data = await self._transport.open_pipe(node, request)
        if (here := upgrade(self._headers(node))) is None:
            there.abort()
        else:
            self._relay.join(here, node, there, data)

    def forward_heartbeat(self, deployment: str, worker_id: str) -> None:
        """Sends a worker's heartbeat to the other nodes, any of which may be running its steps."""
        for node in self._workers():
            if node != self._transport.me.node:
                self._transport.send(node, WorkerHeartbeat(deployment, worker_id))

    def watch(self, on_change: Callable[[], None]) -> None:
        """Calls ``on_change`` whenever the set of nodes that can lead partitions changes."""
        known = self._workers()

        def compare() -> None:
            nonlocal known
            if (workers := self._workers()) != known:
                known = workers
                on_change()

        self._membership().on_nodes(compare)

    def _headers(self, node: NodeId) -> Headers:
        workers = " ".join(map(str, self._workers()))
        return [(NODE, b"%d" % node), (NODES, workers.encode())]

    def _workers(self) -> list[NodeId]:
        """Returns the nodes whose role allows them to lead partitions."""
        membership = self._membership()
        roles = {node: membership.nodes[node].roles for node in membership.members()}
        return [node for node, node_roles in roles.items() if NodeRole.WORKER in node_roles]

    def _on_request(self, peer: Peer, request: RelayWorker, respond: Respond) -> None:
        relay = self._membership().nodes.get(peer.node)
        worker = WorkerInfo(
            id=request.process,
            machine=request.machine,
            pid=request.pid,
            deployment=request.deployment,
            caller=request.caller,
            since_ms=self._clock.now_ms(),
            is_relayed=True,
            is_reserve=request.is_reserve,
            pid_namespace=request.pid_namespace,
            is_draining=request.is_draining,
            zone=request.zone,
            has_heartbeat=request.has_heartbeat,
            evidence=_decode_evidence(request.evidence) if request.evidence else None,
            relay_node=peer.node,
            relay_zone=relay.zone if relay is not None else "",
        )
        respond(self._transport.expect_pipe(self._accept(worker, request.is_local)))

    def _on_heartbeat(self, peer: Peer, heartbeat: WorkerHeartbeat, respond: Respond) -> None:
        self.on_heartbeat(heartbeat.deployment, heartbeat.process)

    def _on_session(self, peer: Peer, is_up: bool) -> None:
        """Closes the connections relayed to a disconnected node, so that the workers reconnect."""
        if not is_up:
            self._relay.close(peer.node)
