"""Partition placement: decides which nodes hold each partition's tables, and which one leads.

Placement moves as little as possible, and spreads replicas over failure domains before it balances
load. It is deterministic, so every node computes the same result. Balancing stops when the nodes'
loads differ by at most one, or when no move (for leaders, no chain of moves) would improve them.
"""

from collections import deque
from collections.abc import Collection, Mapping, Sequence

import msgspec

from perdure.cluster.protocol.log_types import NodeId
from perdure.core.hashing import hash_parts

ReplicaSets = Mapping[int, tuple[NodeId, ...]]


class WorkerCandidate(msgspec.Struct, frozen=True):
    """A node that may hold a partition's tables."""

    node: NodeId
    zone: str = ""
    # If empty, the node is its own host.
    host: str = ""
    # Existing replicas are never moved to a node that is down.
    is_down: bool = False
    # True if the node has been down for so long that its replicas should be replaced.
    is_lost: bool = False


# --- Replica sets ---------------------------------------------------------------------------------


def place_replicas(
    current: ReplicaSets,
    candidates: Sequence[WorkerCandidate],
    copies: int,
    leader_zones: Sequence[str] = (),
    pinned: Mapping[int, NodeId] | None = None,
) -> dict[int, tuple[NodeId, ...]]:
    """Returns the nodes that should hold each partition's tables, given the ``current`` placement.

    Each partition gets ``copies`` nodes, or all nodes if there are fewer. Replicas are moved as
    needed to cover as many zones and hosts as possible. If there are more zones than copies, the
    ``leader_zones`` are covered first. Nodes that are lost or no longer candidates are replaced,
    and the others keep their order. A partition's ``pinned`` node is never replaced merely to
    balance load.

    As an exception, a lost node keeps its replicas if replacing it would put all copies in one
    zone, or two on one host. A replaced node deletes its tables when it returns, and they could be
    the only copy outside that zone.
    """
    usable = _without_replaceable(candidates, copies)
    return _ReplicaPlan(current, usable, copies, leader_zones, pinned or {}).place()


def _host_of(candidate: WorkerCandidate) -> tuple[str, str | NodeId]:
    return candidate.zone, candidate.host or candidate.node


def _without_replaceable(
    candidates: Sequence[WorkerCandidate], copies: int
) -> list[WorkerCandidate]:
    """Returns ``candidates`` without lost nodes, except those needed to span zones or hosts."""
    left = [candidate for candidate in candidates if not candidate.is_lost]
    zones = {candidate.zone for candidate in left}
    hosts = set(map(_host_of, left))
    lacks_zones = len(zones) == 1 and copies > 1
    lacks_hosts = len(hosts) < min(copies, len(left))
    return [
        candidate
        for candidate in candidates
        if not candidate.is_lost
        or (lacks_zones and candidate.zone not in zones)
        or (lacks_hosts and _host_of(candidate) not in hosts)
    ]


_Crowding = tuple[int, bool, bool, int, int]


class _ReplicaPlan:
    """The working state of ``place_replicas``.

    It first spreads each partition's replicas over hosts and zones, and then balances the nodes'
    loads without undoing that. Every move improves either the spread or the balance, so the
    algorithm terminates, and running it again on its result changes nothing.
    """

    def __init__(
        self,
        current: ReplicaSets,
        candidates: Sequence[WorkerCandidate],
        copies: int,
        leader_zones: Sequence[str],
        pinned: Mapping[int, NodeId],
    ) -> None:
        self._nodes = {candidate.node: candidate for candidate in candidates}
        self._host = {candidate.node: _host_of(candidate) for candidate in candidates}
        self._zone_rank = {zone: rank - len(leader_zones) for rank, zone in enumerate(leader_zones)}
        self._zone_rank[""] = 1  # a node without a zone may be in any of the others
        self._targets = [each.node for each in candidates if not (each.is_down or each.is_lost)]
        self._copies = min(copies, len(candidates))
        self._pinned = pinned
        self._sets: dict[int, list[NodeId]] = {}
        self._hosted: dict[NodeId, set[int]] = {candidate.node: set() for candidate in candidates}
        for partition in sorted(current):
            self._sets[partition] = []
            for node in dict.fromkeys(current[partition]):
                if node in self._nodes:
                    self._add(partition, node)

    def place(self) -> dict[int, tuple[NodeId, ...]]:
        for partition, nodes in self._sets.items():
            while len(nodes) > self._copies:
                self._drop(partition, self._worst_first(partition)[0])
        for partition in self._sets:
            self._fill(partition)
        best = self._best_spread()
        for partition, nodes in self._sets.items():
            while self._spread(nodes) != best and self._spread_once(partition):
                pass
        while self._balance():
            pass
        return {partition: tuple(nodes) for partition, nodes in self._sets.items()}

    def _add(self, partition: int, node: NodeId) -> None:
        self._sets[partition].append(node)
        self._hosted[node].add(partition)

    def _drop(self, partition: int, node: NodeId) -> None:
        self._sets[partition].remove(node)
        self._hosted[node].remove(partition)

    def _move(self, partition: int, source: NodeId, target: NodeId) -> None:
        nodes = self._sets[partition]
        nodes[nodes.index(source)] = target
        self._hosted[source].remove(partition)
        self._hosted[target].add(partition)

    def _load(self, node: NodeId) -> int:
        return len(self._hosted[node])

    def _crowding(self, node: NodeId, nodes: Sequence[NodeId], without: NodeId) -> _Crowding:
        """Scores how much ``node`` would share hosts and zones with ``nodes``. Lower is better.

        The node ``without`` is treated as if it weren't in ``nodes``.

        A new zone always implies a new host, so comparing hosts first never leaves a zone unused.
        """
        candidate, host = self._nodes[node], self._host[node]
        in_zone = on_host = 0
        for other in nodes:
            if other != without and self._nodes[other].zone == candidate.zone:
                in_zone += 1
                on_host += self._host[other] == host
        rank = 0 if in_zone else self._zone_rank.get(candidate.zone, 0)
        return on_host, in_zone > 0, candidate.is_lost, in_zone, rank

    def _spread(self, nodes: Sequence[NodeId]) -> list[int]:
        """Returns the total ``_crowding`` score of a replica set, regardless of its order."""
        steps = (self._crowding(node, nodes[:index], node) for index, node in enumerate(nodes))
        return [sum(column) for column in zip(*steps, strict=True)]

    def _best_spread(self) -> list[int]:
        nodes: list[NodeId] = []
        while len(nodes) < self._copies:
            others = (node for node in self._nodes if node not in nodes)
            nodes.append(min(others, key=lambda node: self._crowding(node, nodes, node)))
        return self._spread(nodes)

    def _worst_first(self, partition: int) -> list[NodeId]:
        """Returns a partition's replicas in the order in which they should be removed."""
        nodes = self._sets[partition]
        return sorted(
            nodes,
            key=lambda node: (
                self._crowding(node, nodes, node),
                self._nodes[node].is_down,
                node != self._pinned.get(partition),
                self._load(node),
                nodes.index(node),
            ),
            reverse=True,
        )

    def _rank_add(
        self, partition: int, node: NodeId, without: NodeId
    ) -> tuple[_Crowding, bool, int, int]:
        crowding = self._crowding(node, self._sets[partition], without)
        return crowding, self._nodes[node].is_down, self._load(node), hash_parts(partition, node)

    def _fill(self, partition: int) -> None:
        """Adds nodes to a partition's replica set until it has the required number of copies.

        Each new copy must go to one of the hosts with the fewest copies so far. If those hosts have
        only lost nodes to offer, the set is left incomplete rather than crowding another host.
        """
        nodes = self._sets[partition]
        while len(nodes) < self._copies:
            ranks = {n: self._rank_add(partition, n, n) for n in self._nodes if n not in nodes}
            on_host = min(ranks.values())[0][0]
            fit = [n for n in ranks if not self._nodes[n].is_lost and ranks[n][0][0] == on_host]
            if not fit:
                return
            self._add(partition, min(fit, key=ranks.__getitem__))

    def _spread_once(self, partition: int) -> bool:
        """Moves one replica to a node with a lower ``_crowding`` score. Returns True on success."""
        nodes = self._sets[partition]
        for source in self._worst_first(partition):
            ranks = {
                n: self._rank_add(partition, n, source) for n in self._targets if n not in nodes
            }
            target = min(ranks, key=ranks.__getitem__, default=None)
            if target is not None and ranks[target][0] < self._crowding(source, nodes, source):
                self._move(partition, source, target)
                return True
        return False

    def _balance(self) -> bool:
        """Moves replicas from busy nodes to nodes that hold at least two fewer.

        Returns whether any replica moved. A pair of nodes with no possible move isn't examined
        again in the same call.
        """
        stuck: set[tuple[NodeId, NodeId]] = set()
        has_moved = False
        while self._balance_once(stuck):
            has_moved = True
        return has_moved

    def _balance_once(self, stuck: set[tuple[NodeId, NodeId]]) -> bool:
        targets = sorted((self._load(node), node) for node in self._targets)
        for load, source in sorted(((self._load(n), n) for n in self._nodes), reverse=True):
            for target_load, target in targets:
                if load - target_load < 2:
                    break
                if (source, target) in stuck:
                    continue
                for partition in sorted(self._hosted[source] - self._hosted[target]):
                    if self._can_move(partition, source, target):
                        self._move(partition, source, target)
                        return True
                stuck.add((source, target))
        return False

    def _can_move(self, partition: int, source: NodeId, target: NodeId) -> bool:
        nodes = self._sets[partition]
        is_no_worse = self._crowding(target, nodes, source) <= self._crowding(source, nodes, source)
        return is_no_worse and source != self._pinned.get(partition)


# --- Leaders --------------------------------------------------------------------------------------


def place_leaders(
    candidates: ReplicaSets,
    current: Mapping[int, NodeId],
    fixed: Collection[int] = (),
) -> dict[int, NodeId]:
    """Returns a leader for each partition that has candidates, spread as evenly as possible.

    ``candidates`` are in order of preference. Leaders move only to even out a difference of at
    least two partitions between nodes. The ``fixed`` partitions aren't rebalanced.
    """
    return _LeaderPlan(candidates, current, fixed).place()


class _LeaderPlan:
    def __init__(
        self, candidates: ReplicaSets, current: Mapping[int, NodeId], fixed: Collection[int]
    ) -> None:
        self._candidates = {p: nodes for p, nodes in sorted(candidates.items()) if nodes}
        self._current = current
        self._fixed = frozenset(fixed)
        self._leaders: dict[int, NodeId] = {}
        self._led: dict[NodeId, set[int]] = {}
        for nodes in self._candidates.values():
            for node in nodes:
                self._led.setdefault(node, set())

    def place(self) -> dict[int, NodeId]:
        for partition, nodes in self._candidates.items():
            if (leader := self._current.get(partition)) in nodes:
                assert leader is not None
                self._set(partition, leader)
        for partition, nodes in self._candidates.items():
            if partition not in self._leaders:
                self._set(partition, min(nodes, key=lambda n: (len(self._led[n]), nodes.index(n))))
        while self._improve():
            pass
        return self._leaders

    def _set(self, partition: int, node: NodeId) -> None:
        before = self._leaders.get(partition)
        if before is not None:
            self._led[before].remove(partition)
        self._leaders[partition] = node
        self._led[node].add(partition)

    def _improve(self) -> bool:
        """Tries to move one partition's leadership off a busy node. Returns True on success.

        This may take a chain of moves through other nodes (an augmenting path).
        """
        least = min((len(led) for led in self._led.values()), default=0)
        for source in sorted(self._led, key=lambda node: (-len(self._led[node]), node)):
            if len(self._led[source]) - least < 2:
                return False
            if self._shift_from(source):
                return True
        return False

    def _shift_from(self, source: NodeId) -> bool:
        reached_by: dict[NodeId, tuple[int, NodeId]] = {}
        queue = deque([source])
        while queue:
            node = queue.popleft()
            for partition in sorted(self._led[node]):
                if partition in self._fixed:
                    continue
                for target in self._candidates[partition]:
                    if target == source or target in reached_by:
                        continue
                    reached_by[target] = (partition, node)
                    if len(self._led[source]) - len(self._led[target]) >= 2:
                        self._shift_along(reached_by, target)
                        return True
                    queue.append(target)
        return False

    def _shift_along(self, reached_by: Mapping[NodeId, tuple[int, NodeId]], target: NodeId) -> None:
        node = target
        while node in reached_by:
            partition, source = reached_by[node]
            self._set(partition, node)
            node = source
