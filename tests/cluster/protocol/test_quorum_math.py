"""Tests the arithmetic of quorums against all subsets of replicas."""

import random
from itertools import combinations, product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.cluster.protocol.log_types import Member, NodeId, SegmentParams, Writer
from perdure.cluster.protocol.quorum_math import (
    Confirmations,
    QuorumRule,
    check_nodeset_size,
    committed_tail,
    recovered_tail,
    rule_of,
)
from perdure.core.invariant import InvariantViolation

ALLOWED = {
    (1, 1),
    (2, 2),
    (3, 2),
    (3, 3),
    (4, 3),
    (4, 4),
    (5, 3),
    (5, 4),
    (5, 5),
    (6, 4),
    (6, 5),
    (6, 6),
    (7, 4),
    (7, 5),
    (7, 6),
    (7, 7),
}


@pytest.mark.parametrize("nodes", range(8))
@pytest.mark.parametrize("replication", range(9))
def test_allowed_nodeset_sizes(nodes: int, replication: int) -> None:
    if (nodes, replication) in ALLOWED:
        check_nodeset_size(nodes, replication)
    else:
        with pytest.raises(InvariantViolation):
            check_nodeset_size(nodes, replication)


@pytest.mark.parametrize(("nodes", "replication"), sorted(ALLOWED))
def test_seal_quorums_meet_write_quorums(nodes: int, replication: int) -> None:
    rule = QuorumRule(_members(nodes), replication)
    for subset in _subsets(rule):
        assert rule.is_write_quorum(subset) == (len(subset) >= replication)
        assert rule.is_seal_quorum(subset) == (len(subset) > nodes - replication)


def _subsets(rule: QuorumRule) -> list[set[NodeId]]:
    sizes = range(len(rule.nodeset) + 1)
    return [set(each) for size in sizes for each in combinations(rule.nodes, size)]


def _draw_rule(dice: random.Random) -> QuorumRule:
    """Draws a rule with up to seven members in up to three zones; some have no zone."""
    replication = dice.randint(2, 4)
    size = dice.randint(replication, 2 * replication - 1)
    zones = ["a", "b", *dice.choices(dice.choice(("a", "ab", "abc", ["a", "b", ""])), k=size - 2)]
    dice.shuffle(zones)
    return QuorumRule(_members(size), replication, tuple(zones))


@pytest.mark.parametrize("seed", range(40))
def test_zone_quorums_intersect(seed: int) -> None:
    rule = _draw_rule(random.Random(seed))
    writes = [each for each in _subsets(rule) if rule.is_write_quorum(each)]
    assert writes
    for subset in _subsets(rule):
        assert rule.is_seal_quorum(subset) == all(subset & write for write in writes)
    # Two writers can't both commit, even if metadata is wrong (I-20).
    assert all(one & other for one in writes for other in writes)
    # Whichever zone is lost, along with the nodes without a zone, the rest has every commit (I-27).
    for lost in set(rule.zones):
        placed = zip(rule.nodes, rule.zones, strict=True)
        rest = {node for node, zone in placed if zone not in (lost, "")}
        assert rule.is_seal_quorum(rest) and all(rest & write for write in writes)


@pytest.mark.parametrize("seed", range(40))
def test_commits_repairs_and_confirmations_follow_the_rule(seed: int) -> None:
    dice = random.Random(seed)
    rule = _draw_rule(dice)
    tails = {node: dice.randrange(6) for node in rule.nodes}
    assert rule.committed_tail(tails) == max(
        min(tails[node] for node in each) for each in _subsets(rule) if rule.is_write_quorum(each)
    )
    if rule.is_count_enough():
        assert rule.committed_tail(tails) == committed_tail(tails.values(), rule.replication)

    holder, *others = dice.sample(rule.nodes, dice.randint(1, len(rule.nodes)))
    needed = rule.complete_quorum([holder], others)
    assert (needed is not None) == rule.is_write_quorum([holder, *others])
    if needed is not None:
        assert rule.is_write_quorum([holder, *needed])
        assert not any(rule.is_write_quorum({holder, *needed} - {node}) for node in needed)

    confirmations = Confirmations(rule)
    for node in rule.nodes:
        confirmations.add(node, node in others)
    assert confirmations.is_confirmed == rule.is_write_quorum(others) != confirmations.is_refuted


@pytest.mark.smoke
@given(st.lists(st.integers(0, 20), max_size=7), st.integers(1, 7))
def test_committed_tail_is_on_r_replicas(tails: list[int], replication: int) -> None:
    expected = 0
    for tail in range(21):
        if sum(acked >= tail for acked in tails) >= replication:
            expected = tail
    assert committed_tail(tails, replication) == expected


@pytest.mark.smoke
@given(st.integers(0, 10), st.sets(st.integers(0, 20)))
def test_recovered_tail_is_first_missing_offset(kgt: int, held: set[int]) -> None:
    tail = recovered_tail(kgt, held)
    assert tail >= kgt
    assert tail not in held
    assert all(offset in held for offset in range(kgt, tail))


# --- Confirmations --------------------------------------------------------------------------------


def _members(count: int) -> tuple[Member, ...]:
    return tuple(Member(NodeId(n + 1), b"%d" % n) for n in range(count))


@pytest.mark.parametrize(("nodes", "replication"), sorted(ALLOWED))
def test_confirmations_for_all_responses(nodes: int, replication: int) -> None:
    """Confirmed if R replicas confirm; refuted as soon as R can't be reached."""
    members = _members(nodes)
    for responses in product((True, False, None), repeat=nodes):
        confirmations = Confirmations(QuorumRule(members, replication))
        confirmations.add(NodeId(99), True)
        for member, response in zip(members, responses, strict=True):
            if response is not None:
                confirmations.add(member.node, response)
        assert confirmations.is_confirmed == (sum(a is True for a in responses) >= replication)
        assert confirmations.is_refuted == (sum(a is not False for a in responses) < replication)


@pytest.mark.parametrize(
    ("tails", "tail"), [([], 0), ([5], 0), ([5, 3], 3), ([1, 5, 3], 3), ([5, 1, 5], 5)]
)
def test_committed_tail_is_the_highest_that_a_quorum_has_reached(
    tails: list[int], tail: int
) -> None:
    rule = QuorumRule(_members(3), 2)
    assert committed_tail(tails, 2) == tail
    assert rule.committed_tail(dict(zip(rule.nodes, tails, strict=False))) == tail


@pytest.mark.parametrize(
    ("held", "tail"), [([], 3), ([0, 1], 3), ([4], 3), ([4, 3], 5), ([0, 3, 5], 4)]
)
def test_recovered_tail_is_the_first_hole_from_the_kgt_onwards(held: list[int], tail: int) -> None:
    assert recovered_tail(3, held) == tail


@pytest.mark.parametrize(
    ("zones", "is_enough"),
    [((), True), (("a", "b", "c"), True), (("a", "a", "b"), False), (("a", "", "b"), False)],
)
def test_counting_is_enough_only_if_any_two_copies_span_zones(
    zones: tuple[str, ...], is_enough: bool
) -> None:
    params = SegmentParams(
        partition=0,
        index=0,
        base_lsn=1,
        epoch=1,
        writer=Writer(NodeId(1), 1, 1),
        nodeset=_members(3),
        replication=2,
        zones=zones,
    )
    rule = rule_of(params)
    assert rule.is_count_enough() == rule.is_write_quorum(rule.nodes[:2]) == is_enough


def test_quorum_is_completed_with_the_earliest_useful_candidates() -> None:
    rule = QuorumRule(_members(5), 3, tuple("aaabb"))
    assert rule.complete_quorum(rule.nodes[:1], rule.nodes[1:]) == [2, 4]
    assert rule.complete_quorum(rule.nodes[:4], rule.nodes[4:]) == []
    assert rule.complete_quorum(rule.nodes[:1], rule.nodes[1:3]) is None
