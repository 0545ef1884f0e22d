"""Tests what a starting node of a cluster waits for before it is ready."""

import msgspec
import pytest
from msgspec.structs import replace
from tests.cli.sample_clusters import ONE, THREE, TWO, cluster, node, partition

from perdure.admin.metrics.readiness import readiness_blockers
from perdure.admin.problems.cluster_status import ClusterStatus, MaintenanceResults
from perdure.admin.problems.metadata_inspection import MetadataStatus
from perdure.cluster.metadata.member_status import MemberStatus
from perdure.cluster.protocol.membership import MemberState, StorageState
from perdure.core.limits import REPLICA_LAG_RECORDS_MAX


def seen_by_three(status: ClusterStatus, *members: MemberStatus) -> ClusterStatus:
    """Returns the status as node 3 sees it, with these metadata members."""
    return replace(
        status, seen_by=THREE, findings=MaintenanceResults(MetadataStatus(members=members))
    )


def blockers(status: ClusterStatus) -> list[str]:
    return [*readiness_blockers(status, {})]


FOLLOWING = MemberStatus(name="node-3", has_leader=True)


@pytest.mark.parametrize(
    "members",
    [
        (),
        (MemberStatus(name="node-1", has_leader=True),),
        (MemberStatus(name="node-3", failure="connection refused"),),
        (MemberStatus(name="node-3"),),
    ],
)
def test_node_waits_for_its_metadata_member(members: tuple[MemberStatus, ...]) -> None:
    (found,) = blockers(seen_by_three(cluster(), *members))
    assert found == "its metadata member has no leader yet"


def test_node_that_has_caught_up_is_ready() -> None:
    assert blockers(seen_by_three(cluster(), FOLLOWING)) == []
    standby = node(THREE)
    value = msgspec.structs.replace(standby.value, metadata=MemberState.STANDBY)
    seen = cluster(node(ONE), node(TWO), replace(standby, value=value))
    assert blockers(seen_by_three(seen)) == []


def test_node_waits_for_log_and_tables() -> None:
    opening = cluster(node(ONE), node(TWO), node(THREE, storage=StorageState.PROVISIONING))
    (found,) = blockers(seen_by_three(opening, FOLLOWING))
    assert found == "it doesn't store log records yet"
    behind = cluster(part=partition(lag=REPLICA_LAG_RECORDS_MAX))
    (found,) = blockers(seen_by_three(behind, FOLLOWING))
    assert found == "its tables for partition 0 are not up to date yet"
    assert blockers(seen_by_three(cluster(part=partition(None)), FOLLOWING)) == []


def _at(leader_lsn: int, own_lsn: int) -> ClusterStatus:
    part = partition(lag=leader_lsn - own_lsn)
    replicas = tuple(
        replace(each, applied_lsn=own_lsn if each.node == THREE else leader_lsn)
        for each in part.replicas
    )
    return seen_by_three(cluster(part=replace(part, replicas=replicas)), FOLLOWING)


def test_node_applies_all_that_it_missed_but_need_not_overtake_a_busy_leader() -> None:
    targets: dict[int, int] = {}
    assert [*readiness_blockers(_at(600, 0), targets)]
    assert [*readiness_blockers(_at(620, 599), targets)]
    assert not [*readiness_blockers(_at(640, 600), targets)]


def test_node_does_not_wait_for_records_that_an_unsafe_close_removed() -> None:
    targets: dict[int, int] = {}
    assert [*readiness_blockers(_at(600, 0), targets)]
    assert not [*readiness_blockers(_at(400, 400), targets)]


@pytest.mark.parametrize(("role", "waits"), [("unknown", True), ("gone", False)])
def test_node_waits_to_hear_from_a_possible_leader(role: str, waits: bool) -> None:
    part = partition(None)
    replicas = (replace(part.replicas[0], role=role), *part.replicas[1:])
    status = cluster(part=replace(part, replicas=replicas))
    assert bool(blockers(seen_by_three(status, FOLLOWING))) is waits
