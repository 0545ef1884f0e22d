"""Segment recovery: determines where a log segment ends after its writer is gone.

Recovery first *seals* the replicas, so that they reject further appends. Only synced seals from the
segment's own replicas count, identified by both node and disk. Each replica reports its *kgt*, the
offset below which it knows that all records are committed. The segment's tail is the first offset
at or above the highest kgt that none of them holds (I-8). Finally, the records between the kgt and
the tail are copied until each is on a write quorum (I-9), unless ``RecoveryOverrides`` permits
fewer copies.

The caller feeds in responses and failures, and ``step`` returns the next action. Several nodes may
recover the same segment concurrently. They may find different tails, but each tail covers every
commit, and the compare-and-set on the chain accepts only one. Recovery has no persistent state: if
a recoverer dies, another starts over.

An unsafe close needs no quorum, because an operator has confirmed that the other disks are lost.
Instead, all ``Survivors`` must respond, and any commit that none of them has is lost.
"""

from collections.abc import Collection

import msgspec

from perdure.cluster.protocol.log_types import Member, SealOk, SegmentParams
from perdure.cluster.protocol.quorum_math import recovered_tail, rule_of
from perdure.core.invariant import invariant

_RANGE_RECORDS_MAX = 1024


class Seal(msgspec.Struct, frozen=True):
    """Tells the caller to ask ``members`` to seal the segment, so that they reject appends."""

    members: tuple[Member, ...]


class Repair(msgspec.Struct, frozen=True):
    """A range of ``count`` consecutive records to copy from one replica to another."""

    first_offset: int
    count: int
    source: Member
    target: Member


class Copy(msgspec.Struct, frozen=True):
    """Tells the caller to copy records between replicas, in any order or concurrently."""

    repairs: tuple[Repair, ...]


class Wait(msgspec.Struct, frozen=True):
    """Tells the caller to wait until one of ``members`` responds. ``reason`` is for logging."""

    reason: str
    members: tuple[Member, ...]


class Survivors(msgspec.Struct, frozen=True):
    """The replicas that remain after an operator has confirmed the loss of the others."""

    members: tuple[Member, ...]
    # Everything below this offset was committed, whether or not the survivors have it.
    tail_min: int


class RecoveryOverrides(msgspec.Struct, frozen=True):
    """Relaxations of the recovery rules, for when disks are permanently lost."""

    # Close the segment even if its last records have too few copies.
    is_degraded_allowed: bool = False
    # The replicas to use for an unsafe close, if an operator has authorized one.
    survivors: Survivors | None = None


class Recovered(msgspec.Struct, frozen=True):
    """Recovery has finished: everything below ``tail`` is committed or on a write quorum."""

    tail: int
    is_under_replicated: bool = False
    # After an unsafe close, records below this offset may be missing. It is 0 if there are no holes
    # above the kgt.
    holes_below: int = 0


Step = Seal | Copy | Wait | Recovered


class RecoveryCore:
    """The state machine of one attempt to recover a segment."""

    def __init__(self, params: SegmentParams, permissions: RecoveryOverrides) -> None:
        self._rule = rule_of(params)
        self._survivors = survivors = permissions.survivors
        self._members = params.nodeset if survivors is None else survivors.members
        self._is_degraded_allowed = permissions.is_degraded_allowed or survivors is not None
        self._replies: dict[Member, SealOk] = {}
        self._crcs: dict[int, int] = {}
        self._copies: dict[int, set[Member]] = {}
        self._unavailable: set[Member] = set()
        self._kgt = 0
        self._tail: int | None = None
        if not self._members:
            self._find_tail()

    @property
    def awaited_members(self) -> tuple[Member, ...]:
        """The replicas that haven't yet confirmed that they have sealed the segment."""
        return tuple(m for m in self._members if m not in self._replies)

    # --- Events ---------------------------------------------------------------------------------

    def on_sealed(self, reply: SealOk) -> None:
        """Handles a replica's confirmation that it has durably sealed the segment."""
        member = reply.member
        # A replacement disk knows nothing of earlier commits, so it must not count (I-22). Late
        # responses aren't needed either: the first seal quorum already covers every commit.
        if member not in self._members or self._tail is not None:
            return
        self._unavailable.discard(member)
        self._replies[member] = reply
        if self._has_enough_seals():
            self._find_tail()

    def on_repaired(self, repair: Repair) -> None:
        """Notes that ``repair`` has finished, and its target has synced the copied records."""
        for offset in range(repair.first_offset, repair.first_offset + repair.count):
            self._copies[offset].add(repair.target)
        self._unavailable.discard(repair.target)

    def on_unavailable(self, member: Member) -> None:
        """Leaves ``member`` out of further seal and copy steps, until a ``retry`` or a response."""
        self._unavailable.add(member)

    def retry(self) -> None:
        """Makes the unavailable members eligible again. Call this after the retry delay."""
        self._unavailable.clear()

    # --- The next step --------------------------------------------------------------------------

    def step(self) -> Step:
        """Returns the next action for the caller to perform."""
        if self._tail is None:
            queried = tuple(m for m in self.awaited_members if m not in self._unavailable)
            return Seal(queried) if queried else Wait("seal_quorum", self.awaited_members)
        repairs: dict[tuple[Member, Member], list[int]] = {}
        is_short = False
        previous: set[Member] | None = None
        targets: list[Member] = []
        for offset in sorted(self._copies):
            copies = self._copies[offset]
            if self._rule.is_write_quorum([member.node for member in copies]):
                continue
            sources = [m for m in self._members if m in copies - self._unavailable]
            if copies != previous:  # Adjacent offsets are usually on the same replicas.
                previous = copies
                targets, is_complete = self._targets(copies)
                is_short = is_short or not is_complete
            if not sources:
                return Wait("repair_source", tuple(m for m in self._members if m in copies))
            for target in targets:
                repairs.setdefault((sources[0], target), []).append(offset)
        if repairs:
            return Copy(tuple(_ranges(repairs)))
        # Closing the segment commits these records. With too few copies, a failure that the cluster
        # should tolerate could then lose records that have been applied (I-9).
        if is_short and not self._is_degraded_allowed:
            return Wait("repair_copies", tuple(m for m in self._members if m in self._unavailable))
        if self._survivors is not None:
            return Recovered(self._tail, True, self._holes_below(self._tail))
        return Recovered(self._tail, is_short)

    def _holes_below(self, tail: int) -> int:
        """Returns the offset just past the last hole below ``tail``, or 0 if there are no holes.

        A hole is a record that no replica has. Seal responses don't list the records known to be
        committed, so those aren't checked.
        """
        offsets = range(tail - 1, self._kgt - 1, -1)
        return next((offset + 1 for offset in offsets if offset not in self._copies), 0)

    def _has_enough_seals(self) -> bool:
        # Without a quorum, any one survivor may have the only copy of a committed record.
        if self._survivors is not None:
            return not self.awaited_members
        return self._rule.is_seal_quorum([member.node for member in self._replies])

    def _targets(self, copies: Collection[Member]) -> tuple[list[Member], bool]:
        """Chooses the repair targets for a record, given the members that already have a copy.

        Sealed members are preferred. Returns the targets, and whether copying to them would put the
        record on a write quorum.
        """
        available = [m for m in self._members if m not in copies and m not in self._unavailable]
        available.sort(key=lambda member: member not in self._replies)
        needed = self._rule.complete_quorum([m.node for m in copies], [m.node for m in available])
        if needed is None:
            return available, False
        return [member for member in available if member.node in needed], True

    def _find_tail(self) -> None:
        # Start at the highest kgt. Replicas may have skipped records below it, so a hole there
        # doesn't mark the end of the segment (I-5).
        self._kgt = max((reply.kgt for reply in self._replies.values()), default=0)
        for reply in self._replies.values():
            for offset, crc in reply.held:
                if offset < self._kgt:
                    continue
                known = self._crcs.setdefault(offset, crc)
                invariant(
                    known == crc, "an offset has one content (I-2)", offset=offset, at=reply.member
                )
                self._copies.setdefault(offset, set()).add(reply.member)
        known = self._survivors.tail_min if self._survivors is not None else 0
        # A seal quorum may share just one replica with a write quorum, so a record with a single
        # known copy may have been committed and must be kept (I-8).
        self._tail = recovered_tail(max(self._kgt, known), self._copies)
        # Commits form a prefix, so nothing beyond the first hole was committed (I-4).
        self._copies = {o: members for o, members in self._copies.items() if o < self._tail}

    def check(self, first_offset: int, crcs: Collection[int]) -> None:
        """Verifies the records to be copied against the CRCs in the seal responses."""
        for offset, crc in enumerate(crcs, first_offset):
            invariant(self._crcs[offset] == crc, "an offset has one content (I-2)", offset=offset)


def _ranges(repairs: dict[tuple[Member, Member], list[int]]) -> list[Repair]:
    ranges: list[Repair] = []
    for (source, target), offsets in repairs.items():
        first, count = offsets[0], 0
        for offset in offsets:
            if offset != first + count or count == _RANGE_RECORDS_MAX:
                ranges.append(Repair(first, count, source, target))
                first, count = offset, 0
            count += 1
        ranges.append(Repair(first, count, source, target))
    return ranges
