"""Recovery of a segment whose writer is gone: seals replicas, finds the tail, repairs, then closes.

The caller passes responses and failures in, and ``step`` returns what to do next. Several nodes may
recover the same segment at once: each finds a tail that covers every commit, and the chain's
compare-and-set accepts one of them. Nothing is kept on disk. If a recoverer dies, another starts
over.

Invariants: only members of the nodeset with a synced seal count, identified by node and disk. The
tail is the first offset at or above the highest kgt that none of them holds (I-8). Recovery ends
only when every offset from kgt to the tail is on a write quorum (I-9), unless less is allowed.

With ``Survivors``, recovery needs no quorum: an operator confirmed that the other disks are lost.
Then all survivors must respond, and commits that none of them has are lost.
"""

from collections.abc import Collection

import msgspec

from perdure.cluster.protocol.log_types import Member, SealOk, SegmentParams
from perdure.cluster.protocol.quorum_math import recovered_tail, rule_of
from perdure.core.invariant import invariant

_RANGE_RECORDS_MAX = 1024


class Seal(msgspec.Struct, frozen=True):
    """Too few replicas are sealed: request a seal from ``members``, if necessary again."""

    members: tuple[Member, ...]


class Repair(msgspec.Struct, frozen=True):
    """Copy records ``[first_offset, first_offset + count)`` from ``source`` to ``target``."""

    first_offset: int
    count: int
    source: Member
    target: Member


class Copy(msgspec.Struct, frozen=True):
    """Repairs to make, in any order or at the same time."""

    repairs: tuple[Repair, ...]


class Wait(msgspec.Struct, frozen=True):
    """Recovery can't continue until one of ``members`` responds; ``reason`` is logged."""

    reason: str
    members: tuple[Member, ...]


class Survivors(msgspec.Struct, frozen=True):
    """All replicas that are left of a segment after an operator confirmed the loss of the others.

    Everything below ``tail_min`` was committed, whether the survivors have it or not.
    """

    members: tuple[Member, ...]
    tail_min: int


class RecoveryOverrides(msgspec.Struct, frozen=True):
    """Exceptions from the rules of recovery, because disks are lost for good.

    ``is_degraded_allowed``: close the segment although its last records have too few copies.
    ``survivors``: the replicas for an unsafe close, if an operator has permitted one.
    """

    is_degraded_allowed: bool = False
    survivors: Survivors | None = None


class Recovered(msgspec.Struct, frozen=True):
    """The result: everything below ``tail`` is committed or synced on a write quorum.

    With ``Survivors``, records below ``holes_below`` may be missing; 0 means that none above kgt
    are.
    """

    tail: int
    is_under_replicated: bool = False
    holes_below: int = 0


Step = Seal | Copy | Wait | Recovered


class RecoveryCore:
    """Recovers one segment, once."""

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
        """The required members that have not responded to the seal yet."""
        return tuple(m for m in self._members if m not in self._replies)

    # --- Events ---------------------------------------------------------------------------------

    def on_sealed(self, reply: SealOk) -> None:
        """Handles a replica's response: it is sealed, and the seal is synced."""
        member = reply.member
        if member not in self._members or self._tail is not None:
            return
        self._unavailable.discard(member)
        self._replies[member] = reply
        if self._has_enough_seals():
            self._find_tail()

    def on_repaired(self, repair: Repair) -> None:
        """Notes that the copies of a repair are synced."""
        for offset in range(repair.first_offset, repair.first_offset + repair.count):
            self._copies[offset].add(repair.target)
        self._unavailable.discard(repair.target)

    def on_unavailable(self, member: Member) -> None:
        """Excludes a member as source and target until ``retry``."""
        self._unavailable.add(member)

    def retry(self) -> None:
        """Allows requests to unavailable members again. Called after a pause."""
        self._unavailable.clear()

    # --- The next step --------------------------------------------------------------------------

    def step(self) -> Step:
        """Returns the next thing to do."""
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
            if copies != previous:  # neighbouring offsets are mostly on the same replicas
                previous = copies
                targets, is_complete = self._targets(copies)
                is_short = is_short or not is_complete
            if not sources:
                return Wait("repair_source", tuple(m for m in self._members if m in copies))
            for target in targets:
                repairs.setdefault((sources[0], target), []).append(offset)
        if repairs:
            return Copy(tuple(_ranges(repairs)))
        if is_short and not self._is_degraded_allowed:
            return Wait("repair_copies", tuple(m for m in self._members if m in self._unavailable))
        if self._survivors is not None:
            return Recovered(self._tail, True, self._holes_below(self._tail))
        return Recovered(self._tail, is_short)

    def _holes_below(self, tail: int) -> int:
        """Returns the end of the last hole above kgt, or 0. Holes below kgt aren't visible here."""
        offsets = range(tail - 1, self._kgt - 1, -1)
        return next((offset + 1 for offset in offsets if offset not in self._copies), 0)

    def _has_enough_seals(self) -> bool:
        if self._survivors is not None:
            return not self.awaited_members
        return self._rule.is_seal_quorum([member.node for member in self._replies])

    def _targets(self, copies: Collection[Member]) -> tuple[list[Member], bool]:
        """Returns the members to copy to, preferably sealed ones, and whether they are enough."""
        available = [m for m in self._members if m not in copies and m not in self._unavailable]
        available.sort(key=lambda member: member not in self._replies)
        needed = self._rule.complete_quorum([m.node for m in copies], [m.node for m in available])
        if needed is None:
            return available, False
        return [member for member in available if member.node in needed], True

    def _find_tail(self) -> None:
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
        self._tail = recovered_tail(max(self._kgt, known), self._copies)
        self._copies = {o: members for o, members in self._copies.items() if o < self._tail}

    def check(self, first_offset: int, crcs: Collection[int]) -> None:
        """Checks that records to be copied are the ones that the sealed replicas named."""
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
