"""Messages between the sequencers, recoverers and readers of one node and the replicas of another.

One message carries items of many segments, because the cost is per message.
"""

from perdure.cluster.protocol.log_types import (
    Member,
    Release,
    SealOk,
    SegmentRef,
    SegmentState,
    Store,
    StoreAck,
    StoreRefused,
)
from perdure.cluster.protocol.message_codec import Message, Request


class Stores(Message, frozen=True, tag=0x0101):
    """Sequencer to replicas: records to store."""

    items: tuple[Store, ...]


class StoreReplies(Message, frozen=True, tag=0x0102):
    """Replicas to sequencers: which records are synced, and which were refused."""

    acks: tuple[StoreAck, ...]
    refusals: tuple[StoreRefused, ...] = ()


class Releases(Message, frozen=True, tag=0x0103):
    """Sequencer to replicas: new committed tails."""

    items: tuple[Release, ...]


class SegmentStates(Message, frozen=True, tag=0x0105):
    """The replica's disk, and its state of each requested segment (None: it has nothing)."""

    member: Member
    is_authoritative: bool
    states: tuple[SegmentState | None, ...]


class GetSegmentStates(Request[SegmentStates], frozen=True, tag=0x0104):
    """Asks a node what it has of these segments; without ``refs``, of all that it has."""

    refs: tuple[SegmentRef, ...]


class Sealed(Message, frozen=True, tag=0x0107):
    """The response to ``SealSegment``: exactly one of the two fields is set."""

    reply: SealOk | None
    refused: StoreRefused | None = None


class SealSegment(Request[Sealed], frozen=True, tag=0x0106):
    """Makes the replica refuse all later stores to the segment."""

    ref: SegmentRef
    by_epoch: int


class Repaired(Message, frozen=True, tag=0x0109):
    """The copies are synced on ``member``, unless ``refused`` says why they aren't."""

    member: Member
    refused: StoreRefused | None = None


class RepairSegment(Request[Repaired], frozen=True, tag=0x0108):
    """Copies these records of a sealed segment to the replica."""

    ref: SegmentRef
    by_epoch: int
    first_offset: int
    records: tuple[bytes, ...]


class CloseSegment(Message, frozen=True, tag=0x010A):
    """Version ``version`` of the chain says that the segment ends at ``tail``.

    If ``is_unsafe``, the replica cuts the segment there, even if it knows of commits beyond.
    """

    partition: int
    segment: int
    tail: int
    version: int
    is_unsafe: bool = False


class TrimSegment(Message, frozen=True, tag=0x010B):
    """Sent by the segment's writer: committed records below ``up_to`` may be deleted."""

    ref: SegmentRef
    up_to: int


class WriterConfirmed(Message, frozen=True, tag=0x010D):
    """True for each segment that still belongs to the requesting writer and isn't sealed."""

    confirmed: tuple[bool, ...]


class ConfirmWriter(Request[WriterConfirmed], frozen=True, tag=0x010C):
    """Asks whether these segments still accept records from this writer."""

    refs: tuple[SegmentRef, ...]


class Records(Message, frozen=True, tag=0x010F):
    """Consecutive records of a segment, from ``first_offset`` on.

    Without records, the replica has nothing below ``first_offset``: a hole, or trimmed records.
    """

    first_offset: int
    records: tuple[bytes, ...]
    is_trimmed: bool = False


class ReadSegment(Request[Records], frozen=True, tag=0x010E):
    """Streams the readable records in ``[lower, upper)``.

    As a request over the session it returns the first chunk, or ``Unreachable`` if that is large.

    ``for_repair`` is set by recoverers, which may read uncommitted records of a sealed segment.
    ``closed_tail`` is the segment's end in version ``version`` of the chain, in case the replica
    doesn't know it yet. ``is_unsafe`` is as in ``CloseSegment``.
    """

    partition: int
    segment: int
    lower: int
    upper: int
    for_repair: bool = False
    closed_tail: int | None = None
    version: int = 0
    is_unsafe: bool = False


class TailState(Message, frozen=True, tag=0x0111):
    """A segment's readable tail at a replica, and whether the segment ends there."""

    kgt: int
    is_sealed: bool
    closed_tail: int | None


class WatchTail(Request[TailState], frozen=True, tag=0x0110):
    """Streams the current tail of a segment, and then each change."""

    partition: int
    segment: int


class Extent(Message, frozen=True, tag=0x0113):
    """Records ``[first_offset, first_offset + count)`` are here; ``crc`` covers their CRCs."""

    first_offset: int
    count: int
    crc: int


class DigestSegment(Request[Extent], frozen=True, tag=0x0112):
    """Streams an ``Extent`` per stretch of ``[lower, upper)``, cut at multiples of ``step``."""

    partition: int
    segment: int
    lower: int
    upper: int
    step: int
