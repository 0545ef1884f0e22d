"""Tests that placements are spread, balanced and stable; small ones against all alternatives."""

import itertools
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.placement import (
    WorkerCandidate,
    place_leaders,
    place_replicas,
)


def _ids(*nodes: int) -> tuple[NodeId, ...]:
    return tuple(NodeId(node) for node in nodes)


def _workers(count: int, zones: int = 0) -> list[WorkerCandidate]:
    return [
        WorkerCandidate(NodeId(n), f"z{n % zones}" if zones else "") for n in range(1, count + 1)
    ]


def _unplaced(count: int) -> dict[int, tuple[NodeId, ...]]:
    return dict.fromkeys(range(count), ())


# --- Replica sets -------------------------------------------------------------------------------


def _load(sets: Mapping[int, tuple[NodeId, ...]], candidates: list[WorkerCandidate]) -> list[int]:
    load = Counter(node for nodes in sets.values() for node in nodes)
    return [load[candidate.node] for candidate in candidates]


def _moved(
    before: Mapping[int, tuple[NodeId, ...]], after: Mapping[int, tuple[NodeId, ...]]
) -> int:
    return sum(len(set(after[p]) - set(before[p])) for p in after)


@pytest.mark.parametrize(
    ("nodes", "zones"), [(1, 0), (2, 0), (3, 0), (5, 0), (6, 3), (24, 0), (24, 4)]
)
def test_replica_sets_are_complete_and_balanced(nodes: int, zones: int) -> None:
    candidates = _workers(nodes, zones)
    sets = place_replicas(_unplaced(24), candidates, 3)
    zone = {candidate.node: candidate.zone for candidate in candidates}
    for members in sets.values():
        assert len(set(members)) == len(members) == min(3, nodes)
        if zones >= 3:
            assert len({zone[node] for node in members}) == 3
    assert max(_load(sets, candidates)) - min(_load(sets, candidates)) <= 1
    assert place_replicas(sets, candidates, 3) == sets


def test_preferred_leaders_are_spread() -> None:
    sets = place_replicas(_unplaced(60), _workers(3), 3)
    firsts = Counter(members[0] for members in sets.values())
    assert min(firsts[node] for node in _ids(1, 2, 3)) >= 10


def test_leaving_node_moves_only_its_replicas() -> None:
    before = place_replicas(_unplaced(24), _workers(6), 3)
    after = place_replicas(before, _workers(5), 3)
    assert _moved(before, after) == 12
    for partition, members in before.items():
        kept = [node for node in members if node != 6]
        assert [node for node in after[partition] if node in kept] == kept


def test_joining_node_gets_only_its_share() -> None:
    before = place_replicas(_unplaced(24), _workers(5), 3)
    after = place_replicas(before, _workers(6), 3)
    assert _moved(before, after) == 12
    assert sorted(_load(after, _workers(6))) == [12] * 6


def test_surplus_replicas_are_removed() -> None:
    sets = place_replicas({0: _ids(1, 2, 3, 4), 1: _ids(1, 1, 9)}, _workers(4), 2)
    assert all(len(members) == 2 for members in sets.values())
    assert set(sets[1]) >= {1}


@pytest.mark.smoke
@given(
    st.dictionaries(st.integers(0, 20), st.lists(st.integers(1, 9), max_size=4), max_size=16),
    st.lists(st.sampled_from("abc"), min_size=1, max_size=9),
    st.integers(1, 4),
)
@pytest.mark.slow
def test_no_single_replica_move_improves_balance(
    current: dict[int, list[int]], zones: list[str], copies: int
) -> None:
    candidates = [WorkerCandidate(NodeId(n), zone) for n, zone in enumerate(zones, 1)]
    sets = place_replicas({p: _ids(*nodes) for p, nodes in current.items()}, candidates, copies)
    load = dict(
        zip([candidate.node for candidate in candidates], _load(sets, candidates), strict=True)
    )
    zone = {candidate.node: candidate.zone for candidate in candidates}
    for members in sets.values():
        assert len(set(members)) == len(members) == min(copies, len(candidates))
        for source, target in itertools.product(members, set(load) - set(members)):
            crowds = Counter(zone[node] for node in members)
            moved = Counter(zone[target if node == source else node] for node in members)
            is_no_worse = moved[zone[target]] <= crowds[zone[source]]
            assert load[source] - load[target] < 2 or not is_no_worse
    assert place_replicas(sets, candidates, copies) == sets


@pytest.mark.smoke
@given(st.integers(1, 8), st.integers(0, 30), st.integers(1, 4), st.integers(1, 8))
def test_replicas_are_even_without_zones(
    nodes: int, partitions: int, copies: int, then: int
) -> None:
    sets = place_replicas(_unplaced(partitions), _workers(nodes), copies)
    after = place_replicas(sets, _workers(then), copies)
    load = _load(after, _workers(then))
    assert max(load) - min(load) <= 1


# --- Leaders ------------------------------------------------------------------------------------


def _squares(leaders: Mapping[int, NodeId]) -> int:
    return sum(count * count for count in Counter(leaders.values()).values())


@pytest.mark.smoke
@settings(max_examples=200)
@given(
    st.lists(st.sets(st.integers(1, 4), max_size=3), max_size=6),
    st.lists(st.integers(1, 4), min_size=6, max_size=6),
)
def test_leaders_are_optimally_balanced(replicas: list[set[int]], current: list[int]) -> None:
    candidates = {p: _ids(*sorted(nodes)) for p, nodes in enumerate(replicas)}
    leaders = place_leaders(candidates, dict(enumerate(_ids(*current))))
    assert leaders.keys() == {p for p, nodes in candidates.items() if nodes}
    assert all(leader in candidates[p] for p, leader in leaders.items())
    ways = itertools.product(*(nodes for nodes in candidates.values() if nodes))
    best = min(_squares(dict(enumerate(way))) for way in ways)
    assert _squares(leaders) == best


def test_balanced_leaders_stay() -> None:
    candidates = {p: _ids(1, 2, 3) for p in range(4)}
    current = dict(enumerate(_ids(1, 1, 2, 3)))
    assert place_leaders(candidates, current) == current
    skewed = dict(enumerate(_ids(1, 1, 1, 3)))
    placed = place_leaders(candidates, skewed)
    assert sum(placed[p] != skewed[p] for p in range(4)) == 1


def test_leaders_move_along_a_chain_of_nodes() -> None:
    candidates = {0: _ids(1, 2), 1: _ids(1, 2), 2: _ids(2, 3), 3: _ids(2, 3)}
    placed = place_leaders(candidates, dict(enumerate(_ids(1, 1, 2, 2))))
    assert sorted(Counter(placed.values()).values()) == [1, 1, 2]


def test_fixed_leaders_stay_and_count() -> None:
    candidates = {p: _ids(1, 2) for p in range(4)}
    current = dict.fromkeys(range(4), NodeId(1))
    placed = place_leaders(candidates, current, fixed={0, 1})
    assert (placed[0], placed[1], placed[2], placed[3]) == (1, 1, 2, 2)
    assert place_leaders(candidates, current, fixed=range(4)) == current


# --- Cost ---------------------------------------------------------------------------------------


def _time(decision: Callable[[], object]) -> float:
    started = time.perf_counter()
    decision()
    return time.perf_counter() - started


@pytest.mark.long
def test_placement_cost_grows_slowly() -> None:
    """``-s`` prints the measurements. The limit is ten times what a slow machine needs."""
    print("\nnodes  partitions  place  join  leave  leaders (ms)")
    for nodes, partitions in ((3, 24), (5, 24), (24, 24), (24, 100), (24, 1000), (100, 1000)):
        candidates = _workers(nodes, 3)
        sets = place_replicas(_unplaced(partitions), candidates, 3)
        skewed = {p: sorted(members)[0] for p, members in sets.items()}
        times = [
            _time(partial(place_replicas, _unplaced(partitions), candidates, 3)),
            _time(partial(place_replicas, sets, _workers(nodes + 1, 3), 3)),
            _time(partial(place_replicas, sets, _workers(nodes - 1, 3), 3)),
            _time(partial(place_leaders, sets, skewed)),
        ]
        measured = "  ".join(f"{seconds * 1000:6.1f}" for seconds in times)
        print(f"{nodes:5}  {partitions:10}  {measured}")
        assert max(times) < 10.0
