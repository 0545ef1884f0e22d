"""Repairs a log's list of segments (its *chain*) after outdated metadata has been restored.

If a zone is lost together with most of the metadata voters, the surviving voter may have missed the
latest leader changes. The segments that those leaders opened can hold acknowledged records. Each
such record is also on a disk in the surviving zone (I-27), so these disks, the *witnesses*, know
every segment that matters.

If a witness is lost as well, it may have had the only remaining copy of a record or of a whole
segment. Nothing can prove where the log ends then, so only an unsafe close lets it continue.
"""

from collections.abc import Iterable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from perdure.cluster.protocol.log_types import Member, SegmentRef, SegmentState, Writer
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta
from perdure.core.errors import MetadataRegressed

# An upper bound on the epochs, and thus segments, that the lost metadata can have assigned since
# the copy was made. Epochs must stay below 2^24 (see OUTBOX_ERA_COUNT), which allows for 300
# restores.
_EPOCHS_SINCE = 50_000


class WitnessedSegment(msgspec.Struct, frozen=True):
    """A log segment found on the surviving disks, with the state that each of them reported."""

    ref: SegmentRef
    states: dict[Member, SegmentState]

    @property
    def has_records(self) -> bool:
        return any(state.local_tail or state.kgt for state in self.states.values())

    @property
    def closed_tail(self) -> int | None:
        """The offset at which the segment was closed, or None if no witness knows of a close."""
        tails = (state.closed_tail for state in self.states.values())
        return next((tail for tail in tails if tail is not None), None)


def mark_stale(meta: PartitionMeta, witnesses: Iterable[Member]) -> PartitionMeta:
    """Returns a partition's restored metadata, marked as possibly lacking the latest segments.

    The next leader will look for those segments on the disks in ``witnesses``. The epoch is also
    advanced by a wide margin, so that this leader outranks any leader that was recorded only in the
    lost metadata.
    """
    return replace(meta, epoch=meta.epoch + _EPOCHS_SINCE, witnesses=tuple(witnesses))


def collect_sightings(
    partition: int, responses: Mapping[Member, Iterable[SegmentState | None]]
) -> list[WitnessedSegment]:
    """Groups the witnesses' responses for ``partition`` by segment, oldest segment first."""
    sightings: dict[SegmentRef, WitnessedSegment] = {}
    for member, states in responses.items():
        for state in states:
            if state is not None and state.ref.partition == partition:
                sightings.setdefault(state.ref, WitnessedSegment(state.ref, {})).states[member] = (
                    state
                )
    return sorted(sightings.values(), key=lambda sighting: sighting.ref.segment)


def missing_segments(
    meta: PartitionMeta, sightings: Sequence[WitnessedSegment]
) -> list[WitnessedSegment]:
    """Returns the non-empty segments that exist on witnesses but are missing from the chain."""
    listed = set(map(_identity, meta.chain))
    first = meta.chain[0].index if meta.chain else 0
    return [
        sighting
        for sighting in sightings
        if sighting.has_records
        and sighting.ref.segment >= first
        and _ref_identity(sighting.ref) not in listed
    ]


def complete(
    meta: PartitionMeta,
    sightings: Sequence[WitnessedSegment],
    base_lsns: Mapping[SegmentRef, int],
    lost: Sequence[Member] = (),
) -> PartitionMeta:
    """Returns ``meta`` extended with the segments that only the surviving disks know about.

    The last of them is left open. ``base_lsns`` maps each missing segment to its first LSN, if any
    of its records could be read. The original nodesets are unknown, so each segment is assigned the
    witnesses that have it, with a rule that requires all of them for a seal. Any ``lost`` witnesses
    are added to the open segment, which can then only be closed unsafely.

    Raises:
        MetadataRegressed: A missing segment's first LSN is unknown, although no witness is lost.
    """
    completed = _append_missing(meta, sightings, base_lsns, is_witness_lost=bool(lost))
    if not lost:
        return completed
    *closed, opened = completed.chain or (
        SegmentMeta(0, meta.trim_lsn, None, 1, Writer(lost[0].node, 0, 0), (), 1),
    )
    holders = [m for s in sightings if _ref_identity(s.ref) == _identity(opened) for m in s.states]
    # With R = 1, the only seal quorum is the entire nodeset.
    opened = replace(opened, nodeset=(*holders, *lost), replication=1, zones=())
    return replace(completed, chain=(*closed, opened))


def known_tail(opened: SegmentMeta, sightings: Sequence[WitnessedSegment]) -> int | None:
    """Returns the end offset of a segment that the metadata still lists as open.

    The offset is inferred from ``sightings``, the segments found on the surviving disks. Returns
    None if it can't be inferred, in which case the segment must go through recovery.
    """
    for sighting in sightings:
        if _ref_identity(sighting.ref) == _identity(opened):
            return sighting.closed_tail
        if sighting.ref.segment == opened.index:
            return 0  # Another segment took this index, so this one was never written to.
    return None


def finish(
    meta: PartitionMeta, sightings: Sequence[WitnessedSegment], lost: Sequence[Member] = ()
) -> PartitionMeta:
    """Clears the mark set by ``mark_stale``, once the new leader has opened its own segment.

    That segment is renumbered if necessary, so that its index doesn't collide with a segment on any
    of the surviving disks.
    """
    opened = meta.chain[-1]
    index = max([opened.index, *(each.ref.segment + 1 for each in sightings)])
    if lost:
        index += _EPOCHS_SINCE  # A lost disk may return with segments that no other witness has.
    return replace(meta, chain=(*meta.chain[:-1], replace(opened, index=index)), witnesses=())


def _append_missing(
    meta: PartitionMeta,
    sightings: Sequence[WitnessedSegment],
    base_lsns: Mapping[SegmentRef, int],
    *,
    is_witness_lost: bool,
) -> PartitionMeta:
    missing = missing_segments(meta, sightings)
    if not missing:
        return meta
    sighted = {_ref_identity(each.ref): each for each in sightings}
    chain = [segment for segment in meta.chain if segment.index < missing[0].ref.segment]
    # Drop trailing segments that no witness has. They are empty, were trimmed, or come from a write
    # that the metadata never committed.
    while chain and _identity(chain[-1]) not in sighted:
        chain.pop()
    completed = meta
    for sighting in missing:
        ref = sighting.ref
        is_next = bool(chain) and chain[-1].index == ref.segment - 1
        tail = sighted[_identity(chain[-1])].closed_tail if chain else None
        end_lsn = chain[-1].base_lsn + tail if tail is not None else None
        base_lsn = base_lsns.get(ref, end_lsn if is_next else None)
        if base_lsn is None and is_witness_lost:
            continue
        if base_lsn is None:
            raise MetadataRegressed(
                f"the restored metadata lacks segment {ref.segment} of partition {ref.partition}, "
                "and the log no longer has its records: restore the cluster from its snapshots"
            )
        may_have_gap = is_witness_lost and not is_next if end_lsn is None else end_lsn < base_lsn
        if chain and not may_have_gap:
            chain[-1] = replace(chain[-1], tail_lsn=base_lsn)
        else:  # The log now starts here. Replicas that need earlier records copy tables instead.
            chain, completed = [], replace(completed, trim_lsn=base_lsn)
        holders = tuple(sighting.states)
        writer = Writer(holders[0].node, 0, ref.incarnation)  # no process has generation 0
        chain.append(SegmentMeta(ref.segment, base_lsn, None, ref.epoch, writer, holders, 1))
        completed = replace(completed, chain=tuple(chain), allowed=None)
    return completed


def _identity(segment: SegmentMeta) -> tuple[int, int, int]:
    return segment.index, segment.epoch, segment.writer.incarnation


def _ref_identity(ref: SegmentRef) -> tuple[int, int, int]:
    return ref.segment, ref.epoch, ref.incarnation
