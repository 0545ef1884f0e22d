"""Log placement: chooses a new segment's replicas (its *nodeset*) to maximize fault tolerance.

With a replication factor of R, a nodeset normally has 2R - 1 members, any R of which commit a
record. That may not be enough if commits must span two zones: in zones (a, a, b), nothing commits
without the only node in b. The nodeset then gets one or two more members, and R grows by one so
that it remains a majority (I-20), as in (a, a, b, b) with R = 3. The same applies to two hosts that
each run several nodes.

The partition's leader makes the choice. The controller runs the same algorithm and replaces a
segment only if the result rates higher than the current nodeset, so the replacements converge.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import IntEnum
from typing import NamedTuple

import msgspec

from perdure.cluster.protocol.log_types import Member, NodeId
from perdure.cluster.protocol.membership import Nodes
from perdure.cluster.protocol.quorum_math import QuorumRule
from perdure.core.hashing import hash_parts


class LogCandidate(msgspec.Struct, frozen=True):
    """A log server that may store new segments."""

    member: Member
    zone: str = ""
    # The number of open segments that it already stores.
    load: int = 0
    # According to the failure detector.
    is_alive: bool = True
    # If empty, the node is its own host.
    host: str = ""

    @property
    def host_key(self) -> str | NodeId:
        return self.host or self.member.node


class NodesetRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The requirements for the nodeset of a segment that ``leader`` is about to open."""

    partition: int
    leader: NodeId
    replication: int
    # Whether a commit requires two zones.
    spans_zones: bool = False
    # The nodes that hold the partition's tables.
    tables: Collection[NodeId] = ()
    # The members of the previous segment.
    previous: Collection[NodeId] = ()


class Tolerance(IntEnum):
    """The largest kind of failure domain that a segment can lose and still commit records."""

    NONE = 0
    NODE = 1
    HOST = 2
    ZONE = 3


class Rating(NamedTuple):
    """A nodeset's score, compared lexicographically. Higher is better in every field."""

    has_distinct_hosts: bool
    commits_span_hosts: bool
    tolerance_now: Tolerance
    tolerance_when_all_are_up: Tolerance
    minus_dead: int
    minus_size: int
    minus_largest_zone: int
    tables: int


def log_candidates(
    nodes: Nodes, is_alive: Callable[[NodeId], bool], load: Mapping[NodeId, int] | None = None
) -> list[LogCandidate]:
    """Returns the nodes that may store new segments."""
    load = load or {}
    return [
        LogCandidate(
            value.member(node), value.zone, load.get(node, 0), is_alive(node), value.host_name
        )
        for node, value in sorted(nodes.items())
        if value.may_store
    ]


def choose_nodeset(
    request: NodesetRequest, candidates: Sequence[LogCandidate]
) -> QuorumRule | None:
    """Chooses a new segment's replicas, and the rule for which of them form a quorum.

    Returns None if no nodeset could commit right now.

    The leader comes first. The other members are spread over hosts and zones, preferring nodes that
    hold the tables so that followers can read locally. Any remaining places go to log servers that
    are down. Without them, a segment opened while one of three nodes is restarting would have only
    two replicas, and would tolerate no failure even after the restart.
    """
    copies = request.replication
    shapes = [(2 * copies - 1, copies)]
    orders = [_order(request, candidates, prefers_zones=False)]
    has_few_hosts = 1 < len({each.host_key for each in candidates}) < 2 * copies - 1
    if request.spans_zones or has_few_hosts:
        shapes += [(2 * copies, copies + 1), (2 * copies + 1, copies + 1)]
    if has_few_hosts:
        shapes += [(size, copies) for size in range(copies + 1, 2 * copies - 1)]  # one per host
        shapes.append((copies + 1, copies + 1))  # spans hosts, however uneven they are
    if request.spans_zones:
        orders.append(_order(request, candidates, prefers_zones=True))
    usable: list[QuorumRule] = []
    for size, replication in shapes:
        for order in orders:
            chosen = order[:size]
            zones = tuple(each.zone for each in chosen) if request.spans_zones else ()
            rule = QuorumRule(tuple(each.member for each in chosen), replication, zones)
            if has_few_hosts and not _commits_span_hosts(rule, chosen):
                continue
            if rule.is_write_quorum([each.member.node for each in chosen if each.is_alive]):
                usable.append(rule)
    return max(usable, key=lambda rule: rate(rule, candidates, request.tables), default=None)


def rate(
    rule: QuorumRule, candidates: Sequence[LogCandidate], tables: Collection[NodeId]
) -> Rating:
    """Scores the fault tolerance of the replicas in ``rule``, so that nodesets can be compared.

    Replicas that are not among the ``candidates`` count as dead. Ties are broken in favour of the
    nodes in ``tables``, which hold the partition's tables.
    """
    members = [each for each in candidates if each.member in rule.nodeset]
    alive = [each for each in members if each.is_alive]
    return Rating(
        len({each.host_key for each in members}) == len(members),
        _commits_span_hosts(rule, members),
        _tolerance(rule, alive),
        _tolerance(rule, members),
        len(alive) - len(rule.nodeset),
        -len(rule.nodeset),
        -max(Counter(each.zone for each in members).values(), default=0),
        sum(each.member.node in tables for each in members),
    )


def _commits_span_hosts(rule: QuorumRule, members: Sequence[LogCandidate]) -> bool:
    return not any(
        rule.is_write_quorum([each.member.node for each in members if each.host_key == host])
        for host in {each.host_key for each in members}
    )


def _tolerance(rule: QuorumRule, members: Sequence[LogCandidate]) -> Tolerance:
    nodes = [each.member.node for each in members]

    def survives(domains: Sequence[object]) -> bool:
        return bool(domains) and all(
            rule.is_write_quorum([n for n, at in zip(nodes, domains, strict=True) if at != lost])
            for lost in set(domains)
        )

    if not survives(nodes):
        return Tolerance.NONE
    if not survives([each.host_key for each in members]):
        return Tolerance.NODE
    return Tolerance.ZONE if survives([each.zone for each in members]) else Tolerance.HOST


def _order(
    request: NodesetRequest, candidates: Sequence[LogCandidate], *, prefers_zones: bool
) -> list[LogCandidate]:
    """Ranks the candidates, best first, and returns as many as the largest nodeset could need.

    With ``prefers_zones``, a dead node in a new zone ranks above a live node in a zone that is
    already covered.
    """
    share = sum(candidate.load for candidate in candidates) / max(len(candidates), 1) + 1
    left = list(candidates)
    zones = Counter[str]()
    hosts = Counter[str | NodeId]()
    chosen: list[LogCandidate] = []

    def rank(candidate: LogCandidate) -> tuple[int, ...]:
        node, is_dead = candidate.member.node, not candidate.is_alive
        return (
            node != request.leader,
            hosts[candidate.host_key],
            is_dead and not prefers_zones,
            request.spans_zones and not candidate.zone,
            zones[candidate.zone],
            is_dead,
            node not in request.tables,
            candidate.load > share,
            node not in request.previous,
            candidate.load,
            hash_parts(request.partition, node),
        )

    while left and len(chosen) <= 2 * request.replication:
        candidate = min(left, key=rank)
        left.remove(candidate)
        zones[candidate.zone] += 1
        hosts[candidate.host_key] += 1
        chosen.append(candidate)
    return chosen
