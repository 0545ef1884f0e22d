"""Quorum arithmetic for the replicas of a log segment.

A *write quorum* is enough replicas to commit a record: any R of the n replicas, in at least two
zones if the segment records zones. A *seal quorum* is enough replicas to prevent further commits,
because it shares a replica with every write quorum (Howard et al., Flexible Paxos, 2016). Both are
derived from ``QuorumRule.is_write_quorum``. With ``R > n / 2``, two writers can't both commit, even
if the metadata is wrong (I-20).
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import combinations

import msgspec

from perdure.cluster.protocol.log_types import Member, NodeId, SegmentParams
from perdure.core.invariant import invariant


class QuorumRule(msgspec.Struct, frozen=True):
    """A segment's replicas, and the rule for which subsets of them can commit a record.

    Nodes passed to the methods must be distinct members of the nodeset.
    """

    nodeset: tuple[Member, ...]
    replication: int
    # Each member's zone when the segment was opened, or empty if only the number of copies matters.
    # A member without a zone counts as a copy but not as a zone, because it could be in any of
    # them.
    zones: tuple[str, ...] = ()

    @property
    def nodes(self) -> list[NodeId]:
        return [member.node for member in self.nodeset]

    def is_write_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Returns whether storing a record on these nodes is enough to commit it.

        See invariants I-4 and I-27 in ``cluster/DESIGN.md``.
        """
        if len(nodes) < self.replication:
            return False
        if not self.zones:
            return True
        placed = zip(self.nodeset, self.zones, strict=True)
        return len({zone for member, zone in placed if zone and member.node in nodes}) > 1

    def is_seal_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Returns whether ``nodes`` overlap every write quorum, so sealing them stops commits."""
        return not self.is_write_quorum([m.node for m in self.nodeset if m.node not in nodes])

    def is_count_enough(self) -> bool:
        """Returns whether every set of ``replication`` replicas is a write quorum.

        If so, callers can count acknowledgements and ignore zones. This is the case if every
        replica is in a different zone, for example.
        """
        return all(map(self.is_write_quorum, combinations(self.nodes, self.replication)))

    def complete_quorum(
        self, holders: Collection[NodeId], candidates: Sequence[NodeId]
    ) -> list[NodeId] | None:
        """Returns the candidates to add to ``holders`` to form a write quorum.

        Earlier candidates are preferred, and the result has no redundant nodes. Returns None if
        even all candidates together aren't enough.
        """
        for count in range(len(candidates) + 1):
            if self.is_write_quorum([*holders, *candidates[:count]]):
                break
        else:
            return None
        needed = list(candidates[:count])
        # Reaching a second zone may have collected more nodes of the first zone than necessary.
        for node in reversed(needed[:-1]):
            others = [other for other in needed if other != node]
            if self.is_write_quorum([*holders, *others]):
                needed = others
        return needed

    def committed_tail(self, acked_tails: Mapping[NodeId, int]) -> int:
        """Returns the offset below which all records are stored on a write quorum.

        ``acked_tails`` maps each replica to the offset after the last record that it acknowledged.
        """
        holders: list[NodeId] = []
        for node in sorted(acked_tails, key=acked_tails.__getitem__, reverse=True):
            holders.append(node)
            if self.is_write_quorum(holders):
                return acked_tails[node]
        return 0


def rule_of(params: SegmentParams) -> QuorumRule:
    return QuorumRule(params.nodeset, params.replication, params.zones)


def check_nodeset_size(nodes: int, replication: int) -> None:
    """Asserts that ``nodes / 2 < replication <= nodes``, so that write quorums always overlap."""
    invariant(
        1 <= replication <= nodes <= 2 * replication - 1,
        "a nodeset has between R and 2R - 1 replicas",
        nodes=nodes,
        replication=replication,
    )


def committed_tail(acked_tails: Iterable[int], replication: int) -> int:
    """Returns the offset below which at least ``replication`` replicas have every record.

    This is faster than ``QuorumRule.committed_tail``, but ignores zones.
    """
    ordered = sorted(acked_tails, reverse=True)
    return ordered[replication - 1] if len(ordered) >= replication else 0


def recovered_tail(kgt: int, held: Iterable[int]) -> int:
    """Returns the offset at which a recovered segment ends.

    Records below ``kgt`` are known to be committed, and ``held`` lists the offsets found on sealed
    replicas. The segment ends at the first offset from ``kgt`` onwards that isn't in ``held``.
    """
    offsets = set(held)
    tail = kgt
    while tail in offsets:
        tail += 1
    return tail


class Confirmations:
    """Counts replicas' responses to check that a leader is still current, like Raft's ReadIndex.

    Each replica is asked to confirm that the leader's segment isn't sealed. Confirmations from a
    write quorum prove that no later segment existed when the requests were sent, because a new
    leader would first have had to seal at least one of those replicas.
    """

    def __init__(self, rule: QuorumRule) -> None:
        self._rule = rule
        self._possible = {member.node for member in rule.nodeset}
        self._confirmed: set[NodeId] = set()

    def add(self, node: NodeId, is_confirmed: bool) -> None:
        """Records a replica's response. Call this at most once per replica."""
        if not is_confirmed:
            self._possible.discard(node)
        elif node in self._possible:
            self._confirmed.add(node)

    @property
    def is_confirmed(self) -> bool:
        return self._rule.is_write_quorum(self._confirmed)

    @property
    def is_refuted(self) -> bool:
        """True if the replicas that haven't failed can no longer form a write quorum."""
        return not self._rule.is_write_quorum(self._possible)
