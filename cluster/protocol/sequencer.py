"""The sequencer: the single writer of an open segment, comparable to a Raft leader.

It assigns each offset exactly once (I-1), sends batches of records to the replicas, and commits an
offset when a write quorum has acknowledged a tail above it to *this* sequencer. Commits therefore
form a prefix (I-4). A new process or epoch always opens a new segment, so there are never
conflicting records to overwrite.

A batch is sent immediately to only as many replicas as a commit needs. The other replicas are
*deferred*: they receive the accumulated records periodically, and step in for a replica that is
down or slow. If the segment spans zones, the sequencer measures round-trip times and defers the
distant replicas.

Batches stay in memory until all replicas have them. To bound that memory, a replica that falls too
far behind skips records, but only below the committed tail carried by the same message (I-5).
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from enum import Enum

import msgspec

from perdure.cluster.protocol.log_types import (
    REFUSED_GAP,
    REFUSED_SEALED,
    REFUSED_STALE_EPOCH,
    REFUSED_WRONG_WRITER,
    Member,
    NodeId,
    Proposal,
    SegmentParams,
    SegmentState,
    Store,
    StoreAck,
    StoreRefused,
)
from perdure.cluster.protocol.quorum_math import check_nodeset_size, committed_tail, rule_of
from perdure.core.invariant import invariant
from perdure.core.limits import (
    DEFERRED_BYTES_MAX,
    FABRIC_QUEUE_BYTES_HIGH,
    MIB,
    REPLICA_BACKLOG_BYTES_MAX,
    STORE_BATCH_BYTES_MAX,
    WINDOW_BYTES_MAX,
    WINDOW_RECORDS_MAX,
)
from perdure.storage.wal_format import Record, encode_own_record, encode_record

# The maximum size of a segment's unacknowledged records, per replica.
PEER_IN_FLIGHT_BYTES_MAX = 32 * MIB
# Records are resent after this long without an acknowledgement. Sessions deliver in order and
# report failures, so this only matters if a response is lost or an overloaded replica drops a
# store.
STORE_RETRY_MS = 2_000
# A replica that takes longer than this to acknowledge is skipped if another one can take its place.
PEER_SLOW_MS = 100
# Across zones, a deferred replica replaces an active one only if its round trip is this much
# shorter. Without a margin, equally distant replicas would keep swapping roles.
PEER_NEARER_MS = 2
# How long committed records stay in memory for a lagging replica. After that, it reads them from
# other replicas.
REPLICA_BACKLOG_MS_MAX = 10_000
# A stall is reported if proposals wait this long without any commit.
COMMIT_STALL_MS = 5_000


_OFFSETS_MAX = 1 << 31
# The smoothing factor for round trips above the estimate. A lower sample replaces the estimate.
_ROUND_TRIP_GAIN = 0.125


class Batch(msgspec.Struct):
    """Consecutive records that are kept in memory for replicas that haven't acknowledged them."""

    store: Store
    # The offset after the last record.
    end: int
    # The total size of the records, in bytes.
    size: int
    committed_at: float | None = None


class Committed(msgspec.Struct, frozen=True):
    """Reports that all records below ``tail_lsn`` are now committed."""

    tail_lsn: int


class Stopped(msgspec.Struct, frozen=True):
    """The sequencer has stopped permanently. Uncommitted proposals have an unknown outcome."""

    reason: str


class ReplicaSealed(msgspec.Struct, frozen=True):
    """Reports that a replica has sealed the segment, and so rejects further records.

    This suggests that another node is taking over. The sequencer continues for as long as the
    unsealed replicas can form a write quorum.
    """

    node: NodeId
    reason: str


class ReplicaLost(msgspec.Struct, frozen=True):
    """Reports that a replica no longer counts towards quorums.

    Its disk was replaced, is out of service or has lost records.
    """

    node: NodeId
    reason: str


class Stalled(msgspec.Struct, frozen=True):
    """Commits have stalled. ``absent`` lists the replicas that are down, sealed or lost."""

    absent: tuple[NodeId, ...]


Event = Committed | Stopped | ReplicaSealed | ReplicaLost | Stalled


class PeerState(Enum):
    """A replica's state for this segment, as the sequencer knows it."""

    DOWN = "down"
    LIVE = "live"
    SEALED = "sealed"
    LOST = "lost"


class ReplicaProgress(msgspec.Struct):
    """Tracks what the sequencer has sent to one replica, and what the replica has acknowledged."""

    member: Member
    is_local: bool
    state: PeerState
    # The replica has synced all records below this offset, except committed ones that it skipped.
    acked: int = 0
    # Records in [acked, sent) are in flight. Invariant: acked <= sent.
    sent: int = 0
    # When the current wait for an ack started.
    waiting_since: float = 0.0
    # The offset that we last rewound to after the replica reported a gap. Every batch in flight
    # reports the same gap, so this prevents resending the records once per batch.
    rewound_to: int | None = None
    # The committed tail that was last sent to the replica.
    kgt: int = 0
    # True if the other replicas already form a write quorum. This replica then receives records in
    # larger, less frequent batches.
    is_deferred: bool = False
    # True if an ack is overdue or the send queue is full. A slow replica still receives records and
    # its acks still count, but the sequencer doesn't rely on it for the quorum.
    is_slow: bool = False
    # The estimated time from a store to its ack. Only measured if the segment spans zones.
    round_trip_s: float | None = None
    # The end offset and send time of the store being timed. The offset is 0 if there is none.
    timed_tail: int = 0
    timed_since: float = 0.0

    def start_timeout(self, now: float) -> None:
        """Starts the ack timeout, unless it is already running for an earlier store."""
        if self.sent <= self.acked:
            self.waiting_since = now


class SequencerCore:
    """Orders a log segment's records, and decides what to send to replicas and when to commit.

    This class performs no I/O: the caller sends the messages and feeds in the responses. Offsets
    below ``next_offset`` have been assigned, and those below ``committed`` are committed. The
    ``queued`` callback returns the number of bytes in the send queue for a node.
    """

    def __init__(
        self, params: SegmentParams, queued: Callable[[NodeId], int] = lambda _: 0
    ) -> None:
        check_nodeset_size(len(params.nodeset), params.replication)
        self.params = params
        self._rule = rule_of(params)
        self._spans_zones = bool(params.zones)
        self._is_count_enough = self._rule.is_count_enough()
        self._has_new_round_trips = False
        self._queued = queued
        self.next_offset = 0
        self.committed = 0
        self.stopped: str | None = None
        local = params.writer.node
        # Remote replicas start as DOWN, so nothing is sent until a Hello has verified their disk.
        self._peers = {
            member.node: ReplicaProgress(
                member,
                member.node == local,
                PeerState.LIVE if member.node == local else PeerState.DOWN,
            )
            for member in params.nodeset
        }
        self._local_peers = [peer for peer in self._peers.values() if peer.is_local]  # at most one
        self._remote_peers = [peer for peer in self._peers.values() if not peer.is_local]
        # Rotate the order by partition to spread the load over the replicas.
        self._remote_peers.sort(key=lambda p: (p.member.node + params.partition) % len(self._peers))
        self._preferred: Sequence[NodeId] = ()
        self._batch: list[bytes] = []
        self._batch_first = 0
        self._sizes: deque[int] = deque()
        self._window_bytes = 0
        self._retained: deque[Batch] = deque()
        self._retained_bytes = 0
        self._uncommitted: deque[Batch] = deque()  # a suffix of ``_retained``
        self._progress_at = 0.0

    @property
    def window_bytes(self) -> int:
        """The total size of the uncommitted records."""
        return self._window_bytes

    @property
    def retained_bytes(self) -> int:
        """The total size of the batches retained for remote replicas."""
        return self._retained_bytes

    def has_capacity(self) -> bool:
        """Returns whether the uncommitted records are below their count and size limits.

        The next record's size isn't considered, so it may take the total over the size limit.
        """
        return (
            self.next_offset - self.committed < WINDOW_RECORDS_MAX
            and self._window_bytes < WINDOW_BYTES_MAX
        )

    def prefer_replicas(self, nodes: Sequence[NodeId]) -> None:
        """Gives ``nodes`` priority when choosing which replicas receive new records immediately.

        Pass the nodes from which the partition's followers read the log. This has no effect if the
        segment spans zones, where the nearest replicas are preferred.
        """
        if nodes != self._preferred and not self._spans_zones:
            self._preferred = nodes
            self._remote_peers.sort(key=lambda peer: peer.member.node not in nodes)
            self._assign_deferred()

    # --- Proposals ------------------------------------------------------------------------------

    def propose(self, proposal: Proposal) -> int:
        """Adds a record to the current batch, and returns the LSN assigned to it."""
        offset = self.next_offset
        params = self.params
        if self.stopped is not None or offset >= _OFFSETS_MAX:
            invariant(self.stopped is None, "a stopped sequencer accepts nothing", why=self.stopped)
            invariant(False, "a segment has at most 2^31 offsets")
        lsn = params.base_lsn + offset
        if proposal.producer_kind:
            record = encode_record(
                Record(
                    lsn,
                    params.epoch,
                    proposal.kind,
                    proposal.created_at_ms,
                    proposal.producer_kind,
                    proposal.producer_id,
                    proposal.producer_seq,
                    proposal.key_hash,
                    proposal.payload,
                )
            )
        else:  # Fast path that avoids allocating a Record.
            record = encode_own_record(
                lsn,
                params.epoch,
                proposal.kind,
                proposal.created_at_ms,
                proposal.producer_seq,
                proposal.key_hash,
                proposal.payload,
            )
        if not self._batch:
            self._batch_first = offset
        size = len(record)
        self._batch.append(record)
        self._sizes.append(size)
        self._window_bytes += size
        self.next_offset = offset + 1
        return lsn

    def flush(self, now: float = 0.0) -> Store | None:
        """Ends the current batch, and returns a ``Store`` for the local replica.

        Returns None if the batch is empty.
        """
        if not self._batch:
            return None
        records = tuple(self._batch)
        self._batch.clear()
        store = Store(
            self.params.partition,
            self.params.index,
            self.params.epoch,
            self.params.writer.incarnation,
            self._batch_first,
            self.committed,
            records,
        )
        if self._remote_peers:
            if self._batch_first == self.committed:
                self._progress_at = now  # Idle time must not count as a stall.
            for batch in _batches_of(store):
                self._retained.append(batch)
                self._uncommitted.append(batch)
                self._retained_bytes += batch.size
            for own in self._local_peers:
                own.start_timeout(now)
                own.sent = self.next_offset
                own.kgt = self.committed
        return store

    def outgoing(self, now: float, *, to_deferred: bool = False) -> list[tuple[NodeId, Store]]:
        """Returns the next ``Store`` messages for remote replicas, and marks them as sent.

        The caller must send them in order. Deferred replicas are included if ``to_deferred`` is set
        or the backlog exceeds ``DEFERRED_BYTES_MAX``.
        """
        to_deferred = to_deferred or self._retained_bytes > DEFERRED_BYTES_MAX
        sends: list[tuple[NodeId, Store]] = []
        if not self._retained or self.stopped is not None:
            return sends
        for peer in self._remote_peers:
            if peer.state is not PeerState.LIVE or peer.sent >= self._retained[-1].end:
                continue
            if peer.is_deferred and not to_deferred:
                continue
            capacity = FABRIC_QUEUE_BYTES_HIGH - self._queued(peer.member.node)
            if capacity <= 0:  # Backpressure: the batch is retained, and a later tick retries.
                self._mark_slow(peer)
                continue
            peer.start_timeout(now)
            first = self._retained[0].store.first_offset
            # The replica's next records have already been freed, so it skips them. It accepts the
            # gap because the store carries a kgt that covers it.
            if peer.sent < first:
                invariant(first <= self.committed, "only committed records are skipped (I-5)")
                peer.sent = first
            sends.extend((peer.member.node, store) for store in self._next_batches(peer, capacity))
            if self._spans_zones and not peer.timed_tail and peer.sent > peer.acked:
                peer.timed_tail, peer.timed_since = peer.sent, now
        return sends

    def _next_batches(self, peer: ReplicaProgress, capacity: int) -> list[Store]:
        batches: list[Batch] = []
        in_flight = 0
        # Scan backwards: thousands of batches may be retained for another, slower replica.
        for batch in reversed(self._retained):
            if batch.end > peer.sent:
                batches.append(batch)
            elif batch.end > peer.acked:
                in_flight += batch.size
            else:
                break
        chosen: list[Batch] = []
        for batch in reversed(batches):
            if in_flight >= PEER_IN_FLIGHT_BYTES_MAX or capacity <= 0:
                break
            in_flight += batch.size
            capacity -= batch.size
            chosen.append(batch)
        if not chosen:
            return []
        peer.sent = chosen[-1].end
        peer.kgt = self.committed
        # A store is reused only if its kgt is current. With an old kgt, a replica that has to skip
        # records would reject it as a gap.
        if len(chosen) == 1 and chosen[0].store.kgt == self.committed:
            return [chosen[0].store]
        return _join_batches(chosen, self.committed)

    def release(self, *, to_deferred: bool) -> list[NodeId]:
        """Returns the replicas that haven't yet been told how far the segment is committed.

        The caller must send ``committed`` to each of them, because this call marks them as up to
        date. Deferred replicas are skipped unless ``to_deferred`` is set.
        """
        recipients: list[NodeId] = []
        for node, peer in self._peers.items():
            if peer.kgt < self.committed and (to_deferred or not peer.is_deferred):
                peer.kgt = self.committed
                recipients.append(node)
        return recipients

    # --- Responses ------------------------------------------------------------------------------

    def on_ack(self, node: NodeId, ack: StoreAck, now: float = 0.0) -> Committed | None:
        """Handles a replica's acknowledgement that it has synced records to disk.

        Returns a ``Committed`` event if more records are now on a write quorum.
        """
        invariant(ack.local_tail <= self.next_offset, "an ack is at most the next offset", ack=ack)
        peer = self._peers[node]
        # A delayed ack from a lost disk refers to records that no longer exist (I-22). An ack
        # doesn't identify the writer, so once a second writer is known, it could refer to that
        # writer's records (I-20). Acks from sealed replicas still count: those records were
        # accepted before the seal, so recovery finds them.
        if peer.state is PeerState.LOST or self.stopped == REFUSED_WRONG_WRITER:
            return None
        # A duplicate or reordered ack must not move the tail backwards.
        if ack.local_tail > peer.acked:
            peer.acked = ack.local_tail
            # After a rewind, an ack for the original stores can be ahead of the resent ones.
            peer.sent = max(peer.sent, peer.acked)
            peer.waiting_since = now
            peer.rewound_to = None
            if 0 < peer.timed_tail <= peer.acked:
                self._record_round_trip(peer, now - peer.timed_since)
            if peer.is_slow:
                peer.is_slow = False
                self._assign_deferred()
        return self._commit(now)

    def begin_hello(self, node: NodeId) -> int | None:
        """Prepares for a *Hello*, which asks a newly connected replica which records it has.

        Returns the offset up to which the replica has acknowledged records, to be passed to
        ``on_hello``, or None if no Hello is needed. Call this before sending the request
        (``GetSegmentStates``). Otherwise, an ack that overtakes the response would make the replica
        appear to have lost records.
        """
        peer = self._peers.get(node)
        if peer is None or peer.is_local or self.stopped is not None:
            return None
        return peer.acked if peer.state in (PeerState.DOWN, PeerState.LIVE) else None

    def on_hello(
        self,
        member: Member,
        is_authoritative: bool,
        state: SegmentState | None,
        acked_before: int,
        now: float,
    ) -> Event | None:
        """Handles a newly connected replica's report of which records it has.

        Replication resumes from there, unless the replica is sealed, has a different disk or has
        lost records that it had acknowledged. ``state`` is None if the replica doesn't have the
        segment. ``acked_before`` is the result of ``begin_hello``.
        """
        peer = self._peers.get(member.node)
        if peer is None or peer.is_local or self.stopped is not None:
            return None
        # Both states are final, so a delayed response must not revive the replica.
        if peer.state in (PeerState.LOST, PeerState.SEALED):
            return None
        # The node came back with a new disk. Recovery only asks the disks in the nodeset, so it
        # would never find records that were committed with this one (I-22).
        if member != peer.member:
            return self._exclude(peer, "another disk")
        if not is_authoritative:
            return self._exclude(peer, "no storage")
        # The metadata gave the same segment index to two writers (I-20).
        if state is not None and state.ref != self.params.ref:
            return self._stop(REFUSED_WRONG_WRITER)
        tail = state.durable_tail if state is not None else 0
        invariant(tail <= self.next_offset, "only this sequencer writes (I-1)", state=state)
        if state is not None and state.tail_at_seal is not None:
            if tail < acked_before:  # The segment has been dropped, so the old acks are void.
                peer.acked = 0
            return self._on_sealed(peer, REFUSED_SEALED)
        # The disk has lost synced records, for example because it was restored from a backup.
        if tail < acked_before:
            return self._exclude(peer, "regressed")
        peer.state = PeerState.LIVE
        peer.acked = peer.sent = max(tail, peer.acked)  # An ack may have overtaken the response.
        peer.kgt = state.kgt if state is not None else 0
        peer.waiting_since = now
        peer.rewound_to = None
        peer.is_slow = False
        peer.timed_tail = 0
        self._assign_deferred()
        return self._commit(now)

    def on_rejected(self, node: NodeId, rejection: StoreRefused, now: float = 0.0) -> Event | None:
        peer = self._peers.get(node)
        if peer is None or self.stopped is not None or peer.state is PeerState.LOST:
            return None
        if rejection.reason == REFUSED_GAP:
            self._rewind(peer, rejection.detail, now)
            return None
        if rejection.reason == REFUSED_WRONG_WRITER:
            return self._stop(REFUSED_WRONG_WRITER)
        if rejection.reason in (REFUSED_SEALED, REFUSED_STALE_EPOCH):
            return self._on_sealed(peer, rejection.reason)
        return self._exclude(peer, rejection.reason)

    def on_down(self, node: NodeId) -> None:
        """Stops sending to a disconnected replica until ``on_hello`` reports that it is back."""
        peer = self._peers.get(node)
        if peer is not None and peer.state is PeerState.LIVE and not peer.is_local:
            peer.state = PeerState.DOWN
            self._assign_deferred()

    def on_tick(self, now: float) -> Stalled | None:
        """Checks for slow replicas, schedules resends and frees batches that aren't needed.

        Returns ``Stalled`` if records are pending and none has committed for ``COMMIT_STALL_MS``.
        """
        for peer in self._peers.values():
            waits = peer.state is PeerState.LIVE and peer.sent > peer.acked
            waited_ms = (now - peer.waiting_since) * 1000 if waits else 0.0
            if waited_ms > PEER_SLOW_MS + 1000 * (peer.round_trip_s or 0.0):
                self._mark_slow(peer)
            if waited_ms > STORE_RETRY_MS and not peer.is_local:
                peer.waiting_since = now
                if not self._queued(peer.member.node):  # Don't duplicate stores that are queued.
                    peer.sent = peer.acked
                    peer.rewound_to = None
        if self._has_new_round_trips:
            self._order_by_distance()
        self._release_batches(now)
        is_idle = self.next_offset - len(self._batch) == self.committed
        if self.stopped is not None or is_idle or not self._remote_peers:
            return None
        if now - self._progress_at < COMMIT_STALL_MS / 1000:
            return None
        absent = [n for n, peer in self._peers.items() if peer.state is not PeerState.LIVE]
        return Stalled(tuple(absent))

    def stop(self, reason: str) -> Stopped:
        """Stops the sequencer permanently. Call this on learning that a later segment exists."""
        return self._stop(reason)

    # --- Internals ------------------------------------------------------------------------------

    def _commit(self, now: float) -> Committed | None:
        if not self._remote_peers:
            tail = self._peers[self.params.writer.node].acked
        elif self._is_count_enough:
            tails = [peer.acked for peer in self._peers.values()]
            tail = committed_tail(tails, self.params.replication)
        else:
            tail = self._rule.committed_tail({n: peer.acked for n, peer in self._peers.items()})
        # The quorum's tail can fall when a replica is excluded, but a commit is never revoked.
        has_advanced = tail > self.committed
        for _ in range(tail - self.committed):
            self._window_bytes -= self._sizes.popleft()
        if has_advanced:
            self.committed = tail
            self._progress_at = now
            while self._uncommitted and self._uncommitted[0].end <= tail:
                self._uncommitted.popleft().committed_at = now
        if self._retained_bytes > DEFERRED_BYTES_MAX:
            self._release_batches(now)  # Smaller backlogs can wait for the next tick.
        return Committed(self.params.base_lsn + tail) if has_advanced else None

    def _release_batches(self, now: float) -> None:
        """Frees committed batches that all replicas have, or that lagging replicas may skip."""
        # A replica that is down may reconnect. A sealed or lost one never needs records again.
        acked_tails = [
            peer.acked
            for peer in self._remote_peers
            if peer.state in (PeerState.LIVE, PeerState.DOWN)
        ]
        acked_by_all = min(acked_tails, default=self.committed)
        while self._retained:
            batch = self._retained[0]
            # No replica may skip an uncommitted record (I-5), so these batches must stay.
            if batch.committed_at is None:
                break
            is_old = now - batch.committed_at > REPLICA_BACKLOG_MS_MAX / 1000
            is_much = self._retained_bytes >= REPLICA_BACKLOG_BYTES_MAX
            if batch.end > acked_by_all and not is_old and not is_much:
                break
            self._retained.popleft()
            self._retained_bytes -= batch.size

    def _mark_slow(self, peer: ReplicaProgress) -> None:
        if not peer.is_slow:
            peer.is_slow = True
            self._assign_deferred()

    def _record_round_trip(self, peer: ReplicaProgress, seconds: float) -> None:
        known = peer.round_trip_s
        if known is not None and seconds > known:
            seconds = known + (seconds - known) * _ROUND_TRIP_GAIN
        peer.round_trip_s, peer.timed_tail = seconds, 0
        self._has_new_round_trips = True

    def _order_by_distance(self) -> None:
        """Sorts the remote replicas by round-trip time, and recomputes which ones are deferred.

        A deferred replica overtakes an active one only if it is faster by ``PEER_NEARER_MS``.
        """
        self._has_new_round_trips = False
        self._remote_peers.sort(
            key=lambda peer: (peer.round_trip_s or 0.0) + peer.is_deferred * PEER_NEARER_MS / 1000
        )
        self._assign_deferred()

    def _assign_deferred(self) -> None:
        """Decides which replicas receive records immediately, and which in periodic batches.

        A replica is deferred to the periodic batches if other live, fast replicas already form a
        write quorum. Across zones, a replica whose round-trip time is still unknown is neither
        deferred nor counted towards that quorum.
        """
        local = [p.member.node for p in self._local_peers if self._is_reliable(p)]
        remote = [p.member.node for p in self._remote_peers if self._is_reliable(p)]
        needed = self._rule.complete_quorum(local, remote)
        for peer in self._remote_peers:
            node = peer.member.node
            peer.is_deferred = needed is not None and node in remote and node not in needed

    def _is_reliable(self, peer: ReplicaProgress) -> bool:
        is_measured = peer.is_local or not self._spans_zones or peer.round_trip_s is not None
        return peer.state is PeerState.LIVE and not peer.is_slow and is_measured

    def _rewind(self, peer: ReplicaProgress, tail: int, now: float) -> None:
        # A rejection below the acknowledged tail is stale: the gap has been filled since.
        if tail >= peer.acked and peer.rewound_to != tail:
            peer.rewound_to = peer.sent = tail
            peer.waiting_since = now

    def _on_sealed(self, peer: ReplicaProgress, reason: str) -> Event | None:
        if peer.state is PeerState.SEALED:
            return None
        peer.state = PeerState.SEALED
        self._assign_deferred()
        sealed = [n for n, each in self._peers.items() if each.state is PeerState.SEALED]
        # A takeover may be abandoned after sealing only some replicas, so keep going as long as the
        # unsealed ones can form a write quorum.
        if self._rule.is_seal_quorum(sealed):
            return self._stop(reason)
        return ReplicaSealed(peer.member.node, reason)

    def _exclude(self, peer: ReplicaProgress, reason: str) -> ReplicaLost:
        peer.state = PeerState.LOST
        peer.acked = 0  # Its copies may be gone, so they must not count towards later commits.
        self._assign_deferred()
        return ReplicaLost(peer.member.node, reason)

    def _stop(self, reason: str) -> Stopped:
        self.stopped = reason
        return Stopped(reason)


def _batches_of(store: Store) -> Iterator[Batch]:
    """Splits a ``Store`` message into batches of at most ``STORE_BATCH_BYTES_MAX`` bytes.

    A record that exceeds the limit gets its own batch.
    """
    sizes = list(map(len, store.records))
    if (total := sum(sizes)) <= STORE_BATCH_BYTES_MAX:
        yield Batch(store, store.first_offset + len(sizes), total)
        return
    first = size = 0
    for number, length in enumerate(sizes):
        if number > first and size + length > STORE_BATCH_BYTES_MAX:
            yield _batch(store, first, number, size)
            first = number
            size = 0
        size += length
    yield _batch(store, first, len(sizes), size)


def _join_batches(batches: list[Batch], kgt: int) -> list[Store]:
    """Merges consecutive batches into as few ``Store`` messages as the size limit allows."""
    stores: list[Store] = []
    records: list[bytes] = []
    first = batches[0].store
    size = 0
    for batch in batches:
        if records and size + batch.size > STORE_BATCH_BYTES_MAX:
            stores.append(msgspec.structs.replace(first, kgt=kgt, records=tuple(records)))
            records = []
            first = batch.store
            size = 0
        records += batch.store.records
        size += batch.size
    stores.append(msgspec.structs.replace(first, kgt=kgt, records=tuple(records)))
    return stores


def _batch(store: Store, first: int, end: int, size: int) -> Batch:
    offset = store.first_offset
    records = store.records[first:end]
    part = msgspec.structs.replace(store, first_offset=offset + first, records=records)
    return Batch(part, offset + end, size)
