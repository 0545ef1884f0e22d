"""The wire messages for writing, recovering and reading log segments on remote replicas.

Frequent messages batch items from many segments, because most of the cost is per message.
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
    """Asks a node to store batches of records, which may belong to different segments."""

    items: tuple[Store, ...]


class StoreReplies(Message, frozen=True, tag=0x0102):
    """The response to ``Stores``. Reports which records were synced and which were rejected."""

    acks: tuple[StoreAck, ...]
    refusals: tuple[StoreRefused, ...] = ()


class Releases(Message, frozen=True, tag=0x0103):
    """Sent by a leader to tell a replica how far each of the listed segments is now committed."""

    items: tuple[Release, ...]


class SegmentStates(Message, frozen=True, tag=0x0105):
    """The response to ``GetSegmentStates``, including the node's disk identity.

    ``states`` has one entry per requested segment. The entry is None for an unknown segment.
    """

    member: Member
    is_authoritative: bool
    states: tuple[SegmentState | None, ...]


class GetSegmentStates(Request[SegmentStates], frozen=True, tag=0x0104):
    """Requests the state of these segments, or of all the node's segments if ``refs`` is empty."""

    refs: tuple[SegmentRef, ...]


class Sealed(Message, frozen=True, tag=0x0107):
    """The response to ``SealSegment``, with ``reply`` set on success and ``refused`` otherwise."""

    reply: SealOk | None
    refused: StoreRefused | None = None


class SealSegment(Request[Sealed], frozen=True, tag=0x0106):
    """Asks a replica to reject all further appends to a segment, which fences off its writer."""

    ref: SegmentRef
    by_epoch: int


class Repaired(Message, frozen=True, tag=0x0109):
    """Confirms that ``member`` has synced the repaired records, unless ``refused`` is set."""

    member: Member
    refused: StoreRefused | None = None


class RepairSegment(Request[Repaired], frozen=True, tag=0x0108):
    """Asks a replica to store the given records in its copy of a sealed segment."""

    ref: SegmentRef
    by_epoch: int
    first_offset: int
    records: tuple[bytes, ...]


class CloseSegment(Message, frozen=True, tag=0x010A):
    """Tells a replica that a segment has been closed, and ends at the offset ``tail``.

    ``version`` is the version of the partition's metadata register that recorded this.
    """

    partition: int
    segment: int
    tail: int
    version: int
    # If true, the replica truncates the segment even if it knows of commits beyond the tail.
    is_unsafe: bool = False


class TrimSegment(Message, frozen=True, tag=0x010B):
    """Sent by a segment's writer to let replicas delete committed records below ``up_to``."""

    ref: SegmentRef
    up_to: int


class WriterConfirmed(Message, frozen=True, tag=0x010D):
    """The response to ``ConfirmWriter``, with one flag per requested segment.

    A flag is true if the segment still accepts records from the requesting writer.
    """

    confirmed: tuple[bool, ...]


class ConfirmWriter(Request[WriterConfirmed], frozen=True, tag=0x010C):
    """Asks whether the given segments still accept records from the requesting writer."""

    refs: tuple[SegmentRef, ...]


class Records(Message, frozen=True, tag=0x010F):
    """Consecutive records of a segment, starting at ``first_offset``.

    If ``records`` is empty, the requested records below ``first_offset`` are missing from this
    replica or have been trimmed.
    """

    first_offset: int
    records: tuple[bytes, ...]
    is_trimmed: bool = False


class ReadSegment(Request[Records], frozen=True, tag=0x010E):
    """Asks a replica to stream a segment's readable records at the offsets ``[lower, upper)``.

    When sent as a plain request, it returns only the first chunk, and fails with ``Unreachable`` if
    that chunk is large enough to require a stream.
    """

    partition: int
    segment: int
    lower: int
    upper: int
    # Set by recoverers, which may read the uncommitted records of a sealed segment.
    for_repair: bool = False
    # The remaining fields repeat ``CloseSegment``, in case the replica missed that message.
    closed_tail: int | None = None
    version: int = 0
    is_unsafe: bool = False


class TailState(Message, frozen=True, tag=0x0111):
    """How far a replica's segment can be read, and whether the segment is sealed or closed."""

    kgt: int
    is_sealed: bool
    closed_tail: int | None


class WatchTail(Request[TailState], frozen=True, tag=0x0110):
    """Asks a replica to report how far a segment can be read, now and whenever that changes."""

    partition: int
    segment: int


class Extent(Message, frozen=True, tag=0x0113):
    """A run of consecutive records on a replica, with a checksum over their CRCs."""

    first_offset: int
    count: int
    crc: int


class DigestSegment(Request[Extent], frozen=True, tag=0x0112):
    """Asks a replica for checksums of its records at the offsets ``[lower, upper)``.

    The replica streams one ``Extent`` per run of consecutive records. Runs are split at multiples
    of ``step``, so that the results from different replicas can be compared.
    """

    partition: int
    segment: int
    lower: int
    upper: int
    step: int
