"""The log server: stores a node's replicas in the write-ahead log.

Local sequencers, recoverers and readers call it directly. Remote ones reach it through
``log_server_rpc``.
"""

import zlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from perdure.cluster.log.group_commit import WalWriter
from perdure.cluster.log.tail_cache import TailCache
from perdure.cluster.protocol.log_messages import (
    ConfirmWriter,
    Extent,
    GetSegmentStates,
    Records,
    Repaired,
    RepairSegment,
    Sealed,
    SealSegment,
    SegmentStates,
    TailState,
    WriterConfirmed,
)
from perdure.cluster.protocol.log_replica import ReplicaCore, Segment
from perdure.cluster.protocol.log_types import (
    REFUSED_WRONG_WRITER,
    Member,
    SegmentKey,
    SegmentRef,
    SegmentState,
    Store,
    StoreAck,
    StoreRefused,
)
from perdure.cluster.protocol.message_codec import Message
from perdure.cluster.protocol.segment_chain import PartitionMeta, unsafe_close_of
from perdure.core.limits import MIB, OWN_DISK_LAG_MS_MAX, REPLICA_STAGED_BYTES_MAX
from perdure.core.structured_logging import logger
from perdure.storage.wal_format import Frame

log = logger("log")

# The maximum size of the records that are read for one message.
READ_CHUNK_BYTES_MAX = 1 * MIB


AckReceiver = Callable[[StoreAck | StoreRefused], None]


class LogServer:
    """Stores and serves this node's replicas of log segments.

    ``ReplicaCore`` decides how each request changes a replica. This class writes the changes to the
    write-ahead log, and acknowledges them only once they are synced to disk (I-3).
    """

    def __init__(self, replicas: ReplicaCore, writer: WalWriter) -> None:
        self.replicas = replicas  # exposed for reading only
        self._writer = writer
        # Dicts keep the order of registration, which makes simulations repeatable.
        self._watchers: dict[SegmentKey, dict[Callable[[], None], None]] = {}
        self._tail_caches: dict[SegmentKey, TailCache] = {}  # only for segments with watchers
        self.pin_conflicts = 0  # stores by a second writer of a segment (I-20)

    @property
    def member(self) -> Member:
        """The node and disk that identify this log server in a nodeset."""
        return self.replicas.member

    @property
    def is_full(self) -> bool:
        """True if the disk has no space for another log file."""
        return self._writer.is_full

    @property
    def staged_bytes(self) -> int:
        """The number of bytes waiting to be written."""
        return self._writer.staged_bytes

    @property
    def may_lag(self) -> bool:
        """True if new records may be sent to remote replicas while a local sync is running.

        This is allowed unless the local disk is stuck or has too much data waiting to be written.
        """
        is_stuck = self._writer.is_stuck(OWN_DISK_LAG_MS_MAX)
        return not is_stuck and self.staged_bytes < REPLICA_STAGED_BYTES_MAX

    # --- For sequencers -------------------------------------------------------------------------

    def store(self, item: Store, reply: AckReceiver) -> None:
        """Appends a batch of records from a segment's writer to the local replica.

        ``reply`` is called with an acknowledgement once the records are synced. It is called
        immediately if the batch is rejected or is a duplicate.
        """
        result = self.replicas.store(item)
        # Even a duplicate or rejected store may have advanced the kgt.
        if self._watchers:
            self._notify_watchers((item.partition, item.segment))
        if not isinstance(result, Frame):
            if isinstance(result, StoreRefused) and result.reason == REFUSED_WRONG_WRITER:
                self._on_pin_conflict(item, result)
            reply(result)
            return
        tail = result.first_offset + result.record_count
        if (recent := self._tail_caches.get((item.partition, item.segment))) is not None:
            recent.add(result.first_offset, tuple(result.body))
        self._writer.stage(result, partial(self._on_stored, result, tail, reply))

    def after_sync(self, callback: Callable[[], None]) -> None:
        """Registers ``callback`` to run after each sync, once its stores have been acknowledged."""
        self._writer.after_sync(callback)

    def release(self, ref: SegmentRef, kgt: int) -> None:
        """Marks the records below offset ``kgt`` as committed, which makes them readable.

        ``kgt`` is the known global tail, as reported by the segment's writer.
        """
        if self.replicas.release(ref, kgt) and self._watchers:
            self._notify_watchers(ref.key)

    def state(self, key: SegmentKey) -> SegmentState | None:
        """Returns the replica's state, or None if this node doesn't have the segment."""
        return self.replicas.state(key)

    def probe(self, ref: SegmentRef) -> bool:
        """Returns whether the segment still accepts records from the writer named in ``ref``."""
        return self.replicas.probe(ref)

    # --- For recoverers and operators -----------------------------------------------------------

    def answer(self, request: Message, respond: Callable[[Any], None]) -> None:
        """Handles a replica control request, and passes the response to ``respond``.

        The request must be a ``GetSegmentStates``, ``ConfirmWriter``, ``SealSegment`` or
        ``RepairSegment``. The last two write to disk, so they succeed only after the next sync.
        """
        match request:
            case GetSegmentStates(refs):
                states = tuple(map(self.replicas.state_for, refs))
                states = states or tuple(map(self.replicas.state, self.replicas.segment_keys()))
                respond(SegmentStates(self.member, self.replicas.is_authoritative, states))
            case ConfirmWriter(refs):
                respond(WriterConfirmed(tuple(map(self.probe, refs))))
            case SealSegment():
                self._seal(request, respond)
            case RepairSegment():
                self._repair(request, respond)

    def _seal(self, request: SealSegment, respond: Callable[[Sealed], None]) -> None:
        """Makes the segment reject further appends, and responds once this is recorded on disk."""
        frame = self.replicas.seal(request.ref, request.by_epoch)
        if isinstance(frame, StoreRefused):
            respond(Sealed(None, frame))
            return
        self._writer.stage(frame, partial(self._on_sealed, request.ref, respond))
        self._notify_watchers(request.ref.key)

    def _repair(self, request: RepairSegment, respond: Callable[[Repaired], None]) -> None:
        """Stores records copied from another replica, and responds once they are synced."""
        ref, first, records = request.ref, request.first_offset, request.records
        frames = self.replicas.repair(ref, request.by_epoch, first, records)
        if isinstance(frames, StoreRefused):
            respond(Repaired(self.member, frames))
            return

        def durable() -> None:
            self.replicas.on_repaired(ref.key, first, len(records))
            respond(Repaired(self.member))

        # Frames are synced in order, so the last one being durable implies that the seal is too.
        for frame in frames[:-1]:
            self._writer.stage(frame, None)
        self._writer.stage(frames[-1], durable)

    # --- Chain updates --------------------------------------------------------------------------

    def close_segment(
        self, key: SegmentKey, tail: int, version: int, is_unsafe: bool = False
    ) -> None:
        """Closes the local replica at offset ``tail``, without waiting for the change to be synced.

        ``version`` is the version of the partition register that recorded this tail. ``is_unsafe``
        means that the segment was closed by force, which may discard committed records.
        """
        before = self.replicas.state(key)
        if (frame := self.replicas.close(key, tail, version, is_unsafe=is_unsafe)) is not None:
            self._writer.stage(frame, None)
            self._notify_watchers(key)
            if is_unsafe and before is not None and before.local_tail > tail:
                log.error(
                    "log.segment.cut",
                    partition=key[0],
                    segment=key[1],
                    tail=tail,
                    had=before.local_tail,
                    committed=before.kgt,
                )

    def trim(self, key: SegmentKey, up_to: int) -> None:
        """Marks the records below offset ``up_to`` as both committed and deletable."""
        if (state := self.replicas.state(key)) is not None:
            # A trim implies that the records are committed, and may arrive before their release.
            self.release(state.ref, up_to)
            if state.closed_tail is not None:
                up_to = min(up_to, state.closed_tail)
        if (frame := self.replicas.trim(key, up_to)) is not None:
            self._writer.stage(frame, None)

    def trim_for(self, ref: SegmentRef, up_to: int) -> None:
        """Trims the segment if ``ref`` matches its writer, but never past the local tail."""
        state = self.replicas.state(ref.key)
        if state is not None and state.ref == ref:
            self.trim(ref.key, min(up_to, state.local_tail))

    def on_chain(self, partition: int, meta: PartitionMeta, version: int) -> None:
        """Closes and drops local segments to match the segment chain in ``meta``."""
        for segment in meta.chain:
            if segment.tail_lsn is not None:
                tail = segment.tail_lsn - segment.base_lsn
                is_unsafe = unsafe_close_of(meta, segment.index) is not None
                self.close_segment((partition, segment.index), tail, version, is_unsafe)
        if meta.chain:
            self.replicas.drop(partition, meta.chain[0].index, version)

    # --- For readers ----------------------------------------------------------------------------

    def tail(self, key: SegmentKey) -> TailState | None:
        """Returns how far the local replica of a segment can be read, or None if there is none.

        The tail excludes committed records that are still being synced locally. Otherwise, a
        follower would fetch them from another node rather than wait for the sync.
        """
        segment = self.replicas.segment(key)
        if segment is None:
            return None
        return TailState(
            self._readable(segment), segment.tail_at_seal is not None, segment.closed_tail
        )

    def watch(self, key: SegmentKey, on_moved: Callable[[], None]) -> Callable[[], None]:
        """Calls ``on_moved`` whenever the segment may have new readable records or have ended.

        Returns a function that cancels the subscription.
        """
        self._watchers.setdefault(key, {})[on_moved] = None
        self._tail_caches.setdefault(key, TailCache())

        def forget() -> None:
            watchers = self._watchers.get(key, {})
            watchers.pop(on_moved, None)
            if not watchers:
                self._watchers.pop(key, None)
                self._tail_caches.pop(key, None)

        return forget

    def read(
        self, key: SegmentKey, lower: int, upper: int, *, for_repair: bool = False
    ) -> Records | None:
        """Reads a chunk of a segment's synced records from the offsets ``[lower, upper)``.

        Returns None if nothing in that range is readable yet, and an empty chunk if the record at
        ``lower`` is trimmed or missing. Only committed records are readable (I-10). With
        ``for_repair``, uncommitted ones are readable too, but the segment must be sealed.

        Raises:
            LogDamaged: The log file can't be read.
        """
        segment = self.replicas.segment(key)
        if segment is None or (for_repair and segment.tail_at_seal is None):
            return None
        if not for_repair:
            upper = min(upper, self._readable(segment))
        if lower >= upper:
            return None
        if not for_repair and lower < segment.trim:
            return Records(min(segment.trim, upper), (), True)
        recent = self._tail_caches.get(key) if not for_repair else None
        if recent is not None and (records := recent.take(lower, upper, READ_CHUNK_BYTES_MAX)):
            return Records(lower, records)
        held = self._writer.wal.read_records(key, lower, upper, READ_CHUNK_BYTES_MAX)
        if held.records:
            return Records(lower, tuple(held.records))
        return Records(min(held.first_offset or upper, upper), ())

    def read_synced(self, key: SegmentKey, offset: int) -> bytes | None:
        """Returns a synced record even if it is uncommitted, or None if this replica lacks it.

        Raises:
            LogDamaged: The log file can't be read.
        """
        held = self._writer.wal.read_records(key, offset, offset + 1, READ_CHUNK_BYTES_MAX)
        return held.records[0] if held.records else None

    def _readable(self, segment: Segment) -> int:
        """Returns the offset just past the last readable record.

        Committed records that are still being synced are excluded. They can't be looked up yet, so
        they would appear to be missing.
        """
        if segment.durable_tail < segment.local_tail:
            return min(segment.kgt, segment.durable_tail)
        return segment.kgt

    def digest(self, key: SegmentKey, lower: int, upper: int, step: int) -> Iterator[Extent | None]:
        """Yields checksums of the records in ``[lower, upper)``, split at multiples of ``step``.

        Yields None after each chunk that was read, so that the caller can let the event loop run.

        Raises:
            LogDamaged: The log file can't be read.
        """
        segment = self.replicas.segment(key)
        upper = min(upper, self._readable(segment)) if segment is not None else 0
        while lower < upper:
            end = min(upper, lower - lower % step + step)
            first, crc = lower, 0
            following: int | None = lower
            while lower < end and following == lower:
                held = self._writer.wal.read_records(key, lower, end, READ_CHUNK_BYTES_MAX)
                for record in held.records:
                    crc = zlib.crc32(record[-4:], crc)
                lower += len(held.records)
                following = lower if held.records else held.first_offset
                yield None
            if lower > first:
                yield Extent(first, lower - first, crc)
            if lower < end:
                lower = end if following is None else min(following, end)

    # --- Internals ------------------------------------------------------------------------------

    def _on_pin_conflict(self, item: Store, rejected: StoreRefused) -> None:
        self.pin_conflicts += 1
        log.error(
            "log.writer.refused",
            partition=item.partition,
            segment=item.segment,
            pinned=rejected.detail,
        )

    def _on_stored(self, stored: Frame, tail: int, reply: AckReceiver) -> None:
        key = stored.partition, stored.segment
        ack = self.replicas.on_durable(key, tail)
        if self._watchers and self.replicas.readable_tail(key) > stored.first_offset:
            self._notify_watchers(key)  # These records were committed before the local sync.
        reply(ack)

    def _on_sealed(self, ref: SegmentRef, respond: Callable[[Sealed], None]) -> None:
        # Another takeover may have dropped the segment while the seal was being synced.
        if self.replicas.state(ref.key) is None:
            seen = self.replicas.epoch_seen(ref.partition)
            respond(Sealed(None, StoreRefused(*ref.key, "stale_epoch", seen)))
        else:
            respond(Sealed(self.replicas.seal_reply(ref.key)))

    def _notify_watchers(self, key: SegmentKey) -> None:
        for on_moved in self._watchers.get(key, ()):
            on_moved()
