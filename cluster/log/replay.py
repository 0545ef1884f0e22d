"""Replays the write-ahead log at startup, to restore the replicas and find unapplied records."""

from collections.abc import Callable, Iterator, Sequence

from perdure.cluster.protocol.log_replica import ReplicaCore
from perdure.cluster.protocol.log_types import SegmentKey
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta
from perdure.core.errors import LogDamaged
from perdure.core.invariant import invariant
from perdure.core.limits import MIB
from perdure.storage.wal import Wal
from perdure.storage.wal_format import FrameHeader, FrameType, Record, decode_record
from perdure.storage.wal_recovery import FrameVisitor

IsDead = Callable[[SegmentKey, int], bool]


def dead_once_applied(chains: dict[int, PartitionMeta], durable_lsns: dict[int, int]) -> IsDead:
    """Returns the predicate that tells a standalone server which log records it may delete.

    A record may be deleted once it has been applied and the resulting tables are on disk.
    """
    bases = {
        (partition, segment.index): segment.base_lsn
        for partition, meta in chains.items()
        for segment in meta.chain
    }

    def is_dead(segment: SegmentKey, end: int) -> bool:
        base_lsn = bases.get(segment)
        if base_lsn is None:
            # The segment was dropped from the chain, or was opened by a claim that failed.
            return True
        return base_lsn + end - 1 <= durable_lsns[segment[0]]

    return is_dead


def restore_replicas(replicas: ReplicaCore) -> FrameVisitor:
    """Returns a frame visitor that rebuilds the state of ``replicas`` while the log is opened.

    Unlike ``ReplayIndex``, it doesn't index unapplied records. A follower reads those later.
    """
    return lambda file_seq, position, header, body: replicas.restore(header, body)


def dead_once_trimmed(replicas: ReplicaCore) -> IsDead:
    """Returns the predicate that tells a cluster node which log records it may delete.

    A record may be deleted once it is trimmed. Until then, other nodes may need it. Records beyond
    the end of a closed segment, or in a dropped segment, may be deleted too.
    """

    def is_dead(segment: SegmentKey, end: int) -> bool:
        state = replicas.state(segment)
        if state is None:
            return True
        closed = state.closed_tail
        return state.trim >= (end if closed is None else min(end, closed))

    return is_dead


class ReplayIndex:
    """Remembers where the unapplied records are in the write-ahead log, so they can be replayed.

    Pass ``visit`` as the frame visitor when opening the log, then call ``records`` for each
    partition.
    """

    def __init__(self, replicas: ReplicaCore, is_dead: IsDead) -> None:
        self._replicas = replicas
        self._is_dead = is_dead
        self._frames: dict[SegmentKey, list[tuple[int, int]]] = {}

    def visit(self, file_seq: int, position: int, header: FrameHeader, body: bytes) -> None:
        """Restores replica state from a frame, and notes where any unapplied records are."""
        if header.type in (FrameType.STORE, FrameType.REPAIR):
            segment = (header.partition, header.segment)
            if not self._is_dead(segment, header.first_offset + header.record_count):
                self._frames.setdefault(segment, []).append((file_seq, position))
        self._replicas.restore(header, body)

    def records(
        self, wal: Wal, partition: int, meta: PartitionMeta, after: int
    ) -> Iterator[Record]:
        """Yields the records after LSN ``after`` from closed segments, in order and without gaps.

        Raises:
            LogDamaged: A record between ``after`` and the tail is missing (I-12).
        """
        expected = after + 1
        for segment in meta.chain:
            if segment.tail_lsn is None:
                _check_next(partition, expected, segment.base_lsn)
                break
            for file_seq, position in self._frames.get((partition, segment.index), []):
                _, body = wal.read_frame(file_seq, position)
                offset = 0
                while offset < len(body):
                    record, offset = decode_record(body, offset)
                    # Skip duplicates, applied records and uncommitted ones beyond the closed tail.
                    if record.lsn < expected or record.lsn >= segment.tail_lsn:
                        continue
                    _check_next(partition, expected, record.lsn)
                    invariant(
                        record.epoch == segment.epoch,
                        "records carry their segment's epoch (I-13)",
                        lsn=record.lsn,
                    )
                    expected += 1
                    yield record
            if expected < segment.tail_lsn:
                _check_next(partition, expected, segment.tail_lsn)


def read_applied(
    wal: Wal, partition: int, segments: Sequence[SegmentMeta], after: int, up_to: int
) -> Iterator[Record]:
    """Yields a standalone server's records after one LSN and up to another, without gaps.

    Raises:
        LogDamaged: A record is missing. Nothing retains the files of applied records.
    """
    lsn, tails = after + 1, [*(each.base_lsn for each in segments[1:]), up_to + 1]
    for segment, tail in zip(segments, tails, strict=True):
        key, base_lsn, end = (partition, segment.index), segment.base_lsn, min(tail, up_to + 1)
        while base_lsn <= lsn < end:
            found = wal.read_records(key, lsn - base_lsn, end - base_lsn, MIB)
            if not found.records:
                break
            for encoded in found.records:
                record, _ = decode_record(encoded, 0)
                if (record.lsn, record.epoch) != (lsn, segment.epoch):
                    raise LogDamaged(f"record {lsn} of partition {partition} has been replaced")
                lsn += 1
                yield record
    if lsn <= up_to:
        raise LogDamaged(f"record {lsn} of partition {partition} has been deleted")


def _check_next(partition: int, expected: int, actual: int) -> None:
    if expected != actual:
        raise LogDamaged(
            f"partition {partition} needs record {expected}, but the log continues at {actual}: "
            "restore a single node from a backup, or replace a node in a cluster"
        )
