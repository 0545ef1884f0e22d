"""The register of a partition: its leader's epoch, the latest claim, and the chain of log segments.

Everything is one value, so one compare-and-set changes it as a whole. The functions here are pure:
they take a value and return the next one. Invariants: versions, epochs and segment indices only
grow, and a closed segment keeps its bounds (I-11). Only the last segment is open. Each segment
begins at the LSN where the one before it ends.
"""

import msgspec

from perdure.cluster.protocol.log_types import Member, NodeId, SegmentParams, Writer
from perdure.cluster.protocol.quorum_math import QuorumRule
from perdure.core.errors import MembershipRefused
from perdure.core.invariant import invariant

FIRST_LSN = 1


class SegmentMeta(msgspec.Struct, frozen=True, array_like=True):
    """A segment in the chain. ``tail_lsn`` is its exclusive end, or None while the segment is open.

    ``is_under_replicated``: the segment was closed with fewer than ``replication`` copies of its
    last records, because an operator's policy allowed that. ``zones``: as in ``QuorumRule``.
    """

    index: int
    base_lsn: int
    tail_lsn: int | None
    epoch: int
    writer: Writer
    nodeset: tuple[Member, ...]
    replication: int
    is_under_replicated: bool = False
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
    """A process that may extend the chain in ``epoch``, until another one claims a later epoch."""

    writer: Writer
    epoch: int
    reason: str


class Replicas(msgspec.Struct, frozen=True, array_like=True):
    """The nodes that hold the partition's tables, preferred leaders first.

    ``following`` is the next replica set. It becomes the current one when its new members have
    caught up. Without current replicas the partition was never placed, and any node may take it.
    """

    current: tuple[NodeId, ...] = ()
    following: tuple[NodeId, ...] | None = None

    @property
    def all_nodes(self) -> tuple[NodeId, ...]:
        """The nodes of both sets, current replicas first."""
        new_nodes = (node for node in self.following or () if node not in self.current)
        return (*self.current, *new_nodes)


class LeaderPolicy(msgspec.Struct, frozen=True, array_like=True):
    """An operator's wishes for the leader.

    The ``pinned`` node leads whenever it can. If ``is_frozen``, the leader isn't moved for balance.
    """

    pinned: NodeId | None = None
    is_frozen: bool = False


class UnsafeClose(msgspec.Struct, frozen=True, array_like=True):
    """An operator's permission to end ``segment`` without a quorum of its replicas.

    ``counted`` are the replicas that were left, ``by`` is the operator. ``tail_lsn`` is the
    segment's exclusive end; while the close is only permitted, it is the lowest end that is
    allowed. Records below ``begins_lsn`` may be missing, so the log begins there after the close.
    ``kept_epoch``: the segment's own epoch, if the close also covers later segments that only lost
    disks had; otherwise 0.
    """

    segment: int
    epoch: int
    tail_lsn: int
    begins_lsn: int
    counted: tuple[Member, ...]
    by: str
    at_ms: int
    kept_epoch: int = 0


class PartitionMeta(msgspec.Struct, frozen=True, array_like=True):
    """The value of a partition's register.

    ``allowed`` permits an unsafe close of the open segment. ``unsafe`` lists all unsafe closes so
    far. The list is never shortened, because an old disk with the removed records may return at any
    time.

    ``witnesses`` is set if the register was restored from a copy that may lack the latest segments.
    The next takeover completes the chain from these disks (``stale_chain``).
    """

    epoch: int
    claim: Claim | None
    trim_lsn: int
    chain: tuple[SegmentMeta, ...]
    replicas: Replicas = Replicas()
    policy: LeaderPolicy = LeaderPolicy()
    allowed: UnsafeClose | None = None
    unsafe: tuple[UnsafeClose, ...] = ()
    witnesses: tuple[Member, ...] = ()


def empty() -> PartitionMeta:
    """Returns the value for a partition that never had a leader."""
    return PartitionMeta(0, None, FIRST_LSN, ())


def claim(meta: PartitionMeta, writer: Writer, reason: str) -> PartitionMeta:
    """Returns the value with a claim of the next epoch."""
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

    The next segment may have another nodeset. A leader that wants to change its nodeset therefore
    claims its own partition again. Returns None if another process has claimed the partition since.
    """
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
    return msgspec.structs.replace(meta, chain=tuple(chain), allowed=None)


def allow_unsafe_close(meta: PartitionMeta, close: UnsafeClose) -> PartitionMeta | None:
    """Permits the next takeover to close the open segment unsafely.

    Returns None if the open segment isn't the one that the operator examined.
    """
    opened = open_segment(meta)
    if opened is None or (opened.index, opened.epoch) != (close.segment, close.epoch):
        return None
    return msgspec.structs.replace(meta, allowed=close)


def record_unsafe_close(meta: PartitionMeta, close: UnsafeClose, holes_below: int) -> PartitionMeta:
    """Adds the unsafe close that ``extend`` has just made to the register's list.

    Offsets of the closed segment below ``holes_below`` may be on no replica.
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
    """Returns the unsafe close of a segment, or None if it was closed regularly."""
    return next((close for close in meta.unsafe if close.segment == segment), None)


def last_unsafe_epoch(meta: PartitionMeta) -> int:
    """Returns the epoch of the last segment that was closed unsafely, or 0."""
    return max((close.epoch for close in meta.unsafe), default=0)


def close_that_cut_off(
    meta: PartitionMeta, applied_lsn: int, applied_epoch: int
) -> UnsafeClose | None:
    """Returns the unsafe close that removed records which these tables have applied, or None.

    Records carry their segment's epoch (I-13). A record at or beyond the tail of the closed segment
    was therefore removed, unless its epoch is a later one. So was a record of a lost later segment,
    even below that tail, unless the log begins right after it.
    """
    for close in meta.unsafe:
        is_start = applied_lsn + 1 == close.tail_lsn == close.begins_lsn
        is_unlisted = 0 < close.kept_epoch < applied_epoch and not is_start
        if (applied_lsn >= close.tail_lsn or is_unlisted) and applied_epoch <= close.epoch:
            return close
    return None


def trim_prefix(meta: PartitionMeta, below_lsn: int) -> PartitionMeta:
    """Drops closed segments that end at or below ``below_lsn``."""
    kept = tuple(s for s in meta.chain if s.tail_lsn is None or s.tail_lsn > below_lsn)
    dropped = [s.tail_lsn for s in meta.chain if s.tail_lsn is not None and s not in kept]
    trim = max([meta.trim_lsn, *dropped])
    return msgspec.structs.replace(meta, chain=kept, trim_lsn=trim)


def open_segment(meta: PartitionMeta) -> SegmentMeta | None:
    """Returns the last segment if it is open."""
    if meta.chain and meta.chain[-1].tail_lsn is None:
        return meta.chain[-1]
    return None


def segment_at(meta: PartitionMeta, lsn: int) -> SegmentMeta | None:
    """Returns the segment to which ``lsn`` belongs, or None if it was trimmed."""
    for segment in meta.chain:
        if segment.base_lsn <= lsn and (segment.tail_lsn is None or lsn < segment.tail_lsn):
            return segment
    return None


def pin(meta: PartitionMeta, node: NodeId | None) -> PartitionMeta:
    """Makes ``node`` the preferred leader; None removes the preference.

    The node may still be copying the tables: it leads once it is able to.

    Raises:
        MembershipRefused: the node is not a replica of the partition.
    """
    if node is not None and node not in meta.replicas.all_nodes:
        raise MembershipRefused(
            f"node {node} is not a replica of the partition. Its replicas: {_replica_list(meta)}"
        )
    policy = msgspec.structs.replace(meta.policy, pinned=node)
    return msgspec.structs.replace(meta, policy=policy)


def freeze(meta: PartitionMeta, is_frozen: bool) -> PartitionMeta:
    """Forbids or allows moving the leader for balance."""
    policy = msgspec.structs.replace(meta.policy, is_frozen=is_frozen)
    return msgspec.structs.replace(meta, policy=policy)


def _replica_list(meta: PartitionMeta) -> str:
    return ", ".join(f"node {node}" for node in meta.replicas.all_nodes) or "none yet"
