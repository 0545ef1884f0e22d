"""Tests that tables spread over zones and hosts again after an outage, and leaders follow zones."""

import itertools
from collections import Counter
from collections.abc import Iterable, Sequence
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.cluster.protocol.controller_harness import ControllerHarness

from perdure.cluster.protocol import placement
from perdure.cluster.protocol.controller import (
    BALANCE_SETTLE_MS,
    MoveLeader,
    Nominate,
    SetReplicas,
    choose_successor,
)
from perdure.cluster.protocol.failure_detector import AnnouncedState
from perdure.cluster.protocol.leader_zones import leader_zones
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import NodeMeta, mark_lost
from perdure.cluster.protocol.placement import ReplicaSets, WorkerCandidate, place_replicas
from perdure.cluster.protocol.segment_chain import LeaderPolicy
from perdure.core.limits import REPLICA_REPAIR_MS

_PLACES = st.lists(
    st.tuples(st.sampled_from("abcd"), st.sampled_from("12")), min_size=1, max_size=8
)
_SETS = st.dictionaries(st.integers(0, 20), st.lists(st.integers(1, 8), max_size=5), max_size=10)
_ZONES = st.lists(st.sampled_from("abcx"), unique=True, max_size=3)


def _workers(places: Iterable[Sequence[str]]) -> list[WorkerCandidate]:
    """Returns a node for each place, such as ``a1`` for host 1 in zone a."""
    return [WorkerCandidate(NodeId(n), at[0], "".join(at)) for n, at in enumerate(places, 1)]


def _lose(workers: list[WorkerCandidate], prefix: str) -> list[WorkerCandidate]:
    return [
        replace(each, is_down=True, is_lost=True) if each.host.startswith(prefix) else each
        for each in workers
    ]


def _place_new(workers: list[WorkerCandidate], partitions: int = 12) -> ReplicaSets:
    return place_replicas(dict.fromkeys(range(partitions), ()), workers, 3)


def _zones(workers: list[WorkerCandidate], sets: ReplicaSets) -> set[str]:
    return {"".join(sorted(workers[n - 1].zone for n in nodes)) for nodes in sets.values()}


def _moved(before: ReplicaSets, after: ReplicaSets) -> int:
    return sum(len(set(after[p]) - set(before[p])) for p in after)


def _pairs(names: Iterable[str]) -> int:
    return sum(count * (count - 1) for count in Counter(names).values())


# --- Replica sets -------------------------------------------------------------------------------


@pytest.mark.smoke
@given(_SETS, _PLACES, st.integers(1, 5), _ZONES)
def test_no_other_replica_set_is_spread_better(
    current: ReplicaSets, places: list[tuple[str, str]], copies: int, preferred: list[str]
) -> None:
    workers = _workers(places)
    size = min(copies, len(workers))

    def crowding(chosen: Sequence[WorkerCandidate]) -> tuple[int, int]:
        return _pairs(each.host for each in chosen), _pairs(each.zone for each in chosen)

    best = min(map(crowding, itertools.combinations(workers, size)))
    zones = {each.zone for each in workers}
    for nodes in place_replicas(current, workers, copies, preferred).values():
        chosen = [workers[node - 1] for node in nodes]
        used = {each.zone for each in chosen}
        assert len(set(nodes)) == size
        assert len(used) == min(size, len(zones))
        assert crowding(chosen) == best
        assert used >= set([zone for zone in preferred if zone in zones][:size])


@pytest.mark.smoke
@given(
    _SETS, _PLACES, st.integers(1, 4), _ZONES, st.lists(st.integers(0, 4), min_size=8), st.data()
)
def test_placement_settles_when_applied_one_partition_at_a_time(
    current: ReplicaSets,
    places: list[tuple[str, str]],
    copies: int,
    preferred: list[str],
    health: list[int],
    data: st.DataObject,
) -> None:
    workers = [
        replace(each, is_down=state >= 3, is_lost=state == 4)
        for each, state in zip(_workers(places), health, strict=False)
    ]
    sets = {partition: tuple(nodes) for partition, nodes in current.items()}
    for _ in range(4 * len(sets) + 1):
        wanted = place_replicas(sets, workers, copies, preferred)
        assert wanted == place_replicas(sets, workers[::-1], copies, preferred)
        assert wanted == place_replicas(wanted, workers, copies, preferred)
        differing = [partition for partition in sets if sets[partition] != wanted[partition]]
        if not differing:
            return
        partition = data.draw(st.sampled_from(differing))
        assert not any(workers[n - 1].is_lost for n in {*wanted[partition]} - {*sets[partition]})
        sets[partition] = wanted[partition]
    pytest.fail("replicas keep moving")


def test_tables_return_to_a_zone_after_its_outage() -> None:
    workers = _workers(["a1", "a2", "b1", "b2", "c1", "c2"])
    during = place_replicas(_place_new(workers), _lose(workers, "c"), 3)
    assert _zones(workers, during) == {"aab", "abb"}
    still_down = [replace(each, is_lost=False) for each in _lose(workers, "c")]
    assert place_replicas(during, still_down, 3) == during
    after = place_replicas(during, workers, 3)
    assert _zones(workers, after) == {"abc"}
    assert set(Counter(itertools.chain(*after.values())).values()) == {6}
    assert _moved(during, after) <= 13


def test_lost_zone_keeps_its_tables_if_only_one_zone_is_left() -> None:
    workers = _workers(["a1", "a2", "a3", "b1", "b2", "b3"])
    during = place_replicas(_place_new(workers), _lose(workers, "b"), 3)
    assert _zones(workers, during) == {"aab"}


def test_lost_host_keeps_its_tables_unless_another_host_can_take_them() -> None:
    workers = _workers(["a1", "a1", "a2", "a2", "a3", "a3", "a4"])
    before = _place_new(workers[:6])
    assert place_replicas(before, _lose(workers[:6], "a3"), 3) == before
    after = place_replicas(before, _lose(workers, "a3"), 3)
    assert all(7 in nodes for nodes in after.values())


def test_pinned_replica_is_not_moved_for_balance() -> None:
    workers = _workers(["a1", "a2", "a3", "a4"])
    before = _place_new(workers[:3])
    after = place_replicas(before, workers, 3, pinned=dict.fromkeys(before, NodeId(2)))
    assert all(2 in nodes for nodes in after.values())
    assert _moved(before, after) == 8


@pytest.mark.long
def test_healing_a_large_uneven_cluster_takes_few_steps() -> None:
    workers = _workers(["a1"] * 16 + ["a2"] * 4 + ["b1"] * 8 + ["b2"] * 2 + ["c1"] * 6)
    during = place_replicas(_place_new(workers, 512), _lose(workers, "c"), 3)
    plan = placement._ReplicaPlan
    with patch.object(plan, "_crowding", autospec=True, side_effect=plan._crowding) as rated:
        after = place_replicas(during, workers, 3)
    assert _zones(workers, after) == {"abc"}
    assert rated.call_count < 512 * len(workers) * 8


# --- The controller -----------------------------------------------------------------------------


def _cluster(zones: str, preferred: str = "", partitions: int = 1) -> ControllerHarness:
    harness = ControllerHarness(len(zones), partitions)
    for node, zone in enumerate(zones, 1):
        harness.edit_node(node, zone=zone, leader_zones=tuple(preferred))
    return harness


def _changes(harness: ControllerHarness, after_ms: int = 0) -> list[set[int]]:
    decisions = (each for each in harness.decide(after_ms) if isinstance(each, SetReplicas))
    return [set(each.replicas.following or ()) for each in decisions]


def _moves(harness: ControllerHarness) -> dict[int, int]:
    harness.decide()
    decisions = harness.decide(BALANCE_SETTLE_MS)
    return {d.partition: d.to for d in decisions if isinstance(d, MoveLeader) and d.to != d.leader}


def test_controller_spreads_a_crowded_replica_set() -> None:
    harness = _cluster("aabc")
    harness.place(0, 1, 2, 3)
    harness.lead(0, 1)
    assert _changes(harness) == [{1, 3, 4}]


def test_nodeset_with_one_node_of_each_host_is_not_renewed() -> None:
    harness = ControllerHarness(5, 1)
    harness.cluster = replace(harness.cluster, replication=3)
    harness.edit_node(5, host="n1")
    harness.place(0, 1, 2, 3)
    harness.lead(0, 1, nodeset=(1, 2, 3, 4))
    assert harness.decide() == harness.decide(BALANCE_SETTLE_MS) == []
    harness.edit_node(5, host="")
    assert [type(each) for each in harness.decide()] == [MoveLeader]


def test_last_other_zone_is_replaced_only_once_it_is_marked_lost() -> None:
    harness = _cluster("aaab")
    harness.place(0, 1, 2, 4)
    harness.lead(0, 1, nodeset=(1, 2, 4))
    harness.receive_gossip(4, AnnouncedState.GONE)
    assert _changes(harness) == _changes(harness, REPLICA_REPAIR_MS) == []
    harness.nodes[NodeId(4)] = mark_lost(harness.nodes[NodeId(4)])
    assert _changes(harness) == [{1, 2, 3}]


def test_change_does_not_wait_for_a_lost_zone() -> None:
    harness = _cluster("aaab")
    harness.place(0, 1, 2, following=(1, 2, 4))
    harness.lead(0, 1)
    harness.receive_gossip(4, AnnouncedState.GONE)
    harness.decide()
    assert _changes(harness, REPLICA_REPAIR_MS) == [{1, 2, 3}]


def test_leaders_are_balanced_within_the_first_zone() -> None:
    harness = _cluster("bbac", "ba", partitions=4)
    for partition in range(4):
        harness.place(partition, 1 + partition % 2, 3, 4)
        harness.lead(partition, 3 + partition % 2, nodeset=(1 + partition % 2, 3, 4))
    harness.partitions[3] = replace(harness.partitions[3], policy=LeaderPolicy(is_frozen=True))
    assert _moves(harness) == {0: 1, 1: 2, 2: 1}


@pytest.mark.parametrize(("preferred", "successor"), [("bac", 1), ("bca", 3), ("xbc", 3)])
def test_partitions_of_a_dead_node_go_to_the_next_zone(preferred: str, successor: int) -> None:
    harness = _cluster("abc", preferred, partitions=4)
    for partition in range(4):
        harness.place(partition, 1, 2, 3)
        harness.lead(partition, 2)
    assert choose_successor(harness.view(), 0, NodeId(2)) == successor
    harness.receive_gossip(2, AnnouncedState.GONE)
    assert [d.node for d in harness.decide() if isinstance(d, Nominate)] == [successor] * 4


@pytest.mark.parametrize(("zones", "successor"), [("abc", 3), ("bbc", 1)])
def test_pin_falls_back_to_its_own_zone_and_then_to_the_leader_zones(
    zones: str, successor: int
) -> None:
    harness = _cluster(zones, "c")
    harness.place(0, 1, 2, 3)
    harness.lead(0, 2)
    harness.partitions[0] = replace(harness.partitions[0], policy=LeaderPolicy(NodeId(2)))
    assert _moves(harness) == {}
    assert choose_successor(harness.view(), 0, NodeId(2)) == successor


@pytest.mark.parametrize(
    ("settings", "zones"),
    [(["", ""], ""), (["", "", "ab"], "ab"), (["ab", "ba", "ba"], "ba"), (["ba", "ab"], "ba")],
)
def test_most_common_setting_applies(settings: list[str], zones: str) -> None:
    nodes = {
        NodeId(node): NodeMeta(f"n{node}", 1, 1, "", leader_zones=tuple(each))
        for node, each in reversed(list(enumerate(settings, 1)))
    }
    assert leader_zones(nodes) == tuple(zones)
