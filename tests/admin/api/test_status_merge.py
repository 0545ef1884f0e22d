"""Tests that every node reports the same causes, and knows when a restart is safe."""

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from tests.cli.sample_clusters import ONE, THREE, TWO, cluster, node, partition

from perdure.access.caller import Caller
from perdure.access.permissions import Grant, Permission
from perdure.admin.api.cluster.cluster_json import Cluster
from perdure.admin.api.cluster.status_merge import NodeReport, merged_status, own_report
from perdure.admin.api.http.json_types import to_document
from perdure.admin.problems.cluster_status import (
    ClusterStatus,
    MaintenanceResults,
    NodeStatus,
    Silence,
)
from perdure.admin.problems.handler_problems import HandlerFindings
from perdure.admin.problems.metadata_inspection import MetadataStatus
from perdure.admin.problems.pending_features import HeldBack
from perdure.admin.problems.restart_safety import restart_blockers
from perdure.cluster.metadata.member_status import MemberStatus
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.membership import Addresses
from perdure.engine.tables.ruleset import ServicePause


def ask_each(*views: ClusterStatus) -> Cluster:
    """Returns the status, after checking that all nodes report the same problems."""
    sent = {v.seen_by: msgspec.convert(to_document(own_report(v)), NodeReport) for v in views}
    first, *others = (
        merged_status(view, {n: report for n, report in sent.items() if n != view.seen_by})
        for view in views
    )
    assert all(other.problems == first.problems for other in others)
    return first


def test_dead_node_is_one_cause_with_the_longest_silence() -> None:
    def view(seen_by: Any, silence: Silence) -> ClusterStatus:
        dead = node(THREE, NodeState.DEAD, silence=silence)
        return replace(cluster(node(ONE), node(TWO), dead), seen_by=seen_by)

    (cause,) = ask_each(view(ONE, Silence(5_000, False)), view(TWO, Silence(790_000))).problems
    assert cause.what == "node-3 is dead: down or unreachable for 13m"
    assert cause.consequences
    assert cause.advice.count("perdure ") == 1


def test_findings_of_single_nodes_are_merged() -> None:
    failing = cluster(findings=MaintenanceResults(snapshot_failure="no bucket"))
    broken = cluster(part=partition(state=ReplicaState.BROKEN, broken_because="a bug"))
    status = ask_each(failing, replace(broken, seen_by=TWO), replace(failing, seen_by=THREE))
    assert [problem.what for problem in status.problems] == [
        "partition 0 is broken on node-2: a bug",
        "there is a problem with snapshots on node-1, node-3: no bucket",
    ]


def test_lost_log_is_reported_without_a_takeover() -> None:
    dead = (node(TWO, NodeState.DEAD), node(THREE, NodeState.DEAD))
    (cause,) = ask_each(cluster(node(ONE), *dead, part=partition(None))).problems
    assert cause.severity == "critical"
    assert "partition 0 can't be recovered without node-2, node-3" in str(cause.consequences)


def test_planned_move_is_a_note() -> None:
    status = ask_each(cluster(part=partition(None, is_moving=True)))
    assert [problem.severity for problem in status.problems] == ["note"]
    assert status.restart_blockers


@pytest.mark.parametrize(
    ("seen", "blocker"),
    [
        (cluster(), ""),
        (cluster(held_back=(HeldBack(7, ("node-2",)),)), ""),
        (cluster(findings=MaintenanceResults(snapshot_failure="no bucket")), ""),
        (cluster(node(ONE), node(TWO), node(THREE, NodeState.STOPPING)), "node-3 is stopping"),
        (cluster(part=partition(lag=5000)), "node-3 is catching up on partition 0"),
        (cluster(node(ONE), node(TWO)), "would lose the metadata quorum"),
        (cluster(conflicts=1), "a second process"),
        (
            cluster(
                findings=MaintenanceResults(
                    MetadataStatus(
                        members=(
                            MemberStatus(name="node-2", has_leader=True, broken_links=("node-3",)),
                        )
                    )
                )
            ),
            "voters node-2 and node-3 is broken",
        ),
    ],
)
def test_restart_blockers(seen: ClusterStatus, blocker: str) -> None:
    blockers = "; ".join(ask_each(seen).restart_blockers or ())
    assert blocker in blockers
    assert bool(blockers) is bool(blocker)


@pytest.mark.parametrize(("second_host", "is_safe"), [("127.0.0.1", True), ("10.0.0.2", False)])
def test_single_copies_block_a_restart_unless_there_is_one_machine(
    second_host: str, is_safe: bool
) -> None:
    def at(member: NodeStatus, address: str) -> NodeStatus:
        return replace(member, value=replace(member.value, addresses=Addresses(fabric=address)))

    seen = cluster(at(node(ONE), "127.0.0.1:5123"), at(node(TWO), f"{second_host}:5133"))
    seen = replace(seen, cluster=replace(seen.cluster, replication=1))
    assert (not restart_blockers(seen)) is is_safe


def test_node_that_does_not_respond_blocks_a_restart() -> None:
    assert "node-2 didn't respond" in str(merged_status(cluster(), {}, [TWO]).restart_blockers)


@pytest.mark.parametrize(
    ("affected", "suffix"),
    [
        ([THREE], " (reported by node-3)"),
        ([ONE, THREE], " (reported by node-1, node-3)"),
        ([ONE, TWO, THREE], ""),
    ],
)
def test_problem_names_its_nodes_unless_all_have_it(affected, suffix):
    failing = {"sources": {"postgres://node-3/outbox": "this node has no password"}}
    views = (
        replace(
            cluster(findings=MaintenanceResults(failing=failing if id in affected else {})),
            seen_by=id,
        )
        for id in (ONE, TWO, THREE)
    )
    (problem,) = ask_each(*views).problems
    assert problem.what.endswith(f"can't be read: this node has no password{suffix}")


def test_restricted_key_sees_only_the_pauses_of_its_own_services():
    pauses = dict.fromkeys(["Mail", "Mail/send", "Mailer", "Payroll/pay"], ServicePause(1))
    status = cluster(findings=MaintenanceResults(handlers=HandlerFindings(pauses=pauses)))

    def paused(viewer):
        return [each.what.split()[0] for each in merged_status(status, {}, viewer=viewer).problems]

    grant = Grant(rights=(Permission.LOOK,), services=("Mail",))
    assert paused(Caller("mail", [grant])) == ["Mail", "Mail/send"]
    assert paused(None) == list(pauses)
