"""A partition's metadata: who leads it, and which segments make up its log.

The log is a *chain* of segments, each a range of log positions (LSNs) with a single writer. To
become the leader, a node claims the next epoch, closes the open segment and opens its own. The
epoch, the claim and the chain are stored as one metadata value, the partition's *register*, so that
one compare-and-set updates them atomically. The functions here take the current value and return
the next one.

Versions, epochs and segment indices never decrease, and a closed segment's bounds never change
(I-11). Only the last segment is open, and each segment starts at the LSN where its predecessor
ends.
"""

import msgspec

from perdure.cluster.protocol.log_types import Member, NodeId, SegmentParams, Writer
from perdure.cluster.protocol.node_names import name_of, names_of
from perdure.cluster.protocol.quorum_math import QuorumRule
from perdure.core.errors import MembershipRefused
from perdure.core.invariant import invariant

FIRST_LSN = 1


class SegmentMeta(msgspec.Struct, frozen=True, array_like=True):
    """Describes one segment of a partition's log: its LSN range, writer and replicas."""

    index: int
    base_lsn: int
    # The exclusive end, or None while the segment is open.
    tail_lsn: int | None
    epoch: int
    writer: Writer
    nodeset: tuple[Member, ...]
    replication: int
    # True if lost disks forced the segment to close with too few copies of its last records.
    is_under_replicated: bool = False
    # See ``QuorumRule.zones``.
    zones: tuple[str, ...] = ()

    @property
    def rule(self) -> QuorumRule:
        return QuorumRule(self.nodeset, self.replication, self.zones)

    def params(self, partition: int) -> SegmentParams:
        """Returns the parameters that the segment's replicas and sequencer use."""
        return SegmentParams(
            partition=partition,
            index=self.index,
            base_lsn=self.base_lsn,
            epoch=self.epoch,
            writer=self.writer,
            nodeset=self.nodeset,
            replication=self.replication,
            zones=self.zones,
        )


class Claim(msgspec.Struct, frozen=True, array_like=True):
    """A process's bid to lead a partition in ``epoch``.

    Only the process with the latest claim may open the log's next segment.
    """

    writer: Writer
    epoch: int
    reason: str


class Replicas(msgspec.Struct, frozen=True, array_like=True):
    """The nodes that hold the partition's tables, preferred leaders first."""

    # Empty if the partition hasn't been placed yet, in which case any node may take it.
    current: tuple[NodeId, ...] = ()
    # The next replica set, which becomes current once its new members have caught up.
    following: tuple[NodeId, ...] | None = None

    @property
    def all_nodes(self) -> tuple[NodeId, ...]:
        """The current replicas, followed by the nodes that are only in the next replica set."""
        new_nodes = (node for node in self.following or () if node not in self.current)
        return (*self.current, *new_nodes)


class LeaderPolicy(msgspec.Struct, frozen=True, array_like=True):
    """An operator's constraints on leader placement."""

    # This node leads whenever it can.
    pinned: NodeId | None = None
    # If true, rebalancing doesn't move the leader.
    is_frozen: bool = False


class UnsafeClose(msgspec.Struct, frozen=True, array_like=True):
    """An operator's authorization to close a log segment at the risk of losing committed records.

    It is needed when too many of the segment's disks are lost to prove where the segment ends.
    """

    segment: int
    epoch: int
    # The segment's exclusive end. Until the close has been carried out, this is a lower bound.
    tail_lsn: int
    # Records below this LSN may be missing, so the log starts here after the close.
    begins_lsn: int
    # The surviving replicas.
    counted: tuple[Member, ...]
    # The operator who authorized the close.
    by: str
    at_ms: int
    # The segment's own epoch if the close also covers later segments that existed only on lost
    # disks, and otherwise 0.
    kept_epoch: int = 0


class PartitionMeta(msgspec.Struct, frozen=True, array_like=True):
    """A partition's entry in the cluster's metadata: its leadership, log segments and replicas."""

    epoch: int
    claim: Claim | None
    trim_lsn: int
    chain: tuple[SegmentMeta, ...]
    replicas: Replicas = Replicas()
    policy: LeaderPolicy = LeaderPolicy()
    # A pending authorization to close the open segment unsafely.
    allowed: UnsafeClose | None = None
    # All past unsafe closes. They are never pruned, because a disk with the discarded records may
    # return at any time.
    unsafe: tuple[UnsafeClose, ...] = ()
    # Set if the register was restored from a copy that may lack the latest segments. The next
    # takeover completes the chain from these disks (see ``stale_chain``).
    witnesses: tuple[Member, ...] = ()


def empty() -> PartitionMeta:
    """Returns the initial register of a partition that has never had a leader."""
    return PartitionMeta(epoch=0, claim=None, trim_lsn=FIRST_LSN, chain=())


def claim(meta: PartitionMeta, writer: Writer, reason: str) -> PartitionMeta:
    """Returns ``meta`` with the next epoch claimed by ``writer``, the would-be leader."""
    epoch = meta.epoch + 1
    return msgspec.structs.replace(meta, epoch=epoch, claim=Claim(writer, epoch, reason))


def extend(
    meta: PartitionMeta,
    own_claim: Claim,
    tail_offset: int,
    nodeset: tuple[Member, ...],
    replication: int,
    is_under_replicated: bool = False,
    zones: tuple[str, ...] = (),
) -> PartitionMeta | None:
    """Closes the open segment at ``tail_offset`` and opens the next one in the claimed epoch.

    To change its nodeset, a leader claims its own partition again and then calls this function.
    Returns None if another process has claimed the partition in the meantime.
    """
    # Competing recoverers may have found different tails. Only the latest claimant's tail counts.
    if meta.claim != own_claim:
        return None
    chain = list(meta.chain)
    index, base_lsn = 0, meta.trim_lsn
    if chain:
        last = chain[-1]
        invariant(last.tail_lsn is None, "the last segment is open", segment=last.index)
        invariant(
            own_claim.epoch > last.epoch, "epochs grow along the chain", epoch=own_claim.epoch
        )
        base_lsn = last.base_lsn + tail_offset
        index = last.index + 1
        chain[-1] = msgspec.structs.replace(
            last, tail_lsn=base_lsn, is_under_replicated=is_under_replicated
        )
    epoch, writer = own_claim.epoch, own_claim.writer
    chain.append(
        SegmentMeta(index, base_lsn, None, epoch, writer, nodeset, replication, False, zones)
    )
    # An authorization for an unsafe close must not carry over to the new segment.
    return msgspec.structs.replace(meta, chain=tuple(chain), allowed=None)


def allow_unsafe_close(meta: PartitionMeta, close: UnsafeClose) -> PartitionMeta | None:
    """Returns ``meta`` with permission for the next leader to close the open segment unsafely.

    Returns None if the open segment isn't the one that the operator examined.
    """
    opened = open_segment(meta)
    if opened is None or (opened.index, opened.epoch) != (close.segment, close.epoch):
        return None
    return msgspec.structs.replace(meta, allowed=close)


def record_unsafe_close(meta: PartitionMeta, close: UnsafeClose, holes_below: int) -> PartitionMeta:
    """Returns the register with ``close`` added to its history of unsafe closes.

    Call this right after ``extend`` has closed the segment. Records below the offset
    ``holes_below`` may be missing from every replica, so they are marked as trimmed.
    """
    closed = meta.chain[-2]
    invariant(
        closed.index == close.segment, "the permitted segment was closed", segment=closed.index
    )
    assert closed.tail_lsn is not None
    begins_lsn = max(close.begins_lsn, closed.base_lsn + holes_below if holes_below else 0)
    done = msgspec.structs.replace(close, tail_lsn=closed.tail_lsn, begins_lsn=begins_lsn)
    return msgspec.structs.replace(
        meta, unsafe=(*meta.unsafe, done), trim_lsn=max(meta.trim_lsn, begins_lsn)
    )


def unsafe_close_of(meta: PartitionMeta, segment: int) -> UnsafeClose | None:
    """Returns the segment's ``UnsafeClose`` record, or None if it wasn't closed unsafely."""
    return next((close for close in meta.unsafe if close.segment == segment), None)


def last_unsafe_epoch(meta: PartitionMeta) -> int:
    """Returns the epoch of the last segment that was closed unsafely, or 0."""
    return max((close.epoch for close in meta.unsafe), default=0)


def close_that_cut_off(
    meta: PartitionMeta, applied_lsn: int, applied_epoch: int
) -> UnsafeClose | None:
    """Checks whether a replica has applied a record that was later dropped from the log.

    ``applied_lsn`` and ``applied_epoch`` identify the last record in the replica's tables. Returns
    the unsafe close that dropped this record, or None if there is none.

    The next segment reuses the dropped LSNs, so records are told apart by their epoch (I-13). A
    record at or beyond the closed tail was dropped unless it has a later epoch than the close. A
    record from a lost later segment was dropped even if it is below that tail, unless the log now
    starts immediately after it.
    """
    for close in meta.unsafe:
        is_start = applied_lsn + 1 == close.tail_lsn == close.begins_lsn
        is_unlisted = 0 < close.kept_epoch < applied_epoch and not is_start
        if (applied_lsn >= close.tail_lsn or is_unlisted) and applied_epoch <= close.epoch:
            return close
    return None


def trim_prefix(meta: PartitionMeta, below_lsn: int) -> PartitionMeta:
    """Returns the register without the closed segments that end at or below ``below_lsn``.

    ``trim_lsn`` advances past the dropped segments.
    """
    kept = tuple(s for s in meta.chain if s.tail_lsn is None or s.tail_lsn > below_lsn)
    dropped = [s.tail_lsn for s in meta.chain if s.tail_lsn is not None and s not in kept]
    trim = max([meta.trim_lsn, *dropped])
    return msgspec.structs.replace(meta, chain=kept, trim_lsn=trim)


def open_segment(meta: PartitionMeta) -> SegmentMeta | None:
    """Returns the segment that is currently open for appends, or None if there is none."""
    if meta.chain and meta.chain[-1].tail_lsn is None:
        return meta.chain[-1]
    return None


def segment_at(meta: PartitionMeta, lsn: int) -> SegmentMeta | None:
    """Returns the segment that contains ``lsn``, or None if that segment was trimmed."""
    for segment in meta.chain:
        if segment.base_lsn <= lsn and (segment.tail_lsn is None or lsn < segment.tail_lsn):
            return segment
    return None


def pin(meta: PartitionMeta, node: NodeId | None) -> PartitionMeta:
    """Returns the register with leadership pinned to ``node``. Pass None to unpin.

    If the node is still copying the tables, it becomes the leader once it is ready.

    Raises:
        MembershipRefused: The node is not a replica of the partition.
    """
    if node is not None and node not in meta.replicas.all_nodes:
        raise MembershipRefused(
            f"node {name_of(node)} is not a replica of the partition. Its replicas: "
            f"{_replica_list(meta)}"
        )
    policy = msgspec.structs.replace(meta.policy, pinned=node)
    return msgspec.structs.replace(meta, policy=policy)


def freeze(meta: PartitionMeta, is_frozen: bool) -> PartitionMeta:
    """Returns ``meta`` with its leader frozen (exempt from rebalancing) or unfrozen."""
    policy = msgspec.structs.replace(meta.policy, is_frozen=is_frozen)
    return msgspec.structs.replace(meta, policy=policy)


def _replica_list(meta: PartitionMeta) -> str:
    return names_of(meta.replicas.all_nodes) or "none yet"
