"""The leader's side of a partition's log: appends records and reports when they are committed.

``SegmentLog`` drives one sequencer, which limits how much may be uncommitted at a time (its
*window*). Proposed records that don't fit are queued. Committed records are delivered in order from
memory, each with the context object that was passed to ``append``.

``LogBatcher`` gathers the new records of all partitions just before each group commit, so an event
loop iteration costs one local write and one message per remote node.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

import msgspec

from perdure.cluster.log.group_commit import WalWriter
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.replication_sender import ReplicationSender
from perdure.cluster.log.writer_checks import OnChecked
from perdure.cluster.protocol.log_messages import TrimSegment
from perdure.cluster.protocol.log_types import (
    CommittedRecord,
    Member,
    NodeId,
    Proposal,
    Release,
    SegmentParams,
    SegmentState,
    StoreAck,
    StoreRefused,
)
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.protocol.sequencer import (
    Committed,
    Event,
    ReplicaLost,
    ReplicaSealed,
    SequencerCore,
    Stalled,
    Stopped,
)
from perdure.core.errors import DiskFull, OutcomeUnknown, Overloaded, RecordTooLarge
from perdure.core.invariant import invariant
from perdure.core.limits import MIB, RECORD_BYTES_MAX
from perdure.core.structured_logging import logger
from perdure.core.summary import Summary

log = logger("log")

# Limits on the proposals queued behind a full window. Further ones fail with ``Overloaded``.
WAITING_PROPOSALS_MAX = 16_384
WAITING_BYTES_MAX = 64 * MIB
# How long a record that isn't urgent waits for another one to share a sync with.
SYNC_DEFERRAL_MS_MAX = 10


ReplicaProblem = ReplicaSealed | ReplicaLost | Stalled
"""A replica problem that doesn't stop the log, but that the leader may want to react to."""

C = TypeVar("C")


class SegmentLogStatistics(msgspec.Struct, frozen=True):
    """The current position and backlog of the segment that a leader is writing."""

    # The LSN of the next record.
    tail_lsn: int
    # The exclusive end of the committed records.
    committed_lsn: int
    # The number of proposals that are queued until the sequencer has capacity.
    waiting: int
    # The total size of the uncommitted records.
    window_bytes: int
    # The number of records appended since the segment was opened.
    appended: int


class LogBatcher:
    """Combines the new records of all partitions into one disk write and one send per node."""

    def __init__(self, writer: WalWriter, sender: ReplicationSender | None = None) -> None:
        self._writer = writer
        self.sender = sender
        self.commits = Summary()  # commit latency, sampling one append at a time per partition
        self._dirty: list[Callable[[], None]] = []
        writer.before_flush(self._collect)

    def add(self, store_batch: Callable[[], None]) -> None:
        """Schedules a group commit, and calls ``store_batch`` just before it is written."""
        self._dirty.append(store_batch)
        self._writer.request_flush()
        if self.sender is not None:
            self.sender.tick_soon()

    def request_flush(self) -> None:
        """Schedules a group commit, which also sends the records queued for remote replicas."""
        self._writer.request_flush()

    def _collect(self) -> None:
        dirty, self._dirty = self._dirty, []
        for store_batch in dirty:
            store_batch()
        # Send before the local write starts, so that all replicas sync in parallel.
        if self.sender is not None:
            self.sender.flush()


class SegmentLog(Generic[C]):
    """Appends records to the open segment of a partition that this process leads.

    ``followers`` returns the nodes that follow the log by reading their own replicas. Unless the
    segment spans zones, those replicas have priority for receiving new records immediately.
    """

    def __init__(
        self,
        params: SegmentParams,
        member: Member,
        server: LogServer,
        batcher: LogBatcher,
        on_committed: Callable[[list[CommittedRecord[C]]], None],
        on_stopped: Callable[[str], None],
        followers: Callable[[], Sequence[NodeId]] = tuple,
    ) -> None:
        self.params = params
        self._followers = followers
        self._node = member.node
        self._is_local = member in params.nodeset
        remotes = [other for other in params.nodeset if other != member]
        self._sender = sender = batcher.sender if remotes else None
        invariant(sender is not None or not remotes, "remote replicas need a sender")
        if sender is None:
            self._core = SequencerCore(params)
        else:
            self._core = SequencerCore(params, sender.queued_bytes)
        self._now = _no_time if sender is None else sender.clock.monotonic
        self._core.prefer_replicas(followers())
        self.on_problem: Callable[[ReplicaProblem], None] = _ignore
        self.is_partly_sealed = False  # True once any replica has reported a seal.
        self._server = server
        self._batcher = batcher
        self._on_committed = on_committed
        self._on_stopped = on_stopped
        self._in_flight: deque[CommittedRecord[C]] = deque()
        self._waiting: deque[tuple[Proposal, C]] = deque()
        self._waiting_bytes = 0
        self._is_dirty = False
        self._deferral: asyncio.TimerHandle | None = None
        self._is_abandoned = False
        self._is_draining = False
        self._drained: asyncio.Event | None = None
        self._uncommitted_since: float | None = None
        self._timed_lsn = 0  # LSN of the append whose latency is measured, or 0
        self._timed_since = 0.0
        self._loop = asyncio.get_running_loop()
        if self._sender is not None:
            self._sender.attach(self)

    @property
    def is_stopped(self) -> bool:
        """True if the log was abandoned or the replicas have fenced off its writer."""
        return self._is_abandoned or self._core.stopped is not None

    @property
    def tail_lsn(self) -> int:
        """The LSN that the next appended record will get."""
        return self.params.base_lsn + self._core.next_offset

    @property
    def committed_lsn(self) -> int:
        """The LSN just past the last committed record."""
        return self.params.base_lsn + self._core.committed

    def append(
        self,
        proposal: Proposal,
        context: C,
        *,
        wait_for_capacity: bool = False,
        is_urgent: bool = True,
    ) -> None:
        """Appends a record. Once committed, it is passed to ``on_committed`` with ``context``.

        Records are delivered in order. If ``is_urgent`` is false, the write is delayed briefly, so
        that it can share a sync with the next urgent record.

        Raises:
            DiskFull: The disk is full and ``wait_for_capacity`` is false.
            RecordTooLarge: The payload exceeds the record size limit.
            Overloaded: Too many proposals are already queued.
            OutcomeUnknown: Leadership is being handed over. Nothing was appended.
        """
        if self._is_draining:
            raise OutcomeUnknown("leadership is being handed over: try again shortly")
        if self._server.is_full and not wait_for_capacity:
            raise DiskFull("the disk is full: free some space and try again; nothing is lost")
        if len(proposal.payload) > RECORD_BYTES_MAX:
            raise RecordTooLarge(
                f"the record is {len(proposal.payload)} bytes, but the limit is {RECORD_BYTES_MAX}"
            )
        # ``on_committed`` may append before the queue has moved into the freed window. Such a
        # proposal must not overtake the queued ones.
        if self._waiting or not self._core.has_capacity():
            if (
                len(self._waiting) >= WAITING_PROPOSALS_MAX
                or self._waiting_bytes >= WAITING_BYTES_MAX
            ):
                raise Overloaded(
                    f"{len(self._waiting)} proposals are waiting for partition "
                    f"{self._core.params.partition}: try again shortly"
                )
            self._waiting.append((proposal, context))
            self._waiting_bytes += len(proposal.payload)
            return
        self._sequence(proposal, context, is_urgent)

    def statistics(self) -> SegmentLogStatistics:
        return SegmentLogStatistics(
            self.tail_lsn,
            self.committed_lsn,
            len(self._waiting),
            self._core.window_bytes,
            self._core.next_offset,
        )

    def abandon(self) -> list[C]:
        """Stops writing immediately, without waiting for pending records to commit.

        Returns the ``context`` of each pending record. These records may or may not end up in the
        log.
        """
        self._is_abandoned = True
        if self._deferral is not None:
            self._deferral.cancel()
        unresolved = [item.context for item in self._in_flight]
        unresolved.extend(context for _, context in self._waiting)
        if self._sender is not None:
            self._sender.detach(self)
        self._wake_drain()
        self._in_flight.clear()
        self._waiting.clear()
        self._waiting_bytes = 0
        return unresolved

    async def drain(self) -> None:
        """Stops accepting proposals and waits for the pending ones to commit.

        It then sends the committed tail to all replicas, so the next leader has nothing to repair.

        Raises:
            OutcomeUnknown: The log stopped before everything was committed.
        """
        self._is_draining = True
        self._drained = self._drained or asyncio.Event()
        while (self._in_flight or self._waiting) and not self.is_stopped:
            self._drained.clear()
            await self._drained.wait()
        if self.is_stopped:
            raise OutcomeUnknown("the log was taken over before everything was committed")
        if self._sender is not None:
            self._send(to_deferred=True)
            self._sender.flush()
            self._sender.committed(self)
            self._sender.release(to_deferred=True)

    def check(self, on_checked: OnChecked) -> None:
        """Asks the replicas whether this node is still the leader, for a linearizable read.

        If ``on_checked`` receives True, no other node had taken over at the time of this call, so
        reading everything committed by then is linearizable. The check needs no sync, and
        concurrent reads share one round trip. If the only replica is local, the callback runs
        immediately.
        """
        sender = self._sender
        if self._batcher.sender is None or self.is_stopped:
            on_checked(not self.is_stopped)
            return
        if sender is None:
            # Another node may have sealed the only replica, which an idle writer doesn't notice.
            on_checked(self._server.probe(self.params.ref))
            return
        sender.checks.add(
            self.params,
            lambda: self._is_local and self._server.probe(self.params.ref),
            lambda is_confirmed: on_checked(is_confirmed and not self.is_stopped),
        )

    async def confirm(self) -> bool:
        """Asks the replicas whether this node is still the leader, and returns the answer.

        This is the awaitable form of ``check``.
        """
        checked: asyncio.Future[bool] = self._loop.create_future()
        self.check(lambda response: None if checked.done() else checked.set_result(response))
        return await checked

    def trim(self, below_lsn: int) -> None:
        """Allows all replicas to delete this segment's records below ``below_lsn``."""
        up_to = min(below_lsn - self.params.base_lsn, self._core.committed)
        if up_to <= 0:
            return
        if self._is_local:
            self._server.trim(self.params.key, up_to)
        if self._sender is not None:
            self._sender.broadcast(self.params.nodeset, TrimSegment(self.params.ref, up_to))

    def stalled_ms(self) -> int:
        """Returns how long the log has had pending records without committing any of them.

        This is always 0 if the only replica is local.
        """
        if self._sender is None or self._uncommitted_since is None:
            return 0
        return int((self._now() - self._uncommitted_since) * 1000)

    # --- Called by the replication sender -------------------------------------------------------

    @property
    def has_unacked(self) -> bool:
        """True if any record has yet to be sent to, or acknowledged by, a replica."""
        return self._is_dirty or self._core.retained_bytes > 0

    def begin_hello(self, node: NodeId) -> int | None:
        return self._core.begin_hello(node)

    def on_hello(
        self, member: Member, is_authoritative: bool, state: SegmentState | None, acked_before: int
    ) -> None:
        now = self._now()
        self._on_event(self._core.on_hello(member, is_authoritative, state, acked_before, now))
        self._send()

    def on_down(self, node: NodeId) -> None:
        self._core.on_down(node)
        self._send()  # A deferred replica may have to step in.

    def on_reply(self, node: NodeId, reply: StoreAck | StoreRefused) -> None:
        if self._is_abandoned:
            return
        if isinstance(reply, StoreRefused):
            self._on_event(self._core.on_rejected(node, reply, self._now()))
            self._send()
            return
        committed = self._core.on_ack(node, reply, self._now())
        if committed is not None:
            self._on_event(committed)

    def on_tick(self, *, is_round: bool) -> None:
        if is_round:
            self._core.prefer_replicas(self._followers())
        # A node whose disk hangs can hand over only after it has announced itself and drained.
        is_changing_leader = self._is_draining or not self._core.committed
        if self._is_dirty and (self._server.may_lag or is_changing_leader):
            self._store_batch()  # Don't let a slow local sync hold up the remote replicas.
        self._on_event(self._core.on_tick(self._now()))
        self._send(to_deferred=is_round)

    def release(self, *, to_deferred: bool) -> tuple[Release, list[NodeId]] | None:
        """Updates the local replica's committed tail, and builds the update for remote ones.

        Returns the ``Release`` message and the remote nodes to send it to, or None if no replica
        needs it. Deferred replicas are skipped unless ``to_deferred`` is set.
        """
        nodes = self._core.release(to_deferred=to_deferred)
        if not nodes:
            return None
        release = Release(self.params.ref, self._core.committed)
        if self._node in nodes:
            nodes.remove(self._node)
            self._server.release(release.ref, release.kgt)
        return release, nodes

    # --- Internals ------------------------------------------------------------------------------

    def _sequence(self, proposal: Proposal, context: C, is_urgent: bool = True) -> None:
        lsn = self._core.propose(proposal)
        self._in_flight.append(CommittedRecord(lsn, proposal, context))
        if is_urgent and not self._timed_lsn:
            self._timed_lsn, self._timed_since = lsn, self._loop.time()
        if self._is_dirty:
            return
        if is_urgent:
            self._request_store()
        elif self._deferral is None:
            self._deferral = self._loop.call_later(SYNC_DEFERRAL_MS_MAX / 1000, self._request_store)

    def _request_store(self) -> None:
        """Adds the records that haven't been stored yet to the next group commit."""
        if self._deferral is not None:
            self._deferral.cancel()
            self._deferral = None
        self._is_dirty = True
        # Start the stall clock now: if the local disk hangs, the batch may never be flushed.
        if self._uncommitted_since is None:
            self._uncommitted_since = self._now()
        self._batcher.add(self._store_batch)

    def _store_batch(self) -> None:
        self._is_dirty = False
        if self._sender is None:
            store = self._core.flush()
            if store is not None and not self.is_stopped:
                self._server.store(store, self._on_local_reply)
            return
        now = self._now()
        store = self._core.flush(now)
        if store is None or self.is_stopped:
            return
        self._send()
        if self._is_local:
            self._server.store(store, self._on_local_reply)

    def _send(self, *, to_deferred: bool = False) -> None:
        if self._sender is not None and not self.is_stopped:
            sends = self._core.outgoing(self._now(), to_deferred=to_deferred)
            for node, store in sends:
                self._sender.put(node, store)
            if sends:
                self._batcher.request_flush()

    def _on_local_reply(self, reply: StoreAck | StoreRefused) -> None:
        if self._sender is not None or isinstance(reply, StoreRefused):
            self.on_reply(self._node, reply)
        elif not self._is_abandoned:
            committed = self._core.on_ack(self._node, reply)
            if committed is not None:
                self._deliver(committed)

    def _on_event(self, event: Event | None) -> None:
        if event is None or self._is_abandoned:
            return
        if isinstance(event, Committed):
            self._deliver(event)
        elif isinstance(event, Stopped):
            log.info(
                "log.segment.stopped",
                partition=self.params.partition,
                segment=self.params.index,
                reason=event.reason,
            )
            if self._sender is not None:
                self._sender.detach(self)
            self._wake_drain()
            self._on_stopped(event.reason)
        else:
            if isinstance(event, ReplicaSealed):
                self.is_partly_sealed = True
            elif isinstance(event, ReplicaLost):
                log.error(
                    "log.replica.lost",
                    partition=self.params.partition,
                    segment=self.params.index,
                    node=event.node,
                    node_name=name_of(event.node),
                    reason=event.reason,
                )
            self.on_problem(event)

    def _deliver(self, committed: Committed) -> None:
        records: list[CommittedRecord[C]] = []
        while self._in_flight and self._in_flight[0].lsn < committed.tail_lsn:
            records.append(self._in_flight.popleft())
        invariant(
            records[-1].lsn == committed.tail_lsn - 1,
            "committed records were in flight",
            tail_lsn=committed.tail_lsn,
            last=records[-1].lsn,
        )
        if 0 < self._timed_lsn < committed.tail_lsn:
            self._batcher.commits.add(self._loop.time() - self._timed_since)
            self._timed_lsn = 0
        if self._sender is not None:
            self._uncommitted_since = self._now() if self._in_flight else None
            self._sender.committed(self)
        elif self._batcher.sender is not None:
            self._release_locally()
        self._on_committed(records)
        while self._waiting and self._core.has_capacity():
            proposal, context = self._waiting.popleft()
            self._waiting_bytes -= len(proposal.payload)
            self._sequence(proposal, context)
        if self._drained is not None:
            self._drained.set()

    def _release_locally(self) -> None:
        """Updates the committed tail of a segment whose only replica is local.

        Followers on other nodes read from this replica, and it serves only the records that it
        knows to be committed.
        """
        self._server.release(self.params.ref, self._core.committed)

    def _wake_drain(self) -> None:
        if self._drained is not None:
            self._drained.set()


def _ignore(problem: ReplicaProblem) -> None:
    """A no-op that serves as the default ``on_problem`` callback."""


def _no_time() -> float:
    """A dummy clock for segments without remote replicas, which have no timeouts."""
    return 0.0
