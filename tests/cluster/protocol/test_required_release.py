"""Tests which releases a cluster admits, and what happens to a member that is too old."""

import pytest
from msgspec.structs import replace
from tests.cluster.protocol.controller_harness import ControllerHarness

from perdure.cluster.protocol.controller import SetCluster, SetNode, SetReplicas
from perdure.cluster.protocol.membership import ClusterMeta, NodeRole
from perdure.cluster.protocol.required_release import is_too_old, require

NEW = ClusterMeta(1, "c", "f", 1)


def _harness(required, release, **fields):
    """Returns a cluster whose fourth node has the given release, and no replicas yet."""
    harness = ControllerHarness(4, partitions=8)
    harness.cluster = require(harness.cluster, required)
    for partition in range(8):
        harness.place(partition, 1, 2, 3)
        harness.lead(partition, 1)
    harness.edit_node(4, software=release, **fields)
    return harness


def _decisions(harness, kind):
    return [each for each in harness.decide() if isinstance(each, kind)]


def test_releases_are_compared_by_their_minor_version():
    releases = ["0.2.0", "0.9.12", "0.10.0rc1", "0.10.1", "0.11.0", "1.0.0", ""]
    cluster = require(NEW, "0.10.0")
    assert [each for each in releases if is_too_old(each, cluster)] == ["0.2.0", "0.9.12"]
    assert not any(is_too_old(each, NEW) for each in releases)


def test_requirement_is_never_lowered():
    cluster = require(NEW, "0.10.0")
    assert require(cluster, "0.9.0") == cluster


def test_format_changes_only_when_a_rollback_is_no_longer_possible():
    assert [require(NEW, each).format for each in ("0.9.0", "0.10.0", "0.11.0")] == [1, 3, 3]


def test_standby_node_records_the_release_of_its_tables():
    harness = ControllerHarness()
    harness.edit_node(1, roles=(NodeRole.WORKER,))
    decisions = harness.core.decide(0, replace(harness.view(), tables_release="0.10.0"))
    assert decisions == [SetCluster(harness.cluster, require(harness.cluster, "0.10.0"))]


@pytest.mark.parametrize("generation", [1, 2], ids=["running", "starting"])
def test_outdated_node_loses_its_roles_before_replicas_are_placed(generation):
    harness = _harness("0.10.0", "0.9.0", generation=generation)
    (decision,) = harness.decide()
    assert (decision.node, decision.value.roles) == (4, (NodeRole.INGRESS,))
    harness.nodes[4] = decision.value
    assert not _decisions(harness, SetReplicas | SetNode)


def test_previous_release_gets_replicas_while_the_upgrade_is_held():
    assert _decisions(_harness("0.9.0", "0.9.0"), SetReplicas)


def test_node_that_exits_after_a_late_rollback_keeps_its_tables():
    harness = _harness("0.10.0", "0.9.0", generation=2)
    harness.place(0, 1, 2, 4)
    assert not _decisions(harness, SetNode)
