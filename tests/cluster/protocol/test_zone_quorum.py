"""When a cluster commits in two zones, how its segments follow, and how it continues in one."""

import msgspec
import pytest
from msgspec.structs import replace
from tests.cluster.protocol.controller_harness import ControllerHarness

from perdure.cluster.protocol import zone_quorum
from perdure.cluster.protocol.controller import MoveLeader, SetCluster
from perdure.cluster.protocol.failure_detector import AnnouncedState
from perdure.cluster.protocol.log_types import NodeId, SealOk
from perdure.cluster.protocol.membership import ZoneQuorum, mark_lost
from perdure.cluster.protocol.nodeset_renewal import NODESET_RETRY_MS, NodesetRenewal
from perdure.cluster.protocol.segment_chain import Replicas
from perdure.cluster.protocol.segment_recovery import (
    Copy,
    Recovered,
    RecoveryCore,
    RecoveryOverrides,
    Repair,
    Seal,
    Wait,
)
from perdure.cluster.protocol.zone_quorum import ZoneQuorumState
from perdure.core.errors import MembershipRefused


def _cluster(zones: str, *, is_on: bool = False, hosts: str = "") -> ControllerHarness:
    """Returns an upgraded cluster with one letter per node for its zone; "-" is no zone."""
    harness = ControllerHarness(len(zones), partitions=1)
    harness.apply_version = 6
    for node, zone in enumerate(zones, 1):
        harness.edit_node(node, zone=zone.strip("-"), host=hosts[node - 1 : node])
        harness.receive_gossip(node)
    if is_on:
        harness.cluster = replace(harness.cluster, zone_quorum=ZoneQuorum.ON)
    return harness


def _state(harness: ControllerHarness) -> ZoneQuorumState:
    return zone_quorum.zone_quorum_state(harness.cluster, harness.nodes, harness.detector)


def _record_zones(harness: ControllerHarness, zones: str) -> None:
    meta = harness.partitions[0]
    opened = replace(meta.chain[-1], zones=tuple(zones))
    harness.partitions[0] = replace(meta, chain=(*meta.chain[:-1], opened))


@pytest.mark.parametrize(
    ("zones", "hosts", "state"),
    [
        ("abc", "", ZoneQuorumState.READY),
        ("aabb", "", ZoneQuorumState.READY),
        ("aabbc", "", ZoneQuorumState.READY),
        ("aabb-", "", ZoneQuorumState.READY),
        ("aab", "", ZoneQuorumState.AWAITS_OPT_IN),
        ("aaab", "", ZoneQuorumState.AWAITS_OPT_IN),
        ("ab-", "", ZoneQuorumState.AWAITS_OPT_IN),
        ("aabb", "xyzz", ZoneQuorumState.AWAITS_OPT_IN),
        ("aabb", "xxzz", ZoneQuorumState.READY),  # two hosts never survive the loss of one
        ("aa-", "", ZoneQuorumState.SINGLE_ZONE),
        ("---", "", ZoneQuorumState.SINGLE_ZONE),
    ],
)
def test_controller_switches_only_if_any_node_may_still_fail(
    zones: str, hosts: str, state: ZoneQuorumState
) -> None:
    harness = _cluster(zones, hosts=hosts)
    assert _state(harness) is state
    changes = [each.value for each in harness.decide() if isinstance(each, SetCluster)]
    expected = [(ZoneQuorum.ON, 2)] if state is ZoneQuorumState.READY else []
    assert [(each.zone_quorum, each.format) for each in changes] == expected


def test_switch_waits_for_nodes_that_are_down() -> None:
    harness = _cluster("aabb")
    harness.receive_gossip(4, AnnouncedState.GONE)
    assert _state(harness) is ZoneQuorumState.AWAITS_NODES


def test_single_copy_is_exempt() -> None:
    harness = _cluster("abc")
    harness.cluster = replace(harness.cluster, replication=1)
    assert _state(harness) is ZoneQuorumState.SINGLE_COPY
    with pytest.raises(MembershipRefused, match="one copy"):
        zone_quorum.enable(harness.cluster, harness.nodes, harness.detector)


def test_operator_enables_and_disables() -> None:
    harness = _cluster("aab")
    harness.cluster = zone_quorum.enable(harness.cluster, harness.nodes, harness.detector)
    assert _state(harness) is ZoneQuorumState.ON
    zone_quorum.check_drain(harness.cluster, harness.nodes, NodeId(1))
    with pytest.raises(MembershipRefused, match="only one zone"):
        zone_quorum.check_drain(harness.cluster, harness.nodes, NodeId(3))
    harness.cluster = zone_quorum.disable(harness.cluster)
    harness.edit_node(2, zone="c")
    assert zone_quorum.advance(harness.cluster, harness.nodes, harness.detector) is None
    harness = _cluster("aaa")
    with pytest.raises(MembershipRefused, match="at least two zones"):
        zone_quorum.enable(harness.cluster, harness.nodes, harness.detector)


@pytest.mark.parametrize(
    ("zones", "recorded", "is_renewed"),
    [("abc", "abc", False), ("abc", "", True), ("abd", "abc", True), ("aaa", "aab", True)],
)
def test_segment_with_outdated_zones_is_replaced_at_once(
    zones: str, recorded: str, is_renewed: bool
) -> None:
    harness = _cluster(zones, is_on=True)
    harness.place(0, 1, 2, 3)
    harness.lead(0, 1)
    _record_zones(harness, recorded)
    assert (MoveLeader(0, NodeId(1), NodeId(1), 1) in harness.decide()) == is_renewed


def test_renewal_that_changed_nothing_is_not_repeated_soon() -> None:
    harness = _cluster("-----")
    harness.place(0, 1, 2, 3)
    renewal = NodesetRenewal()
    renewal.update(harness.cluster, harness.nodes, lambda _: True, ())
    harness.lead(0, 1, (1, 4, 5))
    assert renewal.is_due(0, 0, harness.partitions[0])
    harness.lead(0, 1, (1, 2, 5))
    assert not renewal.is_due(1, 0, harness.partitions[0])
    assert renewal.is_due(1 + NODESET_RETRY_MS, 0, harness.partitions[0])
    harness.lead(0, 1, (1, 2, 3))
    assert not renewal.is_due(2 * NODESET_RETRY_MS, 0, harness.partitions[0])
    moved = replace(harness.partitions[0], replicas=Replicas((NodeId(1), NodeId(2), NodeId(4))))
    assert renewal.is_due(2 * NODESET_RETRY_MS, 0, moved)


def test_brief_outage_does_not_replace_a_replica() -> None:
    harness = _cluster("-----")
    harness.place(0, 1, 2, 3)
    harness.lead(0, 1)
    renewal = NodesetRenewal()
    for lost, is_due in (((), False), ((NodeId(3),), True)):
        renewal.update(harness.cluster, harness.nodes, lambda node: node != 3, lost)
        assert renewal.is_due(0, 0, harness.partitions[0]) == is_due


def test_recovery_repairs_the_tail_into_two_zones() -> None:
    harness = _cluster("aab")
    harness.lead(0, 1)
    _record_zones(harness, "aab")
    params = harness.partitions[0].chain[-1].params(0)
    one, two, three = params.nodeset
    core = RecoveryCore(params, RecoveryOverrides())
    core.on_sealed(SealOk(one, 0, 0, 1, 0, ((0, 7),)))
    assert core.step() == Seal((two, three))
    core.on_sealed(SealOk(two, 0, 0, 1, 0, ((0, 7),)))
    assert core.step() == Copy((Repair(0, 1, one, three),))
    core.on_unavailable(three)
    assert core.step() == Wait("repair_copies", (three,))
    core.on_repaired(Repair(0, 1, one, three))
    assert core.step() == Recovered(1)

    alone = RecoveryCore(params, RecoveryOverrides(is_degraded_allowed=True))
    alone.on_sealed(SealOk(three, 0, 0, 1, 0, ((0, 7),)))
    alone.on_unavailable(one)
    alone.on_unavailable(two)
    assert alone.step() == Recovered(1, is_under_replicated=True)


def test_zone_with_one_node_continues_with_one_copy_until_another_joins() -> None:
    harness = _cluster("baa", is_on=True)
    plan = zone_quorum.continue_in_zone(harness.cluster, harness.nodes, "b")
    assert sorted(plan.removed) == [2, 3] and plan.cluster.replication == 1
    assert all(each.is_removed and each.is_disk_lost for each in plan.removed.values())
    nodes = {**harness.nodes, **plan.removed}
    repeated = zone_quorum.continue_in_zone(plan.cluster, nodes, "b")
    assert repeated == msgspec.structs.replace(plan, removed={})
    assert zone_quorum.advance(plan.cluster, nodes, harness.detector) is None
    grown = zone_quorum.advance(plan.cluster, harness.nodes, harness.detector)
    assert grown is not None and (grown.replication, grown.full_replication) == (2, 0)


def test_continuing_is_refused_if_the_zone_may_lack_records() -> None:
    for harness, zone, words in (
        (_cluster("aabb"), "a", "is not enabled"),
        (_cluster("aabb", is_on=True), "c", "The zones are: a, b"),
        (_cluster("abc", is_on=True), "a", "only in zones b, c"),
    ):
        with pytest.raises(MembershipRefused, match=words):
            zone_quorum.continue_in_zone(harness.cluster, harness.nodes, zone)


def test_marking_a_zone_lost_does_not_make_continuing_safe() -> None:
    harness = _cluster("abc", is_on=True)
    harness.lead(0, 2)
    _record_zones(harness, "abc")
    harness.nodes[NodeId(3)] = mark_lost(harness.nodes[NodeId(3)])
    with pytest.raises(MembershipRefused, match="partition 0 may have"):
        zone_quorum.check_zone_has_log(harness.nodes, harness.partitions, "a")
    harness.lead(0, 2, (1, 2))
    _record_zones(harness, "ab")
    zone_quorum.check_zone_has_log(harness.nodes, harness.partitions, "a")
