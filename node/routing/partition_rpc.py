"""The RPC server that gives other nodes access to this node's partition leaders."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import msgspec

from perdure.cluster.protocol.log_types import NodeId, Writer
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.transport.deferred_responses import DeferredResponses
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.errors import Overloaded, PartitionUnavailable, PerdureError, Unreachable
from perdure.core.ids import InvocationId, PartitionId
from perdure.core.limits import (
    FABRIC_QUEUE_BYTES_HIGH,
    ROUTE_INLINE_RESULT_MS,
    ROUTE_RESULT_WAIT_MS,
)
from perdure.engine.commands.actions import Accepted, Outcome
from perdure.engine.commands.commands import Invoke, decode_command
from perdure.engine.tables.invocations import Result
from perdure.engine.tables.timers import Outgoing
from perdure.node.partition.gateway import LocalPartition, find_invocation
from perdure.node.partition.leader import Leader
from perdure.node.partition.rpc_messages import (
    Deliver,
    Delivered,
    DeliveryRejected,
    Ended,
    FindInvocation,
    FindKeyHolder,
    FindWaits,
    InvocationFound,
    KeyHolderFound,
    MessagesDropped,
    Propose,
    ResultPushed,
    UnwatchInvocation,
    WaitsFound,
    WatchInvocation,
    encode_outcome,
)
from perdure.node.routing.leader_requests import (
    as_outcome_unknown,
    decode_tenant,
    find_confirmed,
    find_confirmed_holder,
    invocation_of,
    not_found,
    propose_once,
)

_Ticket = tuple[Writer, int]
"""Identifies a remote wait for a result: the waiting process, and a number unique within it."""


class PartitionRpc:
    """Serves commands, invocation lookups and cross-partition messages sent by other nodes.

    The request types are defined in ``node/partition/rpc_messages.py``.
    """

    def __init__(self, partitions: list[LocalPartition], transport: Transport) -> None:
        self._partitions = {local.processor.partition: local for local in partitions}
        self._transport = transport
        self._watches: dict[_Ticket, Callable[[], None]] = {}
        self._replies = DeferredResponses()
        self._loop = asyncio.get_running_loop()
        transport.serve(Propose, self._propose)
        transport.serve(FindInvocation, self._look_up)
        transport.serve(FindKeyHolder, self._look_up_holder)
        transport.serve(FindWaits, self._read_waits)
        transport.serve(WatchInvocation, self._watch)
        transport.serve(UnwatchInvocation, self._unwatch)
        transport.serve(Deliver, self._deliver)
        transport.serve(Delivered, self._delivered)
        transport.serve(DeliveryRejected, self._delivery_rejected)
        transport.serve(MessagesDropped, self._messages_dropped)
        transport.on_session(self._on_session)

    def _propose(self, peer: Peer, request: Propose, respond: Respond) -> None:
        command = decode_command(request.command)
        leader = self._led(request.partition).leader

        def applied(outcome: Outcome) -> None:
            if request.is_awaited and isinstance(outcome, Accepted) and isinstance(command, Invoke):
                id = invocation_of(command, outcome)
                self._respond_with_result(
                    leader, id, outcome, (peer.writer, request.ticket), respond
                )
            else:
                respond(encode_outcome(outcome))

        propose_once(leader, command, request.partition_key, applied, respond, request.is_awaited)

    def _respond_with_result(
        self,
        leader: Leader,
        invocation: InvocationId,
        outcome: Accepted,
        ticket: _Ticket,
        respond: Respond,
    ) -> None:
        """Responds to a proposed call, and delivers its result without a second request.

        If the invocation finishes quickly, the response includes the result. Otherwise, the result
        follows in a ``ResultPushed`` message. A second request would also cost a leadership check
        if the invocation had already finished.
        """
        has_responded = False
        timer: asyncio.TimerHandle

        def on_result(result: Result | PerdureError) -> None:
            timer.cancel()
            payload = None if isinstance(result, PerdureError) else result
            if has_responded:
                self._push(ticket, payload)
            else:
                respond(msgspec.structs.replace(encode_outcome(outcome), result=payload))

        def stop() -> None:
            timer.cancel()
            forget()

        def respond_without_result() -> None:
            nonlocal has_responded, timer
            has_responded, will_push = True, ticket[1] != 0
            if will_push:
                self._watches[ticket] = stop
                timer = self._loop.call_later(ROUTE_RESULT_WAIT_MS / 1000, self._forget, ticket)
            else:
                forget()
            respond(msgspec.structs.replace(encode_outcome(outcome), will_push=will_push))

        try:
            forget = leader.wait(invocation, on_result)
        except PerdureError:
            respond(encode_outcome(outcome))  # We lost leadership; the caller asks the next leader.
            return
        timer = self._loop.call_later(ROUTE_INLINE_RESULT_MS / 1000, respond_without_result)

    def _push(self, ticket: _Ticket, result: Result | None) -> None:
        self._watches.pop(ticket, None)
        writer, number = ticket
        session = self._transport.session(writer.node)
        if session is None or session.writer != writer:
            return  # A restarted node may be using this ticket number for a different call.
        # One-way messages have no backpressure, so omit the result if the queue is full.
        is_full = self._transport.queued_bytes(writer.node) > FABRIC_QUEUE_BYTES_HIGH
        self._transport.send(writer.node, ResultPushed(number, None if is_full else result))

    def _look_up(self, _: Peer, request: FindInvocation, respond: Respond) -> None:
        local = self._led(request.partition)

        async def look() -> InvocationFound:
            tenant = decode_tenant(request.tenant)
            lookup = await find_confirmed(local, request.invocation, request.is_key, tenant)
            if lookup is None:
                return InvocationFound(target=None, result=None, expires_at_ms=0)
            return InvocationFound(
                lookup.target, lookup.result, lookup.expires_at_ms, lookup.is_started, lookup.id
            )

        self._replies.start(look(), respond)

    def _look_up_holder(self, _: Peer, request: FindKeyHolder, respond: Respond) -> None:
        local = self._led(request.partition)

        async def look() -> KeyHolderFound:
            tenant = decode_tenant(request.tenant)
            holder = await find_confirmed_holder(local, request.digest, request.workflow, tenant)
            return KeyHolderFound(holder)

        self._replies.start(look(), respond)

    def _read_waits(self, _: Peer, request: FindWaits, respond: Respond) -> None:
        invoker = self._led(request.partition).leader.invoker
        respond(WaitsFound(*invoker.read_waits(request.invocations)))

    def _watch(self, peer: Peer, request: WatchInvocation, respond: Respond) -> None:
        ticket = peer.writer, request.ticket
        self._forget(ticket)  # the request replaces a push
        local = self._led(request.partition)
        lookup = find_invocation(local.processor.store, request.invocation)
        if lookup is None or lookup.result is not None:
            self._replies.start(self._find_ended(local, request), respond)
            return

        def on_result(result: Result | PerdureError) -> None:
            timer.cancel()
            self._watches.pop(ticket, None)
            respond(
                as_outcome_unknown(result) if isinstance(result, PerdureError) else Ended(result)
            )

        forget = local.leader.wait(request.invocation, on_result)
        # Expire the watch, because a caller that loses its session can't cancel it. The caller will
        # have sent a new request by then.
        timer = self._loop.call_later(ROUTE_RESULT_WAIT_MS / 1000, self._forget, ticket)

        def stop() -> None:
            timer.cancel()
            forget()

        self._watches[ticket] = stop

    @staticmethod
    async def _find_ended(local: LocalPartition, request: WatchInvocation) -> Ended:
        lookup = await find_confirmed(local, request.invocation)
        if lookup is None:
            raise not_found(request.invocation)
        if lookup.result is None:
            raise PartitionUnavailable(
                "an invocation with this id has been started again: retry the request"
            )
        return Ended(lookup.result)

    def _unwatch(self, peer: Peer, message: UnwatchInvocation, _: Respond) -> None:
        self._forget((peer.writer, message.ticket))

    def _on_session(self, peer: Peer, is_up: bool) -> None:
        """Cancels a restarted peer's old requests for results when the peer reconnects."""
        if is_up:
            for ticket in [*self._watches]:
                if ticket[0].node == peer.node and ticket[0] != peer.writer:
                    self._forget(ticket)

    def _forget(self, ticket: _Ticket) -> None:
        if (forget := self._watches.pop(ticket, None)) is not None:
            forget()

    def _deliver(self, _: Peer, message: Deliver, respond: Respond) -> None:
        outgoing = Outgoing(message.partition_key, message.payload)
        source, target = message.source, message.target
        try:
            expected = self._led(target).leader.receive(source, message.sequence, outgoing)
        except PerdureError:
            respond(DeliveryRejected(source, target))
        else:
            if expected:
                respond(DeliveryRejected(source, target, expected))

    def _delivered(self, _: Peer, message: Delivered, __: Respond) -> None:
        if (local := self._partitions.get(PartitionId(message.source))) is not None:
            local.leader.outbox_sender.on_applied(message.target, message.sequence)

    def _delivery_rejected(self, _: Peer, message: DeliveryRejected, __: Respond) -> None:
        if (local := self._partitions.get(PartitionId(message.source))) is not None:
            local.leader.outbox_sender.resend_later(message.target, message.expected)

    def _messages_dropped(self, _: Peer, message: MessagesDropped, __: Respond) -> None:
        if (local := self._partitions.get(PartitionId(message.target))) is not None:
            with suppress(PerdureError):  # The source will resend the message.
                local.leader.skip_messages(message.source, message.sequence)

    def _led(self, partition: int) -> LocalPartition:
        local = self._partitions.get(PartitionId(partition))
        if local is None or not local.leader.is_leading:
            raise PartitionUnavailable(
                f"partition {partition} is not led by this node: ask its current leader"
            )
        return local


def send_delivery(transport: Transport, node: NodeId, delivery: Deliver) -> None:
    """Sends an outbox message to the leader of its target partition.

    Raises:
        Unreachable: There is no session to the node.
        Overloaded: The send queue is nearly full, and an overflow would close the session. The
            message can safely wait in the outbox, which has no size limit.
    """
    if transport.queued_bytes(node) > FABRIC_QUEUE_BYTES_HIGH:
        raise Overloaded(f"the queue of messages to node {name_of(node)} is full: retry shortly")
    if not transport.send(node, delivery):
        raise Unreachable(f"there is no session to node {name_of(node)}")
