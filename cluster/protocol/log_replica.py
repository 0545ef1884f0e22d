"""The replica side of the log protocol: decides which records and requests a node accepts.

This module performs no I/O. Methods update the in-memory state immediately and return frames for
the write-ahead log. Once a frame is synced, the caller calls ``on_durable``, ``on_repaired`` or
``seal_reply``, and only then sends the response (I-3).

The replica maintains these invariants:

- A segment has one writer (I-1), and an offset never holds two different records (I-2).
- Holes exist only below the known global tail, or kgt (I-5). Repairs never advance it (I-7).
- A sealed replica rejects stores and reports the tail that it had when it was sealed (I-6).
- A closed segment's tail never changes (I-11) and covers every commit (I-8). The exception is an
  unsafe close, after which a returning disk may know of commits beyond the tail.
"""

from collections.abc import Iterable, Iterator

import msgspec

from perdure.cluster.protocol.log_types import (
    REFUSED_CLOSED,
    REFUSED_GAP,
    REFUSED_NO_STORAGE,
    REFUSED_SEALED,
    REFUSED_STALE_EPOCH,
    REFUSED_WRONG_WRITER,
    Member,
    SealOk,
    SegmentKey,
    SegmentRef,
    SegmentState,
    Store,
    StoreAck,
    StoreRefused,
)
from perdure.core.invariant import invariant
from perdure.storage.wal_format import Frame, FrameHeader, FrameType


class Segment(msgspec.Struct):
    """The in-memory state of this node's replica of a segment.

    Each *tail* is an exclusive end: the offset just past the last record that it covers.
    """

    # The epoch and incarnation identify the only writer whose records are accepted.
    epoch: int
    incarnation: int
    # The end of the records accepted from the writer, including unsynced ones.
    local_tail: int = 0
    # The end of the synced records. Invariant: durable_tail <= local_tail.
    durable_tail: int = 0
    # All records below this offset are committed, although this replica may lack some.
    kgt: int = 0
    # Records below this offset may be deleted.
    trim: int = 0
    # The local tail at the time of the seal, or None if the segment isn't sealed.
    tail_at_seal: int | None = None
    # The segment's end according to the chain, once it is known.
    closed_tail: int | None = None
    # The CRC of each record at or above the kgt, by offset. Recovery compares them.
    crcs: dict[int, int] = msgspec.field(default_factory=dict[int, int])
    # Repaired offsets that aren't synced yet, and so must not be reported.
    unsynced: set[int] = msgspec.field(default_factory=set[int])
    # True if an operator closed the segment unsafely, possibly below committed records.
    is_unsafe: bool = False

    def raise_kgt(self, kgt: int) -> None:
        """Advances the known committed tail, ``kgt``, and forgets the CRCs of records below it.

        Recovery compares CRCs only for records that may be uncommitted.
        """
        if kgt > self.kgt:
            if kgt - self.kgt <= len(self.crcs):
                for offset in range(self.kgt, kgt):
                    self.crcs.pop(offset, None)
            else:  # The range contains a hole, and may be far larger than the dict.
                self.crcs = {offset: crc for offset, crc in self.crcs.items() if offset >= kgt}
            self.kgt = kgt

    def add_crcs(self, first_offset: int, crcs: Iterable[int]) -> None:
        """Remembers the CRCs of newly written records, except those known to be committed."""
        for offset, crc in enumerate(crcs, first_offset):
            if offset >= self.kgt:
                self.crcs[offset] = crc


class SegmentSummary(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of a ``Segment`` in a checkpoint.

    It includes the records' CRCs, which recovery may need after the log files that held those
    records have been deleted.
    """

    partition: int
    segment: int
    epoch: int
    incarnation: int
    local_tail: int
    kgt: int
    trim: int
    tail_at_seal: int | None
    closed_tail: int | None
    crcs: list[tuple[int, int]]
    is_unsafe: bool = False


class Checkpoint(msgspec.Struct, frozen=True, array_like=True):
    """The body of a CHECKPOINT frame: the state of all replicas, without their records.

    A log server writes one at the start of each log file, so that it has less to read at startup.
    """

    segments: list[SegmentSummary]
    # The highest epoch seen, by partition.
    epochs: list[tuple[int, int]]
    # The lowest segment index that still exists, by partition.
    floors: list[tuple[int, int]]
    # The highest chain version applied, by partition.
    versions: list[tuple[int, int]] = []


class ReplicaCore:
    """Tracks the state of every log segment stored on one node, and validates requests to them.

    ``member`` identifies the node and its disk in responses. A disk that has lost data or is out of
    service isn't *authoritative*. It rejects both appends and recovery requests, because their
    senders would rely on it for records that it no longer has.
    """

    def __init__(self, member: Member, *, is_authoritative: bool = True) -> None:
        self.member = member
        self.is_authoritative = is_authoritative
        self._segments: dict[SegmentKey, Segment] = {}
        self._epochs: dict[int, int] = {}
        self._floors: dict[int, int] = {}
        self._versions: dict[int, int] = {}

    def epoch_seen(self, partition: int) -> int:
        """Returns the highest leader epoch that this node has seen for the partition, or 0."""
        return self._epochs.get(partition, 0)

    def version_seen(self, partition: int) -> int:
        """Returns the latest version of the partition's register applied on this node, or 0."""
        return self._versions.get(partition, 0)

    def segment(self, key: SegmentKey) -> Segment | None:
        """Returns the in-memory state of a segment, or None if this node has no replica of it."""
        return self._segments.get(key)

    def segment_keys(self) -> list[SegmentKey]:
        """Returns the sorted keys of all segments stored on this node."""
        return sorted(self._segments)

    # --- Requests from sequencers ---------------------------------------------------------------

    def store(self, item: Store) -> Frame | StoreRefused | StoreAck:
        """Validates a batch of records from a sequencer, and updates the replica's state.

        Returns the ``Frame`` to write if the batch has new records, a ``StoreAck`` if it is a
        duplicate, or ``StoreRefused`` if it is rejected.
        """
        key = (item.partition, item.segment)
        if not self.is_authoritative:
            return StoreRefused(*key, REFUSED_NO_STORAGE, 0)
        seen = self.epoch_seen(item.partition)
        # Fence off deposed leaders. Dropping a segment also forgets its seal, so without the floor,
        # a delayed store could recreate the segment unsealed.
        if item.epoch < seen or item.segment < self._floors.get(item.partition, 0):
            return StoreRefused(*key, REFUSED_STALE_EPOCH, seen)
        segment = self._segments.get(key)
        if segment is None:
            if item.first_offset > item.kgt:
                return StoreRefused(*key, REFUSED_GAP, 0)
            segment = self._segments[key] = Segment(item.epoch, item.incarnation)
            self._epochs[item.partition] = item.epoch
        # The first request pins the writer. Even if the metadata gives this segment to two
        # processes, only one of them can reach a write quorum (I-20).
        if (segment.epoch, segment.incarnation) != (item.epoch, item.incarnation):
            return StoreRefused(*key, REFUSED_WRONG_WRITER, segment.incarnation)
        # Recovery may already have chosen the tail from this replica's seal response. Accepting
        # more records could commit them beyond that tail (I-6, I-8).
        if segment.tail_at_seal is not None:
            return StoreRefused(*key, REFUSED_SEALED, segment.tail_at_seal)
        # This must precede the gap check, because the store's own kgt may be what permits a skip.
        segment.raise_kgt(item.kgt)
        end = item.first_offset + len(item.records)
        # An ack covers all lower offsets. If an earlier store was lost, accepting this one would
        # count as a copy of uncommitted records that never arrived (I-4, I-5).
        if item.first_offset > segment.local_tail and item.first_offset > segment.kgt:
            return StoreRefused(*key, REFUSED_GAP, segment.local_tail)
        # A resent store may overlap records that are already here.
        known = max(segment.local_tail - item.first_offset, 0)
        for number, record in enumerate(item.records[:known]):
            self._check_content(segment, key, item.first_offset + number, record)
        if end <= segment.local_tail:
            # The original may still be waiting for its sync, so don't ack the local tail (I-3).
            return StoreAck(*key, segment.durable_tail)
        records = item.records[known:] if known else item.records
        first = item.first_offset + known
        segment.add_crcs(first, map(_crc, records))
        segment.local_tail = end
        return Frame(
            FrameType.STORE,
            item.partition,
            item.segment,
            item.epoch,
            item.incarnation,
            first,
            len(records),
            segment.kgt,
            records,
        )

    def release(self, ref: SegmentRef, kgt: int) -> bool:
        """Marks a segment's records below the offset ``kgt`` as committed.

        Does nothing if ``ref`` doesn't name the segment's writer, or if the segment was closed
        unsafely. Returns whether the replica's committed tail advanced.
        """
        segment = self._segments.get(ref.key)
        if segment is None or (segment.epoch, segment.incarnation) != (ref.epoch, ref.incarnation):
            return False
        # After an unsafe close, a delayed release could expose records that the close discarded.
        if kgt <= segment.kgt or segment.is_unsafe:
            return False
        self._check_tail(segment, ref.key, kgt)
        segment.raise_kgt(kgt)
        return True

    def probe(self, ref: SegmentRef) -> bool:
        """Returns whether the segment still accepts records from the writer named in ``ref``."""
        segment = self._segments.get(ref.key)
        return (
            self.is_authoritative
            and segment is not None
            and (segment.epoch, segment.incarnation) == (ref.epoch, ref.incarnation)
            and segment.tail_at_seal is None
        )

    def readable_tail(self, key: SegmentKey) -> int:
        """Returns the tail below which records are committed and may be shown to readers (I-10)."""
        segment = self._segments.get(key)
        return segment.kgt if segment is not None else 0

    def state(self, key: SegmentKey) -> SegmentState | None:
        """Returns the replica's state, or None if this node doesn't have the segment."""
        segment = self._segments.get(key)
        if segment is None:
            return None
        return SegmentState(
            SegmentRef(*key, segment.epoch, segment.incarnation),
            segment.local_tail,
            segment.durable_tail,
            segment.kgt,
            segment.trim,
            segment.tail_at_seal,
            segment.closed_tail,
        )

    def state_for(self, ref: SegmentRef) -> SegmentState | None:
        """Like ``state``, but a segment dropped from the chain is reported as sealed and empty.

        A writer that doesn't know it has been replaced would otherwise conclude that this disk has
        lost records.
        """
        state = self.state(ref.key)
        if state is None and ref.segment < self._floors.get(ref.partition, 0):
            return SegmentState(ref, 0, 0, 0, 0, 0, None)
        return state

    # --- Requests from recoverers ---------------------------------------------------------------

    def seal(self, ref: SegmentRef, by_epoch: int) -> Frame | StoreRefused:
        """Makes the segment reject all further appends, and returns the frame that records this.

        Sealing is idempotent. Send ``seal_reply`` only after the frame is synced, or a crash could
        undo a seal that recovery relies on.
        """
        rejected = self._reject_recoverer(ref)
        if rejected is not None:
            return rejected
        segment = self._segments.get(ref.key)
        # Seal even an unknown segment, because its first store may still be in flight.
        if segment is None:
            segment = self._segments[ref.key] = Segment(ref.epoch, ref.incarnation)
        if segment.tail_at_seal is None:
            segment.tail_at_seal = segment.local_tail
        seen = self.epoch_seen(ref.partition)
        self._epochs[ref.partition] = max(by_epoch, segment.epoch, seen)
        claim = by_epoch.to_bytes(8, "little")
        # A repeated seal also writes a frame, because the first one may not be synced yet.
        return _meta_frame(FrameType.SEAL, ref.key, segment, segment.tail_at_seal, claim)

    def seal_reply(self, key: SegmentKey) -> SealOk:
        """Returns the response to a seal request. Call this once the seal is synced.

        The response lists the replica's synced records that aren't known to be committed.
        """
        segment = self._segments[key]
        invariant(segment.tail_at_seal is not None, "a seal response follows the seal", segment=key)
        assert segment.tail_at_seal is not None
        # A competing recoverer would count an unsynced repair as a durable copy (I-9). Stores need
        # no such filter, because they precede the seal in the log file.
        held = tuple(
            sorted(
                (o, crc)
                for o, crc in segment.crcs.items()
                if o >= segment.kgt and o not in segment.unsynced
            )
        )
        return SealOk(
            member=self.member,
            partition=key[0],
            segment=key[1],
            tail_at_seal=segment.tail_at_seal,
            kgt=segment.kgt,
            held=held,
        )

    def repair(
        self, ref: SegmentRef, by_epoch: int, first_offset: int, records: tuple[bytes, ...]
    ) -> list[Frame] | StoreRefused:
        """Accepts records copied from another replica, and returns the frames to write.

        The segment is sealed first if necessary. A repair doesn't commit the records, so ``kgt``
        and ``tail_at_seal`` don't advance. Call ``on_repaired`` once the frames are synced.
        """
        rejected = self._reject_recoverer(ref)
        if rejected is not None:
            return rejected
        frames: list[Frame] = []
        segment = self._segments.get(ref.key)
        # The target may be outside the seal quorum, and so still be accepting the old writer.
        if segment is None or segment.tail_at_seal is None:
            sealed = self.seal(ref, by_epoch)
            assert isinstance(sealed, Frame)
            frames.append(sealed)
            segment = self._segments[ref.key]
        end = first_offset + len(records)
        # A competing recoverer saw a different seal quorum and has closed the segment earlier.
        if segment.closed_tail is not None and end > segment.closed_tail:
            return StoreRefused(*ref.key, REFUSED_CLOSED, segment.closed_tail)
        for offset, record in enumerate(records, first_offset):
            self._check_content(segment, ref.key, offset, record)
            if offset >= segment.kgt and offset not in segment.crcs:
                segment.unsynced.add(offset)
        # The kgt stays put: a competing recoverer may still close the segment below these records,
        # so readers must not see them yet (I-7, I-10).
        segment.add_crcs(first_offset, map(_crc, records))
        frames.append(
            Frame(
                FrameType.REPAIR,
                *ref.key,
                segment.epoch,
                segment.incarnation,
                first_offset,
                len(records),
                segment.kgt,
                records,
            )
        )
        return frames

    def on_repaired(self, key: SegmentKey, first_offset: int, count: int) -> None:
        """Marks repaired records as synced, so that seal responses include them."""
        if (segment := self._segments.get(key)) is not None and segment.unsynced:
            segment.unsynced.difference_update(range(first_offset, first_offset + count))

    # --- Chain updates --------------------------------------------------------------------------

    def close(
        self, key: SegmentKey, tail: int, version: int, *, is_unsafe: bool = False
    ) -> Frame | None:
        """Closes the segment at ``tail``, as recorded in the given version of the chain.

        Records at or beyond the tail are discarded. Returns the frame to write, or None if the
        segment is unknown or already closed, or a later chain version has been applied.
        """
        if not self._accept_version(key[0], version):
            return None
        segment = self._segments.get(key)
        if segment is None:
            return None
        if segment.closed_tail is not None:
            # After a metadata restore, an already closed segment may be closed again unsafely.
            invariant(
                tail == segment.closed_tail or is_unsafe,
                "a closed segment keeps its tail (I-11)",
                key=key,
                tail=tail,
            )
            return None
        segment.is_unsafe = is_unsafe
        self._check_tail(segment, key, segment.kgt, tail)
        segment.closed_tail = tail
        # This replica may have missed the seal, and the old writer may still be running.
        if segment.tail_at_seal is None:
            segment.tail_at_seal = segment.local_tail
        segment.crcs = {}
        segment.unsynced = set()
        # Assign directly, because an unsafe close can lower the kgt.
        segment.kgt = tail
        body = version.to_bytes(8, "little") + b"!" * is_unsafe
        return _meta_frame(FrameType.CLOSE, key, segment, tail, body)

    def trim(self, key: SegmentKey, up_to: int) -> Frame | None:
        """Marks the records below ``up_to`` as deletable. They must already be committed.

        Returns the frame to write, or None if nothing changes.
        """
        segment = self._segments.get(key)
        if segment is None or up_to <= segment.trim:
            return None
        invariant(up_to <= segment.kgt, "only committed records are trimmed", key=key, trim=up_to)
        segment.trim = up_to
        return _meta_frame(FrameType.TRIM, key, segment, up_to)

    def drop(self, partition: int, below_index: int, version: int) -> None:
        """Forgets a partition's segments below ``below_index``, which the chain no longer lists.

        They are omitted from the next checkpoint.
        """
        if not self._accept_version(partition, version):
            return
        self._floors[partition] = max(below_index, self._floors.get(partition, 0))
        for key in [k for k in self._segments if k[0] == partition and k[1] < below_index]:
            del self._segments[key]

    def on_durable(self, key: SegmentKey, local_tail: int) -> StoreAck:
        """Marks the records below ``local_tail`` as synced, and returns the ack to send."""
        segment = self._segments.get(key)
        if segment is None:  # The segment was dropped from the chain during the sync.
            return StoreAck(*key, local_tail)
        segment.durable_tail = max(segment.durable_tail, local_tail)
        return StoreAck(*key, segment.durable_tail)

    # --- Persistence ----------------------------------------------------------------------------

    def checkpoint(self) -> Frame:
        """Returns a frame with the state of all replicas, so that startup can skip older frames."""
        segments = [
            SegmentSummary(
                *key,
                segment.epoch,
                segment.incarnation,
                segment.local_tail,
                segment.kgt,
                segment.trim,
                segment.tail_at_seal,
                segment.closed_tail,
                sorted(segment.crcs.items()),
                segment.is_unsafe,
            )
            for key, segment in sorted(self._segments.items())
        ]
        body = msgspec.msgpack.encode(
            Checkpoint(
                segments,
                sorted(self._epochs.items()),
                sorted(self._floors.items()),
                sorted(self._versions.items()),
            )
        )
        return Frame(FrameType.CHECKPOINT, 0, 0, 0, 0, 0, 0, 0, (body,))

    def restore(self, header: FrameHeader, body: bytes) -> None:
        """Rebuilds replica state from one write-ahead log frame. Pass the frames in log order."""
        if header.type == FrameType.CHECKPOINT:
            self._restore_checkpoint(msgspec.msgpack.decode(body, type=Checkpoint))
            return
        if header.type in (FrameType.MARK, FrameType.NOOP):
            return
        key = (header.partition, header.segment)
        segment = self._segments.get(key)
        if segment is None:
            segment = self._segments[key] = Segment(header.epoch, header.incarnation)
        self._epochs[header.partition] = max(header.epoch, self.epoch_seen(header.partition))
        if segment.closed_tail is None:
            segment.raise_kgt(header.kgt)
        match header.type:
            case FrameType.STORE:
                end = header.first_offset + header.record_count
                segment.local_tail = segment.durable_tail = max(segment.local_tail, end)
                segment.add_crcs(header.first_offset, _record_crcs(body))
            case FrameType.REPAIR:
                segment.add_crcs(header.first_offset, _record_crcs(body))
            case FrameType.SEAL:
                segment.tail_at_seal = header.first_offset
                claim = int.from_bytes(body, "little")
                self._epochs[header.partition] = max(claim, self.epoch_seen(header.partition))
            case FrameType.TRIM:
                segment.trim = header.first_offset
            case FrameType.CLOSE:
                segment.closed_tail = segment.kgt = header.first_offset
                if segment.tail_at_seal is None:
                    segment.tail_at_seal = segment.local_tail
                segment.crcs = {}
                segment.is_unsafe = len(body) > 8
                version = int.from_bytes(body[:8], "little")
                self._versions[header.partition] = max(version, self.version_seen(header.partition))
            case FrameType.PIN | FrameType.KGT:
                pass  # These frames have only a header, which was applied above.
            case _:
                invariant(False, "this release knows the frame type", type=header.type)

    def _restore_checkpoint(self, checkpoint: Checkpoint) -> None:
        self._segments = {
            (summary.partition, summary.segment): Segment(
                summary.epoch,
                summary.incarnation,
                summary.local_tail,
                summary.local_tail,
                summary.kgt,
                summary.trim,
                summary.tail_at_seal,
                summary.closed_tail,
                dict(summary.crcs),
                is_unsafe=summary.is_unsafe,
            )
            for summary in checkpoint.segments
        }
        self._epochs = dict(checkpoint.epochs)
        self._floors = dict(checkpoint.floors)
        self._versions = dict(checkpoint.versions)

    # --- Checks ---------------------------------------------------------------------------------

    def _reject_recoverer(self, ref: SegmentRef) -> StoreRefused | None:
        if not self.is_authoritative:
            return StoreRefused(*ref.key, REFUSED_NO_STORAGE, 0)
        if ref.segment < self._floors.get(ref.partition, 0):
            return StoreRefused(*ref.key, REFUSED_STALE_EPOCH, self.epoch_seen(ref.partition))
        segment = self._segments.get(ref.key)
        if segment is not None and (segment.epoch, segment.incarnation) != (
            ref.epoch,
            ref.incarnation,
        ):
            return StoreRefused(*ref.key, REFUSED_WRONG_WRITER, segment.incarnation)
        return None

    def _accept_version(self, partition: int, version: int) -> bool:
        # Chain updates arrive from both leaders and readers, in no particular order (I-19).
        if version < self.version_seen(partition):
            return False
        self._versions[partition] = version
        return True

    def _check_tail(
        self, segment: Segment, key: SegmentKey, kgt: int, tail: int | None = None
    ) -> None:
        closed = tail if tail is not None else segment.closed_tail
        invariant(
            closed is None or kgt <= closed or segment.is_unsafe,
            "the chain's tail covers every commit (I-8)",
            segment=key,
            kgt=kgt,
            tail=closed,
        )

    def _check_content(self, segment: Segment, key: SegmentKey, offset: int, record: bytes) -> None:
        known = segment.crcs.get(offset)
        invariant(
            known is None or known == _crc(record),
            "an offset never holds two contents (I-2)",
            segment=key,
            offset=offset,
        )


def _meta_frame(
    kind: FrameType, key: SegmentKey, segment: Segment, offset: int, body: bytes = b""
) -> Frame:
    parts = (body,) if body else ()
    return Frame(kind, *key, segment.epoch, segment.incarnation, offset, 0, segment.kgt, parts)


def _crc(record: bytes) -> int:
    return int.from_bytes(record[-4:], "little")


def _record_crcs(body: bytes) -> Iterator[int]:
    position = 0
    while position < len(body):
        position += 4 + int.from_bytes(body[position : position + 4], "little")
        yield int.from_bytes(body[position - 4 : position], "little")
