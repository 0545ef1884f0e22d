"""Data types shared by the code that writes, stores and recovers log segments."""

from typing import Generic, NewType, TypeVar

import msgspec

from perdure.storage.wal_format import ProducerKind

C = TypeVar("C")

NodeId = NewType("NodeId", int)
"""A node's id: an unsigned 16-bit integer, starting at 1."""

SegmentKey = tuple[int, int]
"""Partition number and segment index."""


class Writer(msgspec.Struct, frozen=True, array_like=True):
    """The identity of a node's process. Only the process that opened a segment may write to it."""

    node: NodeId
    generation: int
    incarnation: int


class Member(msgspec.Struct, frozen=True, array_like=True):
    """The identity of a replica: a node and its disk. Replacing the disk creates a new member."""

    node: NodeId
    storage_uuid: bytes


class SegmentRef(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a segment and the one writer from which its replicas accept records."""

    partition: int
    segment: int
    epoch: int
    incarnation: int

    @property
    def key(self) -> SegmentKey:
        return self.partition, self.segment


class SegmentParams(msgspec.Struct, frozen=True, kw_only=True):
    """The immutable parameters of a segment.

    A record's LSN is ``base_lsn + offset``, where offsets are unsigned 32-bit integers starting at
    0. ``nodeset``, ``replication`` and ``zones`` form the segment's ``QuorumRule``.
    """

    partition: int
    index: int
    base_lsn: int
    epoch: int
    writer: Writer
    nodeset: tuple[Member, ...]
    replication: int
    zones: tuple[str, ...] = ()

    @property
    def key(self) -> SegmentKey:
        return self.partition, self.index

    @property
    def ref(self) -> SegmentRef:
        return SegmentRef(self.partition, self.index, self.epoch, self.writer.incarnation)


class Proposal(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A record to be appended. The sequencer adds the LSN, epoch and checksum."""

    kind: int
    payload: bytes
    created_at_ms: int
    key_hash: int = 0
    producer_kind: int = ProducerKind.OWN
    producer_id: int = 0
    producer_seq: int = 0


class CommittedRecord(msgspec.Struct, Generic[C], frozen=True):
    """A committed record, with the ``context`` object that was passed when it was appended."""

    lsn: int
    proposal: Proposal
    context: C


class Store(msgspec.Struct, frozen=True, array_like=True):
    """A sequencer's request to store consecutive records, starting at ``first_offset``."""

    partition: int
    segment: int
    epoch: int
    incarnation: int
    first_offset: int
    # The known global tail: the sequencer has committed everything below it.
    kgt: int
    records: tuple[bytes, ...]


class StoreAck(msgspec.Struct, frozen=True, array_like=True):
    """A replica's acknowledgement that it has synced a segment up to the offset ``local_tail``.

    The replica may still lack some earlier records: the sequencer can skip those that are already
    committed on other replicas.
    """

    partition: int
    segment: int
    local_tail: int


class StoreRefused(msgspec.Struct, frozen=True, array_like=True):
    """The response of a replica that rejects a request to append to, seal or repair a segment."""

    partition: int
    segment: int
    reason: str  # one of the REFUSED_ constants
    # Depending on the reason, this is the tail at the seal, the highest epoch seen, the accepted
    # writer's incarnation, the local tail or the closed tail.
    detail: int


REFUSED_SEALED = "sealed"
REFUSED_STALE_EPOCH = "stale_epoch"
REFUSED_WRONG_WRITER = "wrong_writer"
REFUSED_GAP = "gap"
REFUSED_NO_STORAGE = "no_storage"
REFUSED_CLOSED = "closed"


class Release(msgspec.Struct, frozen=True, array_like=True):
    """A sequencer's notice to a replica that all records below ``kgt`` are committed."""

    ref: SegmentRef
    kgt: int


class SegmentState(msgspec.Struct, frozen=True, array_like=True):
    """The wire format of a segment's state on one replica, as kept in ``log_replica.Segment``."""

    ref: SegmentRef
    local_tail: int
    durable_tail: int
    kgt: int
    trim: int
    tail_at_seal: int | None
    closed_tail: int | None


class SealOk(msgspec.Struct, frozen=True, array_like=True):
    """A replica's confirmation that a segment is sealed, and that the seal is on disk.

    ``held`` lists the replica's records that aren't known to be committed: those at or above
    ``kgt``. The new leader uses these lists to decide where the segment ends.
    """

    member: Member
    partition: int
    segment: int
    tail_at_seal: int
    kgt: int
    held: tuple[tuple[int, int], ...]  # (offset, CRC), ascending
