"""Sends records from this node's sequencers to remote replicas.

In each event loop iteration, the records of all partitions are batched into as few messages per
node as possible. Deferred replicas receive their records and committed tails in *rounds*, a few
times per second.

When a session opens, the sender requests the peer's state of each segment that this node writes
(the *Hello*). Records are then sent until the session closes, and acks return over the same
session.
"""

import asyncio
from typing import Protocol

import msgspec

from perdure.cluster.log.writer_checks import WriterChecks
from perdure.cluster.protocol.log_messages import (
    GetSegmentStates,
    Releases,
    SegmentStates,
    StoreReplies,
    Stores,
)
from perdure.cluster.protocol.log_types import (
    Member,
    NodeId,
    Release,
    SegmentKey,
    SegmentParams,
    SegmentState,
    Store,
    StoreAck,
    StoreRefused,
)
from perdure.cluster.protocol.message_codec import Message, Peer
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.clock import Clock
from perdure.core.errors import PerdureError
from perdure.core.limits import RECOVERY_REQUEST_MS, STORE_BATCH_BYTES_MAX
from perdure.core.task_set import TaskSet

# Replicas learn of a commit with the next records, or after this time at the latest.
RELEASE_DELAY_MS = 50
# How often a sequencer checks for timeouts while acknowledgements are outstanding.
REPLICATION_TICK_MS = 50
# How often sequencers send to deferred replicas.
REPLICATION_ROUND_MS = 250


class WrittenSegment(Protocol):
    """What ``ReplicationSender`` needs from an open segment. ``SegmentLog`` implements it."""

    @property
    def params(self) -> SegmentParams: ...

    @property
    def has_unacked(self) -> bool: ...

    def begin_hello(self, node: NodeId) -> int | None: ...

    def on_hello(
        self, member: Member, is_authoritative: bool, state: SegmentState | None, acked_before: int
    ) -> None: ...

    def on_down(self, node: NodeId) -> None: ...

    def on_reply(self, node: NodeId, reply: StoreAck | StoreRefused) -> None: ...

    def on_tick(self, *, is_round: bool) -> None: ...

    def release(self, *, to_deferred: bool) -> tuple[Release, list[NodeId]] | None: ...


class _Outgoing(msgspec.Struct):
    """The ``Store`` requests queued for one node, split into size-limited messages."""

    messages: list[list[Store]] = []
    size: int = 0
    capacity: int = 0  # bytes left in the last message

    def add(self, store: Store) -> None:
        size = sum(map(len, store.records))
        if size > self.capacity:
            self.messages.append([])
            self.capacity = STORE_BATCH_BYTES_MAX
        self.messages[-1].append(store)
        self.capacity -= size
        self.size += size


class ReplicationSender:
    """Multiplexes the replication traffic of all segments that this node writes.

    The segments share its ``transport``, ``clock`` and ``checks``.
    """

    def __init__(self, transport: Transport, clock: Clock) -> None:
        self.transport = transport
        self.clock = clock
        self.checks = WriterChecks(transport)
        self._written: dict[SegmentKey, WrittenSegment] = {}
        self._outgoing: dict[NodeId, _Outgoing] = {}
        self._unreleased: dict[SegmentKey, WrittenSegment] = {}
        self._unreleased_deferred: dict[SegmentKey, WrittenSegment] = {}  # for deferred replicas
        self._release_timer: asyncio.TimerHandle | None = None
        self._tick_timer: asyncio.TimerHandle | None = None
        self._is_tick_slow = False
        self._round_at = 0.0
        self._hello_tasks = TaskSet()
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        transport.serve(StoreReplies, self._on_replies)
        transport.on_session(self._on_session)

    def attach(self, log: WrittenSegment) -> None:
        """Starts replicating a segment, first asking each connected replica what it already has."""
        self._written[log.params.key] = log
        for member in log.params.nodeset:
            if self.transport.session(member.node) is not None:
                self._start_hello(member.node, [log])
        self.tick_soon()

    def detach(self, log: WrittenSegment) -> None:
        """Stops replicating a segment, and discards its unsent commit notifications."""
        key = log.params.key
        self._unreleased.pop(key, None)
        self._unreleased_deferred.pop(key, None)
        if self._written.get(key) is log:
            del self._written[key]

    def put(self, node: NodeId, store: Store) -> None:
        """Queues ``store`` to be sent to ``node`` on the next ``flush``."""
        if (outgoing := self._outgoing.get(node)) is None:
            outgoing = self._outgoing[node] = _Outgoing()
        outgoing.add(store)

    def queued_bytes(self, node: NodeId) -> int:
        """Returns the bytes queued for a node, both here and in the transport."""
        outgoing = self._outgoing.get(node)
        put = outgoing.size if outgoing is not None else 0
        return put + self.transport.queued_bytes(node)

    def flush(self) -> None:
        """Sends the record batches queued by ``put`` to their replicas.

        Batches for the same node are combined into as few ``Stores`` messages as possible.
        """
        if not self._outgoing:
            return
        outgoing, self._outgoing = self._outgoing, {}
        self.tick_soon()
        for node, put in outgoing.items():
            for items in put.messages:
                self.transport.send(node, Stores(tuple(items)))
            self.transport.flush(node)  # Send now, because the local sync may block the loop.

    def committed(self, log: WrittenSegment) -> None:
        """Schedules a message that tells the replicas of ``log`` about its new committed tail.

        Record batches also carry the tail, so the message is skipped for any replica that is sent a
        batch first.
        """
        self._unreleased[log.params.key] = self._unreleased_deferred[log.params.key] = log
        if self._release_timer is None and not self._is_closed:
            self._release_timer = self._loop.call_later(RELEASE_DELAY_MS / 1000, self.release)

    def release(self, *, to_deferred: bool = False) -> None:
        """Tells the replicas of each segment with new commits how far it is now committed.

        Deferred replicas, which commits don't wait for, are skipped unless ``to_deferred`` is true.
        """
        if self._release_timer is not None:
            self._release_timer.cancel()
            self._release_timer = None
        logs, self._unreleased = self._unreleased, {}
        if to_deferred:
            logs, self._unreleased_deferred = (
                self._unreleased_deferred,
                {},
            )  # a superset of ``_unreleased``
        items: dict[NodeId, list[Release]] = {}
        for log in logs.values():
            if (due := log.release(to_deferred=to_deferred)) is not None:
                for node in due[1]:
                    items.setdefault(node, []).append(due[0])
        for node, releases in items.items():
            self.transport.send(node, Releases(tuple(releases)))

    def broadcast(self, nodeset: tuple[Member, ...], message: Message) -> None:
        """Sends a message to every other node in ``nodeset``, without retrying on failure."""
        for member in nodeset:
            if member.node != self.transport.me.node:
                self.transport.send(member.node, message)

    def tick_soon(self) -> None:
        """Makes sure that the next timeout check runs within ``REPLICATION_TICK_MS``.

        An idle sender checks less often, so call this whenever records are about to be sent.
        """
        if self._tick_timer is not None and self._is_tick_slow:
            self._tick_timer.cancel()
            self._tick_timer = None
        if self._tick_timer is None and not self._is_closed:
            self._is_tick_slow = False
            self._tick_timer = self._loop.call_later(REPLICATION_TICK_MS / 1000, self._tick)

    def close(self) -> None:
        """Cancels the timers and any pending requests for the replicas' state."""
        self._is_closed = True
        for timer in (self._release_timer, self._tick_timer):
            if timer is not None:
                timer.cancel()
        self._hello_tasks.cancel()

    # --- Internals ------------------------------------------------------------------------------

    def _on_session(self, peer: Peer, is_up: bool) -> None:
        node = peer.node
        logs = [log for log in self._written.values() if _is_member(log, node)]
        if not is_up:
            self._outgoing.pop(node, None)
            for log in logs:
                log.on_down(node)
        elif logs:
            self._start_hello(node, logs)

    def _start_hello(self, node: NodeId, logs: list[WrittenSegment]) -> None:
        requested = [(log, tail) for log in logs if (tail := log.begin_hello(node)) is not None]
        if not requested or self._is_closed:
            return
        self._hello_tasks.start(self._send_hello(node, requested))

    async def _send_hello(self, node: NodeId, requested: list[tuple[WrittenSegment, int]]) -> None:
        session = self.transport.session(node)
        request = GetSegmentStates(tuple(log.params.ref for log, _ in requested))
        try:
            response: SegmentStates = await self.transport.request(
                node, request, RECOVERY_REQUEST_MS / 1000
            )
        except PerdureError:
            if self.transport.session(node) is session and session is not None:
                logs = [log for log, _ in requested]
                self._loop.call_later(REPLICATION_TICK_MS / 1000, self._start_hello, node, logs)
            return
        # The node may have restarted since it responded. The next session sends its own Hello.
        if self.transport.session(node) is not session:
            return
        for (log, acked_before), state in zip(requested, response.states, strict=True):
            log.on_hello(response.member, response.is_authoritative, state, acked_before)

    def _on_replies(self, peer: Peer, message: StoreReplies, respond: Respond) -> None:
        replies: list[StoreAck | StoreRefused] = [*message.acks, *message.refusals]
        for reply in replies:
            log = self._written.get((reply.partition, reply.segment))
            if log is not None:
                log.on_reply(peer.node, reply)

    def _tick(self) -> None:
        """Calls ``on_tick`` on each segment that is waiting for acknowledgements.

        Once every ``REPLICATION_ROUND_MS``, it ticks all segments instead, and sends records and
        committed tails to the deferred replicas.
        """
        now = self._loop.time()
        is_round = self._is_tick_slow or now >= self._round_at
        if is_round:
            self._round_at = now + REPLICATION_ROUND_MS / 1000
        self._is_tick_slow = False  # Prevents ``tick_soon`` from starting a second timer.
        for log in list(self._written.values()):
            if is_round or log.has_unacked:
                log.on_tick(is_round=is_round)
        self.flush()
        if is_round:
            self.release(to_deferred=True)
        self._tick_timer = None
        if self._written and not self._is_closed:
            self._is_tick_slow = not any(log.has_unacked for log in self._written.values())
            delay_ms = REPLICATION_ROUND_MS if self._is_tick_slow else REPLICATION_TICK_MS
            self._tick_timer = self._loop.call_later(delay_ms / 1000, self._tick)


def _is_member(log: WrittenSegment, node: NodeId) -> bool:
    return any(member.node == node for member in log.params.nodeset)
