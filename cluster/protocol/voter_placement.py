"""Automatic placement of metadata voters: decides when to change the voters, and to which nodes.

A move can't be undone once the old quorum has stopped. The voters that stay must therefore be
healthy and form a majority of the new quorum, so that the metadata remains available even if the
newcomers never vote. The only exception is growing from one voter to three. The number of voters is
never reduced automatically.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping

import msgspec

from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.log_types import NodeId, Writer
from perdure.cluster.protocol.membership import MemberState, NodeMeta, NodeRole, Nodes, WorkerState
from perdure.core.limits import METADATA_MEMBERS_MAX

# A voter counts as failed after this long without voting. Most outages are shorter.
VOTER_REPAIR_MS = 5 * 60 * 1000
# The metadata moves automatically only after the same move has been the best one for this long,
# with none of its nodes restarting. This is also the shortest time between two automatic moves.
VOTER_SETTLE_MS = 2 * 60 * 1000
# How long the controller prefers other nodes after a new voter has failed to connect to the other
# members.
VOTER_RETRY_MS = 30 * 60 * 1000


class VoterView(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster state from which ``VoterPlanner`` chooses the metadata voters.

    It is built only while the metadata is readable and no change of voters is in progress.
    """

    # The current quorum's sequence number.
    quorum: int
    nodes: Nodes
    states: Mapping[NodeId, NodeState]
    # The voters whose member process responds and knows a Raft leader.
    voting: Collection[NodeId]
    # The live nodes that run this release and have a healthy disk.
    fit: Collection[NodeId]


class VoterPlanner:
    """Proposes a new set of voters once it has been the best option for ``VOTER_SETTLE_MS``.

    The delay restarts after each change, so it also acts as a rate limit.
    """

    def __init__(self) -> None:
        self._silent_since: dict[NodeId, int] = {}
        # Processes that were alive but didn't vote, for example because a firewall blocks their
        # member's port. They aren't chosen again until they restart.
        self._unable: set[Writer] = set()
        self._postponed_until: dict[NodeId, int] = {}
        self._proposal: tuple[int, frozenset[Writer]] | None = None
        self._proposed_at = 0

    def pause(self) -> None:
        """Forgets the pending proposal, and how long each voter has been unresponsive.

        Call this whenever this node can't observe the quorum or isn't allowed to change it.
        """
        self._silent_since.clear()
        self._proposal = None

    def postpone(self, now: int, newcomers: Iterable[NodeId]) -> None:
        """Rules out ``newcomers`` as voters for ``VOTER_RETRY_MS``.

        Call this after they fail a connectivity check.
        """
        self._postponed_until |= dict.fromkeys(newcomers, now + VOTER_RETRY_MS)

    def decide(self, now: int, view: VoterView) -> frozenset[NodeId] | None:
        """Updates the pending proposal from ``view``, and returns its voters once it has settled.

        Returns None if no change is needed, or if the proposal is newer than ``VOTER_SETTLE_MS``.
        """
        target = self._choose(now, view)
        if target is None:
            self._proposal = None
            return None
        proposal = (view.quorum, frozenset(view.nodes[node].writer(node) for node in target))
        if proposal != self._proposal:
            self._proposal, self._proposed_at = proposal, now
        return target if now - self._proposed_at >= VOTER_SETTLE_MS else None

    def _choose(self, now: int, view: VoterView) -> frozenset[NodeId] | None:
        nodes, voters = view.nodes, voters_of(view.nodes)
        silent = voters.difference(view.voting)
        self._silent_since = {node: self._silent_since.get(node, now) for node in silent}
        failed = {n for n, since in self._silent_since.items() if now - since >= VOTER_REPAIR_MS}
        self._unable |= {nodes[n].writer(n) for n in failed if view.states[n] is NodeState.ALIVE}
        # Wait while any voter is in doubt, because the new quorum depends on the voters that stay.
        if not (voters - failed).issubset(view.fit) or silent != failed:
            return None
        spare = [
            node
            for node in view.fit
            if node not in voters
            and can_vote(nodes[node])
            and nodes[node].writer(node) not in self._unable
            and now >= self._postponed_until.get(node, now)
        ]
        if failed:
            return replace_voters(nodes, voters, failed, spare)
        return spread_voters(nodes, voters, spare) or grow_voters(nodes, voters, spare)


def voters_of(nodes: Nodes) -> frozenset[NodeId]:
    """Returns the metadata voters. The set is empty if the cluster uses etcd."""
    known = ((node, value) for node, value in nodes.items() if not value.is_removed)
    return frozenset(node for node, value in known if value.metadata is MemberState.VOTER)


def can_vote(value: NodeMeta) -> bool:
    """Returns whether the node is eligible as a voter and isn't leaving the cluster."""
    is_staying = not value.is_removed and value.worker is WorkerState.ACTIVE
    return is_staying and NodeRole.METADATA in value.roles and not value.is_disk_lost


def replace_voters(
    nodes: Nodes, voters: frozenset[NodeId], failed: Collection[NodeId], spare: Collection[NodeId]
) -> frozenset[NodeId] | None:
    """Returns a new set of voters in which ``spare`` nodes replace all the ``failed`` ones.

    Returns None if there are too few spares, or if the healthy voters aren't a majority. While a
    failed voter may still return with its disk, this also returns None if the change would make
    more voters share a host, or confine them all to one zone.
    """
    target = voters.difference(failed)
    if 2 * len(target) <= len(voters) or len(spare) < len(failed):
        return None
    target = _add_voters(nodes, target, spare, len(voters))
    if all(nodes[node].is_disk_lost for node in failed):
        return target
    shares_hosts = _crowding(nodes, target)[0] > _crowding(nodes, voters)[0]
    is_confined = len(_zones(nodes, target)) < min(2, len(_zones(nodes, voters)))
    return None if shares_hosts or is_confined else target


def grow_voters(
    nodes: Nodes, voters: frozenset[NodeId], spare: Collection[NodeId]
) -> frozenset[NodeId] | None:
    """Returns the voters plus two new ones, or None if that wouldn't improve fault tolerance.

    Each new voter needs its own host. If the metadata currently survives the loss of any zone, it
    must continue to do so.
    """
    target = _add_voters(nodes, voters, spare, len(voters) + 2)
    if not len(voters) + 2 == len(target) <= METADATA_MEMBERS_MAX:
        return None
    shares_hosts = _crowding(nodes, target)[0] > _crowding(nodes, voters)[0]
    is_weaker = _survives_zone(nodes, voters) and not _survives_zone(nodes, target)
    return None if shares_hosts or is_weaker else target


def voters_without(
    nodes: Nodes, leaving: Collection[NodeId], running: Collection[NodeId]
) -> frozenset[NodeId]:
    """Returns the voters with the ``leaving`` ones replaced by ``running`` nodes.

    If there aren't enough replacements, the quorum shrinks to the next lower odd size.
    """
    voters = voters_of(nodes)
    spare = [node for node in running if node not in leaving and can_vote(nodes[node])]
    target = _add_voters(nodes, voters.difference(leaving), spare, len(voters))
    if target and len(target) % 2 == 0:
        ordered = sorted(target, reverse=True)
        target -= {min(ordered, key=lambda n: (n in running, _crowding(nodes, target - {n})))}
    return target


def spread_voters(
    nodes: Nodes, voters: frozenset[NodeId], spare: Collection[NodeId]
) -> frozenset[NodeId] | None:
    """Returns the voters with one swapped for a ``spare`` node, to cover hosts and zones better.

    Returns None if no single swap is an improvement.
    """
    options = (
        voters - {old} | {new}
        for old in sorted(voters, reverse=True)
        for new in sorted(spare)
        if new not in voters
    )
    best = min(options, key=lambda option: _crowding(nodes, option), default=voters)
    return best if _crowding(nodes, best) < _crowding(nodes, voters) else None


def _add_voters(
    nodes: Nodes, voters: frozenset[NodeId], spare: Collection[NodeId], count: int
) -> frozenset[NodeId]:
    """Adds the best-placed ``spare`` nodes until there are ``count`` voters or no more spares."""
    while len(voters) < count and (options := [voters | {n} for n in sorted({*spare} - voters)]):
        voters = min(options, key=lambda option: _crowding(nodes, option))
    return voters


def _survives_zone(nodes: Nodes, voters: Collection[NodeId]) -> bool:
    return 2 * max(Counter(nodes[node].zone for node in voters).values()) < len(voters)


def _crowding(nodes: Nodes, voters: Collection[NodeId]) -> tuple[int, int]:
    """Counts the pairs of voters that share a host, and those that may share a zone."""
    values = [nodes[node] for node in voters]
    named = [value.zone for value in values if value.zone]
    unknown = _pairs([""] * len(values)) - _pairs([""] * len(named))
    return _pairs((value.zone, value.host_name) for value in values), _pairs(named) + unknown


def _pairs(domains: Iterable[object]) -> int:
    return sum(count * (count - 1) // 2 for count in Counter(domains).values())


def _zones(nodes: Nodes, voters: Collection[NodeId]) -> set[str]:
    return {nodes[node].zone for node in voters} - {""}
