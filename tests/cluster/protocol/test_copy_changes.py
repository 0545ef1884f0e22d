"""The plans for changing the number of copies, and the number of failures that are survived."""

import pytest
from msgspec.structs import replace
from tests.cluster.protocol.controller_harness import ControllerHarness, node_ids

from perdure.cluster.protocol.copy_changes import Copies, plan_copies, tolerated_failures
from perdure.cluster.protocol.membership import MemberState, ZoneQuorum
from perdure.cluster.protocol.node_changes import Plan, QuorumState, Situation
from perdure.cluster.protocol.nodeset_renewal import NodesetRenewal
from perdure.cluster.protocol.segment_moves import move_segment
from perdure.core.errors import MembershipRefused

THREE = Copies(log=3)
ALL = (1, 2, 3, 4, 5)


def _grown(size: int = 5) -> ControllerHarness:
    """Returns a cluster whose metadata and only partition are on its first three nodes."""
    harness = ControllerHarness(size, 1)
    harness.place(0, 1, 2, 3)
    harness.lead(0, 1)
    for node in (1, 2, 3):
        harness.edit_node(node, metadata=MemberState.VOTER)
    return harness


def _seen(harness: ControllerHarness, *dead: int, is_automatic: bool = True) -> Situation:
    return Situation(
        view=harness.view(),
        quorum=QuorumState(is_automatic=is_automatic),
        running=frozenset(harness.nodes).difference(dead),
        dead=frozenset(node_ids(*dead)),
        now_ms=0,
    )


def test_change_is_done_once_the_voters_and_all_segments_survive_two_failures() -> None:
    harness = _grown()
    target = replace(harness.cluster, replication=3)
    assert plan_copies(_seen(harness), THREE) == Plan(cluster=target)
    harness.cluster = target
    copying = ["the logs of 1 of 1 partitions to be copied"]
    voters = frozenset(node_ids(*ALL))
    assert plan_copies(_seen(harness), THREE) == Plan(voters=voters, waiting=copying)
    for node in ALL:
        harness.edit_node(node, metadata=MemberState.VOTER)
    harness.lead(0, 1, ALL)
    assert plan_copies(_seen(harness), THREE) == Plan(waiting=copying)
    assert tolerated_failures(_seen(harness)) == 1
    meta = harness.partitions[0]
    harness.partitions[0] = move_segment(meta, meta.chain[0], meta.chain[1], 0) or meta
    assert plan_copies(_seen(harness), THREE) == Plan()
    assert [tolerated_failures(_seen(harness, *dead)) for dead in ((), (5,), (4, 5))] == [2, 1, 0]
    harness.edit_node(5, host="n4")
    assert tolerated_failures(_seen(harness)) == 1


def test_voters_that_an_operator_chose_are_left_alone() -> None:
    harness = _grown()
    harness.cluster = THREE.apply(harness.cluster)
    plan = plan_copies(_seen(harness, is_automatic=False), THREE)
    assert plan.voters is None and "voters --auto" in plan.warnings[0]


def test_lowering_warns_and_waits_for_the_tables() -> None:
    harness, fewer = _grown(), Copies(tables=1)
    assert "a single disk" in plan_copies(_seen(harness), fewer).warnings[0]
    harness.cluster = fewer.apply(harness.cluster)
    assert "the tables of 1 of 1" in plan_copies(_seen(harness), fewer).waiting[0]
    assert THREE.apply(harness.cluster).partition_replicas == 3


def test_lowering_renews_a_segment_even_if_its_rating_stays_the_same() -> None:
    harness, zones = _grown(3), ("a", "a", "b")
    for node, zone in enumerate(zones, 1):
        harness.edit_node(node, zone=zone)
    meta, renewal = harness.partitions[0], NodesetRenewal()
    cluster = replace(harness.cluster, zone_quorum=ZoneQuorum.ON)
    renewal.update(cluster, harness.nodes, lambda _: True, ())
    opened = replace(meta.chain[0], replication=3, zones=zones)
    assert renewal.is_due(0, 0, replace(meta, chain=(opened,)))


@pytest.mark.parametrize(
    ("size", "dead", "copies", "reason"),
    [
        (4, (), THREE, "need 5 machines"),
        (4, (), Copies(tables=5), "the cluster has 4"),
        (6, (6,), THREE, "start, replace or remove n6"),
        (3, (3,), Copies(tables=1), "start, replace or remove n3"),
        (3, (), Copies(log=1), "zone-quorum disable"),
    ],
)
def test_unsafe_change_is_refused(
    size: int, dead: tuple[int, ...], copies: Copies, reason: str
) -> None:
    harness = _grown(size)
    harness.cluster = replace(harness.cluster, zone_quorum=ZoneQuorum.ON)
    with pytest.raises(MembershipRefused, match=reason):
        plan_copies(_seen(harness, *dead), copies)
