"""A process that is connected to one node is used by another one."""

import asyncio
from types import SimpleNamespace

import pytest
from tests.cluster.transport.fabric_harness import FabricHarness, Member, on_grpc, on_tls, until
from tests.web.tcp_pair import Peer, tcp_pair

from perdure.access.evidence import KeyEvidence
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import NodeRole
from perdure.core.clock import SystemClock
from perdure.core.errors import DeploymentNotFound, Unreachable
from perdure.node.workers.connections import WorkerInfo
from perdure.node.workers.relay import OtherNodes
from perdure.web.relay import Relay

ONE, TWO = NodeId(1), NodeId(2)
PROCESS = WorkerInfo(
    id="p",
    machine="m",
    pid=7,
    deployment="dp",
    caller="key/shop",
    since_ms=1,
    evidence=KeyEvidence(b"digest"),
)


class Node:
    """A node that notes the processes that others offer to it."""

    def __init__(self, member: Member) -> None:
        self.taken: list[tuple[WorkerInfo, bool]] = []
        self.transports: list[asyncio.Transport] = []
        self.knows_program = True
        worker = SimpleNamespace(roles=(NodeRole.WORKER,), zone="a")
        membership = SimpleNamespace(nodes={ONE: worker, TWO: worker}, members=lambda: [ONE, TWO])
        self.others = OtherNodes(member.fabric, SystemClock(), lambda: membership, self._accept)

    def _accept(self, process: WorkerInfo, is_local: bool):
        if not self.knows_program:
            raise DeploymentNotFound("not here")
        self.taken.append((process, is_local))
        return self.transports.append


@pytest.mark.parametrize("on", [on_grpc, on_tls])
def test_bytes_pass_between_a_process_and_another_node(on) -> None:
    async def check(harness: FabricHarness) -> None:
        first, second = await harness.pair()
        one, two = Node(first), Node(second)
        here, process = await tcp_pair()
        assert one.others.find("2") == TWO
        assert one.others.find("1") is one.others.find("3") is one.others.find("") is None
        sent = []

        def upgrade(headers):
            sent.append(dict(headers))
            return here

        await one.others.pass_on(TWO, PROCESS, True, upgrade)
        assert sent == [{b"x-perdure-node": b"2", b"x-perdure-nodes": b"1 2"}]
        await until(lambda: two.transports)
        (there,) = two.transports
        ((taken, is_local),) = two.taken
        assert (taken.id, taken.caller, taken.is_relayed, is_local) == ("p", "key/shop", True, True)
        assert (taken.zone, taken.relay_zone) == ("", "a")
        assert taken.evidence == PROCESS.evidence
        there.write(b"request")
        await until(lambda: process.received == b"request")
        await second.fabric.aclose()  # as if that node had ended
        await process.is_lost.wait()

    on(check)


@pytest.mark.slow
@pytest.mark.parametrize("on", [on_grpc, on_tls])
def test_worker_reaches_a_node_behind_a_broken_link(on, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Relay, "_was_paused", lambda _: False)  # The machine may be busy.

    async def check(harness: FabricHarness) -> None:
        members = await harness.trio_with_broken_link()
        middle, two, three = map(Node, members)
        here, process = await tcp_pair()
        await two.others.pass_on(NodeId(3), PROCESS, True, lambda _: here)
        await until(lambda: three.transports)
        (there,) = three.transports
        leader = Peer()
        there.set_protocol(leader)
        there.write(b"request")
        process.transport.write(b"response")
        await until(lambda: (process.received, leader.received) == (b"request", b"response"))
        assert not middle.taken
        await members[0].fabric.aclose()
        await until(lambda: process.is_lost.is_set() and leader.is_lost.is_set())

    on(check)


def test_refusal_of_another_node_reaches_the_process() -> None:
    async def check(harness: FabricHarness) -> None:
        first, second = await harness.pair()
        one = Node(first)
        with pytest.raises(Unreachable, match="RelayWorker is not served"):  # an older release
            await one.others.pass_on(TWO, PROCESS, False, pytest.fail)
        two = Node(second)
        two.knows_program = False
        with pytest.raises(DeploymentNotFound):
            await one.others.pass_on(TWO, PROCESS, False, pytest.fail)

    on_grpc(check)


def test_heartbeat_reaches_the_other_nodes() -> None:
    async def check(harness: FabricHarness) -> None:
        first, second = await harness.pair()
        one, two, received = Node(first), Node(second), []
        one.others.on_heartbeat = pytest.fail
        two.others.on_heartbeat = lambda *heartbeat: received.append(heartbeat)
        one.others.forward_heartbeat("dp", "p")
        await until(lambda: received == [("dp", "p")])

    on_grpc(check)
