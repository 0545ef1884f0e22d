"""Which replicas have the right tables, by the digests in their reports."""

import pytest
from msgspec.structs import replace

from perdure.cluster.protocol.failure_detector import ReplicaReport, Role
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.table_digests import (
    ComparisonProgress,
    TablesComparison,
    compare_tables,
)


@pytest.mark.parametrize(
    ("digests", "leader", "wrong"),
    [
        ("aaa", 1, []),
        ("aab", 1, [3]),
        ("baa", 1, [1]),  # the majority counts, not the leader
        ("ab", 1, [2]),
        ("ab", 2, [1]),
        ("abc", 3, [1, 2]),
        ("aabbc", 4, [1, 2, 5]),
        ("aabbc", 5, [3, 4, 5]),  # the leader is in neither half
        ("ab", None, [2]),
    ],
)
def test_most_replicas_or_else_leader_count(
    digests: str, leader: int | None, wrong: list[int]
) -> None:
    reports = {
        NodeId(node): _report(70, ord(digest)) for node, digest in enumerate(digests, start=1)
    }
    found = compare_tables(reports, NodeId(leader) if leader is not None else None)
    right = tuple(node for node in reports if node not in wrong)
    assert found == TablesComparison(70, right, tuple(NodeId(node) for node in wrong))


def test_comparison_waits_for_all_replicas() -> None:
    one, other = NodeId(1), NodeId(2)
    assert compare_tables({}, None) is None
    assert compare_tables({one: _report(0, 0), other: _report(0, 0)}, one) is None
    assert compare_tables({one: _report(70, 5), other: _report(0, 0)}, one) is None
    assert compare_tables({one: _report(70, 5), other: _report(60, 6)}, one) is None


def _report(lsn: int, digest: int) -> ReplicaReport:
    return ReplicaReport(0, Role.FOLLOWER, 1, 100, 100, lsn, digest)


def test_progress_leaves_out_a_replica_whose_release_does_not_report_it() -> None:
    hashing = ReplicaReport(0, Role.FOLLOWER, 1, 9, 9, hashing_lsn=9)
    reports = {1: hashing, 2: replace(hashing, hashing_step=5, hashed_percent=40)}
    progress = ComparisonProgress(before=0)
    for now in (0, 100):
        progress.update(reports, now)
    assert progress.percent == 40
    assert [*progress.stalled(since=40)] == [2]
