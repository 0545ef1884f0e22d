"""Tests how requests reach the leader of a partition while leaders change."""

import asyncio
import gc
import weakref
from collections.abc import Callable
from dataclasses import dataclass

import msgspec
import pytest
from tests.cluster.transport.fabric_harness import FabricHarness, Member, on_sim, peer, until
from tests.simulation.harness.node.simulated_node import HEALED, PARTITIONS, NodeLife, SimulatedNode

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.transport.interface import Respond
from perdure.core.errors import (
    NotImplementedHere,
    OutcomeUnknown,
    PartitionUnavailable,
    PerdureError,
    RecordTooLarge,
    ResponseLost,
)
from perdure.core.ids import InvocationId, PartitionId, partition_key_of, partition_of
from perdure.core.limits import ROUTE_RESULT_WAIT_MS, ROUTE_RETRY_MS_MAX, ROUTE_TIMEOUT_MS
from perdure.engine.commands.actions import Accepted, Existing, OperatorResult
from perdure.engine.commands.apply_version import FLOW_CONTROL
from perdure.engine.commands.commands import Kill, Signal
from perdure.engine.tables.invocations import Completed, Result, Target
from perdure.node.partition.gateway import FoundInvocation, LocalPartition
from perdure.node.partition.rpc_messages import (
    Applied,
    FindInvocation,
    InvocationFound,
    Propose,
    ResultPushed,
    encode_outcome,
)
from perdure.node.routing.partition_rpc import PartitionRpc
from perdure.node.routing.routed_gateway import RoutedGateway

TWO = NodeId(2)
PARTITION = PartitionId(0)


class Leaders:
    """Directory with a leader that the test sets."""

    def __init__(self) -> None:
        self.leader: NodeId | None = None
        self.old: list[str] = []

    def leader_of(self, partition: PartitionId) -> NodeId | None:
        return self.leader

    def older_nodes(self, version: int) -> list[str]:
        return self.old


@dataclass(frozen=True)
class RemoteLeader:
    """Two nodes: the first sends requests, and the second leads every partition."""

    caller: Member
    leader_member: Member
    node: SimulatedNode
    life: NodeLife
    rpc: PartitionRpc
    gateway: RoutedGateway

    @classmethod
    async def start(cls, harness: FabricHarness) -> "RemoteLeader":
        one, two = await harness.start(peer(1)), harness.make(peer(2))
        node = SimulatedNode(2)
        life = NodeLife(node, HEALED, asyncio.get_running_loop())
        await life.boot()
        rpc = PartitionRpc(life.host.partitions, two.fabric)
        two.peer_address = type(two.peer_address)(address=await two.fabric.listen())
        harness.connect(one, two)
        await until(lambda: one.fabric.session(TWO) is not None)
        leaders = Leaders()
        leaders.leader = TWO
        gateway = RoutedGateway(NodeId(1), [], PARTITIONS, leaders, one.fabric)
        return cls(one, two, node, life, rpc, gateway)

    async def wait_for_distant_result(self) -> list[object]:
        """Starts an invocation that runs in a year, and waits for its result.

        The returned list first has the outcome of the command, and later the result.
        """
        in_a_year = self.life.clock.now_ms() + 365 * 86_400_000
        command = msgspec.structs.replace(self.node.requests[0].command, execute_at_ms=in_a_year)
        received: list[object] = []
        self.gateway.propose(
            command, partition_key_of(command.id), received.append, received.append
        )
        await until(lambda: received)
        self.gateway.wait(command.id, received.append)
        await until(lambda: len(self.rpc._watches) == 1)
        return received

    async def make_deposed(self) -> "tuple[NodeLife, RoutedGateway]":
        """Makes the first node a former leader of all partitions that has not noticed its
        successor."""
        life = NodeLife(SimulatedNode(2), HEALED, asyncio.get_running_loop())
        await life.boot()
        leaders = Leaders()
        leaders.leader = TWO
        fabric = self.caller.fabric
        del fabric._handlers.messages[ResultPushed]  # the new gateway replaces the first one
        return life, RoutedGateway(NodeId(1), life.host.partitions, PARTITIONS, leaders, fabric)

    async def close(self) -> None:
        await self.gateway.aclose()
        await self.life.host.close()


def test_waiting_request_is_sent_once_a_leader_exists() -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.start(peer(1)), harness.make(peer(2))
        requests: list[int] = []

        def look_up(_: Peer, request: FindInvocation, respond: Respond) -> None:
            requests.append(request.partition)
            respond(InvocationFound(None, None, 0))

        two.fabric.serve(FindInvocation, look_up)
        two.peer_address = type(two.peer_address)(address=await two.fabric.listen())
        harness.connect(one, two)
        await until(lambda: one.fabric.session(TWO) is not None)
        leaders = Leaders()
        gateway = RoutedGateway(NodeId(1), [], 1, leaders, one.fabric)
        found: list[FoundInvocation | PerdureError | None] = []
        gateway.look_up(InvocationId(bytes(24)), found.append)
        loop = asyncio.get_running_loop()
        # By then the pauses between attempts are long.
        await asyncio.sleep(10 * ROUTE_RETRY_MS_MAX / 1000)
        assert not requests
        leaders.leader = TWO
        announced_at = loop.time()
        gateway.on_leader_changed(PARTITION)
        await until(lambda: found)
        assert found == [None]
        assert loop.time() - announced_at < ROUTE_RETRY_MS_MAX / 1000 / 5
        assert gateway.pending == 0
        await gateway.aclose()

    on_sim(check)


@pytest.mark.parametrize("seed", range(12))
def test_request_to_hanging_leader_moves_to_next_leader(seed: int) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two, three = await harness.start(peer(1)), harness.make(peer(2)), harness.make(peer(3))
        hung: list[FindInvocation] = []
        two.fabric.serve(FindInvocation, lambda _, request, answer: hung.append(request))
        three.fabric.serve(
            FindInvocation, lambda _, request, respond: respond(InvocationFound(None, None, 0))
        )
        for member in (two, three):
            member.peer_address = type(member.peer_address)(address=await member.fabric.listen())
        harness.connect(one, two, three)
        await until(lambda: one.fabric.session(TWO) and one.fabric.session(NodeId(3)))
        leaders = Leaders()
        leaders.leader = TWO
        gateway = RoutedGateway(NodeId(1), [], 1, leaders, one.fabric)
        found: list[FoundInvocation | PerdureError | None] = []
        gateway.look_up(InvocationId(bytes(24)), found.append)
        await until(lambda: hung)
        gateway.on_leader_changed(PARTITION)  # the leader is still the same
        await asyncio.sleep(0.1)
        assert (len(hung), found) == (1, [])
        leaders.leader = NodeId(3)
        for _ in range(6):  # with some seeds, one of these finds the request being cancelled
            gateway.on_leader_changed(PARTITION)
            await asyncio.sleep(0)
        began = asyncio.get_running_loop().time()
        await until(lambda: found)
        assert found == [None]
        assert asyncio.get_running_loop().time() - began < ROUTE_RETRY_MS_MAX / 1000
        await gateway.aclose()

    on_sim(check, seed)


def test_command_is_sent_until_a_leader_has_decided() -> None:
    async def check(harness: FabricHarness) -> None:
        one, two, three = await harness.start(peer(1)), harness.make(peer(2)), harness.make(peer(3))
        hung: list[Propose] = []
        two.fabric.serve(Propose, lambda _, request, respond: hung.append(request))
        accepted = encode_outcome(Accepted(7))
        answers: list[Applied | PerdureError] = [
            *(accepted, PartitionUnavailable("another node leads"), accepted),
            *(ResponseLost("it has stopped"), accepted, RecordTooLarge("the input is too long")),
        ]
        three.fabric.serve(Propose, lambda _, request, respond: respond(answers.pop(0)))
        for member in (two, three):
            member.peer_address = type(member.peer_address)(address=await member.fabric.listen())
        harness.connect(one, two, three)
        await until(lambda: one.fabric.session(TWO) and one.fabric.session(NodeId(3)))
        leaders = Leaders()
        leaders.leader = TWO
        gateway = RoutedGateway(NodeId(1), [], 1, leaders, one.fabric)
        command = SimulatedNode(2).requests[0].command
        key = partition_key_of(command.id)
        applied: list[object] = []
        lost: list[PerdureError] = []
        gateway.propose(command, key, applied.append, lost.append)
        await until(lambda: hung)
        gateway.on_leader_changed(PARTITION)  # the leader is still the same
        await asyncio.sleep(0.1)
        assert (len(hung), gateway.pending) == (1, 1)
        leaders.leader = NodeId(3)
        gateway.on_leader_changed(PARTITION)
        await until(lambda: applied)
        for count in (2, 3):
            gateway.propose(command, key, applied.append, lost.append)
            await until(lambda: len(applied) == count)  # noqa: B023
        gateway.propose(command, key, applied.append, lost.append)
        await until(lambda: lost)
        assert applied == [Accepted(7)] * 3
        assert isinstance(lost[0], RecordTooLarge)
        assert (answers, gateway.pending) == ([], 0)
        await gateway.aclose()

    on_sim(check)


@pytest.mark.parametrize(("index", "tries"), [(None, 1), (17, 2)])
def test_only_signals_that_count_once_are_sent_again(index: int | None, tries: int) -> None:
    """A handler gets each signal with a name: ``await signal("paid", int)`` is the next one."""

    async def check(harness: FabricHarness) -> None:
        one, two = await harness.start(peer(1)), harness.make(peer(2))
        sent: list[Propose] = []

        def lose_first(_: Peer, request: Propose, respond: Respond) -> None:
            sent.append(request)
            is_first = len(sent) == 1
            respond(ResponseLost("it has stopped") if is_first else encode_outcome(Accepted(7)))

        two.fabric.serve(Propose, lose_first)
        two.peer_address = type(two.peer_address)(address=await two.fabric.listen())
        harness.connect(one, two)
        await until(lambda: one.fabric.session(TWO) is not None)
        leaders = Leaders()
        leaders.leader = TWO
        gateway = RoutedGateway(NodeId(1), [], 1, leaders, one.fabric)
        signal = Signal(InvocationId(bytes(24)), index, "" if index else "paid", b"", False)
        received: list[object] = []
        gateway.propose(signal, 0, received.append, received.append)
        await until(lambda: received)
        assert isinstance(received[0], OutcomeUnknown) == (index is None)
        assert len(sent) == tries
        await gateway.aclose()

    on_sim(check)


def test_request_fails_if_leader_keeps_failing() -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.start(peer(1)), harness.make(peer(2))

        def look_up(_: Peer, __: FindInvocation, ___: Respond) -> None:
            raise ZeroDivisionError

        two.fabric.serve(FindInvocation, look_up)
        two.peer_address = type(two.peer_address)(address=await two.fabric.listen())
        harness.connect(one, two)
        await until(lambda: one.fabric.session(TWO) is not None)
        leaders = Leaders()
        leaders.leader = TWO
        gateway = RoutedGateway(NodeId(1), [], 1, leaders, one.fabric)
        found: list[FoundInvocation | PerdureError | None] = []
        gateway.look_up(InvocationId(bytes(24)), found.append)
        await until(lambda: found, 2 * ROUTE_TIMEOUT_MS / 1000)
        assert [type(error) for error in found] == [ResponseLost]
        await gateway.aclose()

    on_sim(check)


def test_feature_needs_new_release_on_all_nodes() -> None:
    async def check(harness: FabricHarness) -> None:
        one = await harness.start(peer(1))
        leaders = Leaders()
        gateway = RoutedGateway(NodeId(1), [], 1, leaders, one.fabric)
        gateway.check_version(FLOW_CONTROL, "concurrency rules")
        leaders.old = ["b", "c"]
        message = r"rules need release 0\.3\.0 or later on all nodes: upgrade or start b, c"
        with pytest.raises(NotImplementedHere, match=message):
            gateway.check_version(FLOW_CONTROL, "concurrency rules")

    on_sim(check)


def test_wait_returns_result_of_ended_invocation() -> None:
    """An invocation can end after its command was applied again, and before ``wait`` is called."""

    async def check(harness: FabricHarness) -> None:
        one = await harness.start(peer(1))
        node = SimulatedNode(2)
        life = NodeLife(node, HEALED, asyncio.get_running_loop())
        await life.boot()
        gateway = RoutedGateway(NodeId(1), life.host.partitions, PARTITIONS, Leaders(), one.fabric)
        command = next(
            request.command
            for request in node.requests
            if request.command.target.service == "Counter"
        )
        key = partition_key_of(command.id)
        led = life.host.partitions[partition_of(key, PARTITIONS)]
        applied: list[object] = []
        for repeats in (1, 2):
            gateway.propose(command, key, applied.append, applied.append)
            await until(lambda repeats=repeats: len(applied) == repeats)
            await until(lambda: has_ended(led, command.id))
        received: list[Result | PerdureError] = []
        gateway.wait(command.id, received.append)
        await until(lambda: received)
        assert isinstance(received[0], Result)
        assert (gateway.pending, led.leader.waiting()) == (0, 0)
        await gateway.aclose()
        await life.host.close()

    on_sim(check)


def test_short_call_needs_one_response() -> None:
    """The response to the command has the result, too."""

    async def check(harness: FabricHarness) -> None:
        remote = await RemoteLeader.start(harness)
        one, gateway, node = remote.caller, remote.gateway, remote.node
        command = next(
            request.command
            for request in node.requests
            if request.command.target.service == "Counter"
        )
        key = partition_key_of(command.id)
        for is_awaited in (True, False):
            before = one.fabric.statistics().messages_received
            received: list[Result | PerdureError] = []

            def applied(outcome: object, received: list[Result | PerdureError] = received) -> None:
                if isinstance(outcome, Existing) and outcome.result is not None:
                    received.append(outcome.result)
                else:
                    assert isinstance(outcome, Accepted)
                    gateway.wait(command.id, received.append)

            gateway.propose(command, key, applied, received.append, is_awaited=is_awaited)
            await until(lambda received=received: received)
            assert isinstance(received[0], Result)
            assert one.fabric.statistics().messages_received == before + 1
        assert gateway.pending == 0
        await remote.close()

    on_sim(check)


def test_long_wait_keeps_one_watch_at_leader() -> None:
    """The caller repeats its request, and then its process is replaced."""

    async def check(harness: FabricHarness) -> None:
        remote = await RemoteLeader.start(harness)
        one, rpc = remote.caller, remote.rpc
        received = await remote.wait_for_distant_result()
        await asyncio.sleep(3.5 * ROUTE_RESULT_WAIT_MS / 1000)
        assert len(rpc._watches) == 1
        await one.fabric.aclose()
        again = await harness.start(peer(1, 2))
        harness.connect(again, remote.leader_member)
        await until(lambda: len(rpc._watches) == 0)
        assert len(received) == 1
        await remote.close()

    on_sim(check)


def test_call_during_handover_goes_to_next_leader() -> None:
    async def check(harness: FabricHarness) -> None:
        remote = await RemoteLeader.start(harness)
        deposed, gateway = await remote.make_deposed()
        for led in deposed.host.partitions:
            led.leader.stop_accepting()
        command = remote.node.requests[0].command
        received: list[object] = []
        gateway.propose(command, partition_key_of(command.id), received.append, received.append)
        assert (received, gateway.pending) == ([], 1)
        for led in deposed.host.partitions:
            led.leader.step_down()
        await until(lambda: received)
        assert isinstance(received[0], Accepted)
        await gateway.aclose()
        await remote.close()
        await deposed.host.close()

    on_sim(check)


def test_waiting_on_a_local_leader_leaves_no_cycle() -> None:
    async def check(harness: FabricHarness) -> None:
        remote = await RemoteLeader.start(harness)
        partitions, fabric = remote.life.host.partitions, remote.leader_member.fabric
        gateway = RoutedGateway(TWO, partitions, PARTITIONS, Leaders(), fabric)
        received = await remote.wait_for_distant_result()
        invocation, results = remote.node.requests[0].command.id, []

        def waiter(result: object) -> None:
            results.append(result)

        gateway.wait(invocation, waiter)
        reference = weakref.ref(waiter)
        del waiter
        gateway.propose(
            Kill(invocation), partition_key_of(invocation), received.append, received.append
        )
        await until(lambda: results)
        assert reference() is None
        await gateway.aclose()
        await remote.close()

    gc.disable()
    try:
        on_sim(check)
    finally:
        gc.enable()


def test_request_rejected_by_deposed_leader_goes_to_next() -> None:
    """The former leader has lost its log, so it rejects the command without doing anything."""

    async def check(harness: FabricHarness) -> None:
        remote = await RemoteLeader.start(harness)
        deposed, gateway = await remote.make_deposed()

        requests: list[object] = []

        def refuse(command: object, *_: object) -> None:
            requests.append(command)
            raise OutcomeUnknown("the log was taken over by another leader")

        for led in deposed.host.partitions:
            setattr(led.leader, "propose", refuse)  # noqa: B010 - a method is replaced
        invocation = remote.node.requests[0].command.id
        received: list[object] = []
        gateway.propose(
            Kill(invocation), partition_key_of(invocation), received.append, received.append
        )
        await until(lambda: len(requests) > 3)
        assert received == []
        for led in deposed.host.partitions:
            led.leader.step_down()
        await until(lambda: received)
        assert received == [OperatorResult.NOT_FOUND]
        await gateway.aclose()
        await remote.close()
        await deposed.host.close()

    on_sim(check)


def test_request_in_progress_is_not_repeated_after_halt() -> None:
    """The command is in the log, so the next leader applies it."""

    async def check(harness: FabricHarness) -> None:
        remote = await RemoteLeader.start(harness)
        requests: list[object] = []

        def halt(
            _: object, __: int, ___: object, on_lost: Callable[[PerdureError], None], ____: bool
        ) -> None:
            requests.append(on_lost)
            on_lost(PartitionUnavailable("partition 0 was halted"))

        for led in remote.life.host.partitions:
            setattr(led.leader, "propose", halt)  # noqa: B010 - a method is replaced
        invocation = remote.node.requests[0].command.id
        received: list[object] = []
        remote.gateway.propose(
            Kill(invocation), partition_key_of(invocation), received.append, received.append
        )
        await until(lambda: received)
        assert isinstance(received[0], OutcomeUnknown)
        assert len(requests) == 1
        await remote.close()

    on_sim(check)


def test_long_wait_continues_until_timeout_after_halt() -> None:
    async def check(harness: FabricHarness) -> None:
        remote = await RemoteLeader.start(harness)
        received = await remote.wait_for_distant_result()
        loop = asyncio.get_running_loop()
        await asyncio.sleep(1.5 * ROUTE_TIMEOUT_MS / 1000)
        halted_at = loop.time()
        for led in remote.life.host.partitions:
            led.leader.on_halted(PartitionUnavailable("the partition was halted"))
        await until(lambda: len(received) == 2, 2 * ROUTE_TIMEOUT_MS / 1000)
        assert isinstance(received[1], PartitionUnavailable)
        # Until the timeout another node could have become the leader.
        assert loop.time() - halted_at >= ROUTE_TIMEOUT_MS / 1000
        await remote.close()

    on_sim(check)


def test_lost_session_leaves_no_watches_at_leader() -> None:
    """The caller repeats its request over each new session. The earlier ones time out at the
    leader."""

    async def check(harness: FabricHarness) -> None:
        remote = await RemoteLeader.start(harness)
        one, two, rpc = remote.caller, remote.leader_member, remote.rpc
        received = await remote.wait_for_distant_result()
        for lost in range(1, 6):
            one.fabric.set_directory({})
            await until(lambda: one.fabric.session(TWO) is None)
            one.fabric.set_directory({TWO: two.peer_address})
            await until(lambda lost=lost: len(rpc._watches) == lost + 1)
        await until(lambda: len(rpc._watches) == 1, 2 * ROUTE_RESULT_WAIT_MS / 1000)
        assert len(received) == 1
        await remote.close()

    on_sim(check)


def has_ended(led: LocalPartition, invocation: InvocationId) -> bool:
    return isinstance(led.processor.store.invocations.get(invocation), Completed)


def test_remote_leader_resolves_a_workflow_key() -> None:
    latest, target = InvocationId(b"\1" * 24), Target("Deploy", "run", "web", 3)

    async def check(harness: FabricHarness) -> None:
        one, two = await harness.start(peer(1)), harness.make(peer(2))

        def look_up(_: Peer, request: FindInvocation, respond: Respond) -> None:
            respond(InvocationFound(target, None, 0, True, latest if request.is_key else None))

        two.fabric.serve(FindInvocation, look_up)
        two.peer_address = type(two.peer_address)(address=await two.fabric.listen())
        harness.connect(one, two)
        await until(lambda: one.fabric.session(TWO) is not None)
        leaders = Leaders()
        leaders.leader = TWO
        gateway = RoutedGateway(NodeId(1), [], 1, leaders, one.fabric)
        found: list[FoundInvocation | PerdureError | None] = []
        gateway.look_up(InvocationId(bytes(24)), found.append, is_key=True)
        await until(lambda: found)
        assert found == [FoundInvocation(target, None, 0, True, latest)]
        await gateway.aclose()

    on_sim(check)
