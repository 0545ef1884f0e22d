"""Tests when the metadata moves to other voters without an operator."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import MemberState, NodeMeta, WorkerState, mark_lost
from perdure.cluster.protocol.voter_placement import (
    VOTER_REPAIR_MS,
    VOTER_RETRY_MS,
    VOTER_SETTLE_MS,
    VoterPlanner,
    VoterView,
    voters_of,
)

STEP_MS = 60_000
HOUR_MS = 3_600_000


class Cluster:
    """Nodes at places such as ``a1``, for host 1 in zone a. The first ``voters`` of them vote."""

    def __init__(self, places: str, voters: int = 3) -> None:
        self.nodes = {
            NodeId(n): NodeMeta(f"n{n}", 1, 1, f"{n:02x}", zone=at[0].strip("-"), host=at)
            for n, at in enumerate(places.split(), 1)
        }
        self.dead: set[int] = set()
        self.unfit: set[int] = set()
        self.blocked: set[int] = set()  # alive, but their members can't vote
        self.planner = VoterPlanner()
        self.now = self.quorum = 0
        self._move(set(range(1, voters + 1)))

    def edit(self, node: int, **fields: object) -> None:
        self.nodes[NodeId(node)] = replace(self.nodes[NodeId(node)], **fields)

    def run(self, ms: int = HOUR_MS) -> list[set[int]]:
        """Lets time pass, and returns the moves."""
        moves: list[set[int]] = []
        for _ in range(ms // STEP_MS):
            view = VoterView(
                quorum=self.quorum,
                nodes=self.nodes,
                states={
                    n: NodeState.DEAD if n in self.dead else NodeState.ALIVE for n in self.nodes
                },
                voting=voters_of(self.nodes) - self.dead - self.blocked,
                fit=self.nodes.keys() - self.dead - self.unfit,
            )
            if (wanted := self.planner.decide(self.now, view)) is not None:
                moves.append(set(wanted))
                self._move(moves[-1])
            self.now += STEP_MS
        return moves

    def _move(self, voters: set[int]) -> None:
        self.quorum += 1
        for node in self.nodes:
            self.edit(node, metadata=MemberState.VOTER if node in voters else MemberState.STANDBY)


def test_crowded_voters_spread_one_at_a_time() -> None:
    cluster = Cluster("a1 a2 a3 b1 c1")
    assert cluster.run(VOTER_SETTLE_MS) == []
    assert cluster.run(VOTER_SETTLE_MS) == [{1, 2, 4}]
    assert cluster.run() == [{1, 4, 5}]


@pytest.mark.parametrize(
    ("places", "voters", "moves"),
    [
        ("-1 -2 -3 -4", 3, []),
        ("a1 a2 b1 b2", 3, []),
        ("a1 b1 c1 d1", 3, []),
        ("a1 a2 a3 -1", 3, []),
        ("-1 -1 -2 -2 -3", 3, [{1, 3, 5}]),
        ("a1 a2 a3 b1 c1 b2", 5, [{1, 2, 4, 5, 6}]),
    ],
)
def test_voters_move_only_for_a_better_spread(
    places: str, voters: int, moves: list[set[int]]
) -> None:
    assert Cluster(places, voters).run() == moves


@pytest.mark.parametrize(
    ("places", "voters", "moves"),
    [
        ("a1 b1", 1, []),
        ("a1 b1 c1", 1, [{1, 2, 3}]),
        ("b1 b2 a1 a2", 1, [{1, 2, 3}]),
        ("-1 -1 -2", 1, []),
        ("-1 -2 -3 -4 -5 -6 -7", 1, [{1, 2, 3}, {1, 2, 3, 4, 5}]),
        ("a1 b1 c1 a2 a3", 3, []),
        ("a1 b1 c1 a2 a3 b2", 3, [{1, 2, 3, 4, 6}]),
    ],
)
def test_voters_grow_with_the_cluster(places: str, voters: int, moves: list[set[int]]) -> None:
    assert Cluster(places, voters).run() == moves


def test_dead_voter_is_replaced_after_a_delay() -> None:
    cluster = Cluster("a1 b1 c1 a2 c2")
    cluster.dead = {3}
    assert cluster.run(VOTER_REPAIR_MS + VOTER_SETTLE_MS) == []
    assert cluster.run() == [{1, 2, 5}]
    cluster.dead = set()
    assert cluster.run() == [{1, 2, 3, 4, 5}]


def test_voter_returns_to_its_zone_after_an_outage() -> None:
    cluster = Cluster("a1 b1 c1 a2")
    cluster.dead = {3}
    assert cluster.run() == [{1, 2, 4}]
    cluster.dead = set()
    assert cluster.run() == [{1, 2, 3}]


@pytest.mark.parametrize("places", ["a1 a2 b1 a3", "-1 -2 -3 -1"])
def test_last_other_zone_or_host_keeps_its_voter_until_marked_lost(places: str) -> None:
    cluster = Cluster(places)
    cluster.dead = {3}
    assert cluster.run() == []
    cluster.nodes[NodeId(3)] = mark_lost(cluster.nodes[NodeId(3)])
    assert cluster.run() == [{1, 2, 4}]


@pytest.mark.parametrize(
    ("dead", "unfit"), [({4}, set()), (set(), {4}), (set(), {1}), ({1, 2}, set())]
)
def test_move_needs_all_new_voters_alive_and_upgraded(dead: set[int], unfit: set[int]) -> None:
    cluster = Cluster("a1 a2 b1 c1")
    cluster.dead, cluster.unfit = dead, unfit
    assert cluster.run() == []


def test_node_that_is_draining_or_keeps_restarting_is_not_chosen() -> None:
    cluster = Cluster("a1 a2 b1 c1")
    for generation in range(2, 20):
        cluster.edit(4, generation=generation)
        assert cluster.run(VOTER_SETTLE_MS) == []
    cluster.edit(4, worker=WorkerState.DRAINING)
    assert cluster.run() == []


def test_node_that_cannot_vote_is_not_chosen_again_until_it_restarts() -> None:
    cluster = Cluster("a1 a2 b1 c1")
    cluster.blocked = {4}
    assert cluster.run() == [{1, 3, 4}, {1, 2, 3}]
    cluster.blocked = set()
    cluster.edit(4, generation=2)
    assert cluster.run() == [{1, 3, 4}]


@pytest.mark.smoke
@given(
    st.lists(st.sampled_from(["a1", "a2", "a3", "b1", "b2", "c1", "-1"]), min_size=5, max_size=9),
    st.sampled_from([1, 3, 5]),
    st.sets(st.integers(1, 9), max_size=3),
    st.sets(st.integers(1, 9), max_size=2),
)
def test_moves_end_and_always_keep_a_working_majority(
    places: list[str], size: int, dead: set[int], blocked: set[int]
) -> None:
    cluster = Cluster(" ".join(places), size)
    cluster.dead, cluster.blocked = dead, blocked
    before = set(range(1, size + 1))

    def hosts(voters: set[int]) -> int:
        return sum(count**2 for count in Counter(places[node - 1] for node in voters).values())

    for after in cluster.run():
        assert len(after) - len(before) in (0, 2)
        assert not after & dead
        assert 2 * len(after & before - blocked) > len(after) or len(before) == 1
        assert hosts(after) - len(after) <= hosts(before) - len(before)
        before = after
    assert cluster.run(VOTER_REPAIR_MS + 2 * VOTER_SETTLE_MS) == []


def test_node_that_failed_the_port_check_is_passed_over_for_a_while() -> None:
    cluster = Cluster("a1 a2 b1 c1 c2")
    cluster.planner.postpone(cluster.now, [NodeId(4)])
    assert cluster.run() == [{1, 3, 5}, {1, 2, 3, 4, 5}]
    cluster = Cluster("a1 a2 b1 c1")
    cluster.planner.postpone(cluster.now, [NodeId(4)])
    assert cluster.run(VOTER_RETRY_MS) == []
    assert cluster.run() == [{1, 3, 4}]
