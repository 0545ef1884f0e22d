"""The log reader: reads a partition's log across segments, from any replica that has the records.

``step`` returns the next action, and the caller performs it and feeds the result back in. The
reader requests only committed records: those in a closed segment, or below the commit position
(``kgt``) that a replica has learned from the writer (I-10). It never seals a segment.

If one replica lacks a record, the reader tries another. A record that is on no replica is reported
as lost, and is never skipped (I-12).
"""

import msgspec

from perdure.cluster.protocol.log_messages import Records, TailState
from perdure.cluster.protocol.log_types import Member, SegmentKey
from perdure.cluster.protocol.segment_chain import (
    PartitionMeta,
    SegmentMeta,
    close_that_cut_off,
    segment_at,
)
from perdure.core.invariant import invariant
from perdure.storage.wal_format import Record, decode_record


class ReadChain(msgspec.Struct, frozen=True):
    """Tells the caller to read the log's list of segments from metadata, and call ``on_chain``.

    The reader either has no list yet, or its copy may be out of date.
    """


class WaitTail(msgspec.Struct, frozen=True):
    """Tells the caller to wait for new commits in ``segment``, because the reader has caught up."""

    segment: SegmentMeta


class Fetch(msgspec.Struct, frozen=True):
    """Tells the caller to read a segment's offsets ``[lower, upper)`` from replica ``source``."""

    segment: SegmentMeta
    source: Member
    lower: int
    upper: int


class WaitReplica(msgspec.Struct, frozen=True):
    """Tells the caller to retry later: no replica that may have record ``lsn`` is reachable."""

    lsn: int
    members: tuple[Member, ...]


class TrimGap(msgspec.Struct, frozen=True):
    """Reports that the records below ``lsn`` were trimmed, so the caller needs a snapshot."""

    lsn: int


class Missing(msgspec.Struct, frozen=True):
    """Reports data loss: record ``lsn`` is committed and untrimmed, but on no replica (I-12)."""

    lsn: int


class HistoryCutOff(msgspec.Struct, frozen=True):
    """Reports that reading can't continue, because the last record read is no longer in the log.

    This happens when an operator forces a segment to close before that record (an *unsafe close*).
    """

    lsn: int
    epoch: int


Step = ReadChain | WaitTail | Fetch | WaitReplica | TrimGap | Missing | HistoryCutOff


class ReaderCore:
    """The state machine for reading one partition, starting at ``next_lsn``.

    ``local_member`` is the replica to try first. ``epoch`` is the epoch of the record before
    ``next_lsn``, if known.
    """

    def __init__(
        self, partition: int, next_lsn: int, local_member: Member | None, epoch: int | None = None
    ) -> None:
        self.next_lsn = next_lsn
        self._epoch = epoch
        self._partition = partition
        self._local_member = local_member
        self._meta: PartitionMeta | None = None
        self.version = 0
        self._is_stale = True
        self._tails: dict[int, TailState] = {}
        self._empty_below: dict[Member, int] = {}  # the LSN at which each replica's hole ends
        self._unavailable: set[Member] = set()
        self._trimmed_below: int | None = None
        self._order: tuple[SegmentMeta | None, list[Member]] = (None, [])

    # --- Events ---------------------------------------------------------------------------------

    def on_chain(self, meta: PartitionMeta, version: int) -> None:
        """Updates the segment chain from the partition's register, ignoring stale versions."""
        if version < self.version:
            return
        if version > self.version:
            self.retry()  # The change may be a takeover, after which different nodes are up.
        self._meta, self.version, self._is_stale = meta, version, False
        self._tails = {s.index: self._tails[s.index] for s in meta.chain if s.index in self._tails}
        self._trimmed_below = None

    def on_tail(self, key: SegmentKey, state: TailState) -> bool:
        """Records the tail reported by a replica. Returns True if the known state changed."""
        known = self._tails.get(key[1])
        if known is None:
            self._is_stale = self._is_stale or state.is_sealed
        elif known.is_sealed >= state.is_sealed and known.kgt >= state.kgt:
            return False
        else:
            # A new seal suggests a takeover, so the chain may list a successor.
            self._is_stale = self._is_stale or state.is_sealed > known.is_sealed
            # Replicas lag by different amounts, so a report must not undo an earlier one.
            kgt, is_sealed = max(state.kgt, known.kgt), state.is_sealed or known.is_sealed
            state = TailState(kgt, is_sealed, state.closed_tail)
        self._tails[key[1]] = state
        return True

    def on_records(self, fetch: Fetch, chunk: Records | None) -> list[Record]:
        """Handles a replica's response to ``fetch``, and returns the decoded records to deliver.

        The records are consecutive, and ``next_lsn`` advances past them. Pass None as ``chunk`` if
        the replica failed to respond.
        """
        base = fetch.segment.base_lsn
        if chunk is None:
            self._unavailable.add(fetch.source)
            return []
        if not chunk.records:
            if chunk.is_trimmed:
                self._trimmed_below = base + chunk.first_offset
            else:
                self._empty_below[fetch.source] = base + chunk.first_offset
            return []
        records: list[Record] = []
        for number, encoded in enumerate(chunk.records):
            record, _ = decode_record(encoded, 0)
            lsn = base + chunk.first_offset + number
            invariant(record.lsn == lsn, "records carry their own LSN", lsn=lsn, found=record.lsn)
            invariant(
                record.epoch == fetch.segment.epoch,
                "records carry their segment's epoch (I-13)",
                lsn=lsn,
            )
            # The source may have records beyond the bound that this reader knows to be committed.
            if lsn == self.next_lsn and chunk.first_offset + number < fetch.upper:
                records.append(record)
                self.next_lsn += 1
                self._epoch = record.epoch
        if records and self._local_member is not None:
            self._unavailable.discard(self._local_member)  # Retrying the local replica is cheap.
        return records

    def has_alternative(self, fetch: Fetch) -> bool:
        """Returns whether another reachable replica might be able to serve ``fetch``."""
        others = {*fetch.segment.nodeset} - {fetch.source} - self._unavailable
        return any(self._empty_below.get(member, 0) <= self.next_lsn for member in others)

    def retry(self) -> None:
        """Forgets which replicas failed to respond, so that ``step`` considers them again.

        Call this after the retry delay.
        """
        self._unavailable.clear()

    def invalidate_chain(self) -> None:
        """Marks the cached list of segments as stale, so that ``step`` returns ``ReadChain``."""
        self._is_stale = True

    def on_tail_unchanged(self, segment: SegmentMeta) -> None:
        """Handles a timeout while waiting for new records in ``segment``.

        If the segment is sealed or no replica has reported it, the log may have continued in a new
        segment, so the next step rereads the list of segments.
        """
        state = self._tails.get(segment.index)
        if state is None or state.is_sealed:
            self._is_stale = True

    # --- The next step --------------------------------------------------------------------------

    def step(self) -> Step:
        """Returns the next action for the caller to perform."""
        meta = self._meta
        if meta is None or self._is_stale:
            return ReadChain()
        lsn = self.next_lsn
        # An unsafe close reuses LSNs. Reading on would mix the new history with the discarded one.
        if (
            meta.unsafe
            and self._epoch is not None
            and close_that_cut_off(meta, lsn - 1, self._epoch)
        ):
            return HistoryCutOff(lsn - 1, self._epoch)
        # After a single node is promoted to a cluster, its log may start in mid-segment.
        first = max(meta.chain[0].base_lsn if meta.chain else 0, meta.trim_lsn)
        if lsn < first:
            return TrimGap(first)
        if self._trimmed_below is not None and lsn < self._trimmed_below:
            return TrimGap(self._trimmed_below)
        segment = segment_at(meta, lsn)
        if segment is None:
            return ReadChain()
        upper = self._bound(segment)
        lower = lsn - segment.base_lsn
        if lower >= upper:
            return WaitTail(segment)
        return self._fetch(segment, lower, upper)

    def _bound(self, segment: SegmentMeta) -> int:
        if segment.tail_lsn is not None:
            return segment.tail_lsn - segment.base_lsn
        state = self._tails.get(segment.index)
        return state.kgt if state is not None else 0

    def _fetch(self, segment: SegmentMeta, lower: int, upper: int) -> Step:
        lsn = self.next_lsn
        ordered = self._ordered(segment)
        if not self._unavailable and not self._empty_below:
            return Fetch(segment, ordered[0], lower, upper)
        holders = [m for m in ordered if self._empty_below.get(m, 0) <= lsn]
        # Report a loss only once every replica has confirmed the hole. An unreachable replica may
        # still have the record.
        if not holders:
            return Missing(lsn)
        available = [member for member in holders if member not in self._unavailable]
        if not available:
            return WaitReplica(lsn, tuple(holders))
        # Fetch only to the end of a preferred replica's hole, and then switch back to it.
        preferred = ordered[: ordered.index(available[0])]
        ends = [
            self._empty_below[m] - segment.base_lsn for m in preferred if m not in self._unavailable
        ]
        return Fetch(segment, available[0], lower, min([upper, *ends]))

    def _ordered(self, segment: SegmentMeta) -> list[Member]:
        """Returns a segment's replicas in the order in which to try reading from them.

        The local replica comes first, then the writer's, then the others by node id. For a closed
        segment, the writer comes last instead, after the other nodes in its zone: it may have lost
        leadership because it hung, or because that zone was cut off.
        """
        if self._order[0] is segment:
            return self._order[1]
        is_closed = segment.tail_lsn is not None
        zones = dict(zip(segment.rule.nodes, segment.zones, strict=False))

        def rank(member: Member) -> tuple[bool, bool, bool, int]:
            is_remote, is_writer = member != self._local_member, member.node == segment.writer.node
            is_suspect = is_closed and zones.get(member.node) == zones.get(segment.writer.node)
            return is_remote, is_suspect, is_writer == is_closed, member.node

        self._order = segment, sorted(segment.nodeset, key=rank)
        return self._order[1]
