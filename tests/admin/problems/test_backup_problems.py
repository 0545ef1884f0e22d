"""The status warns of whatever prevents a cluster's backups."""

import pytest
from msgspec.structs import replace
from tests.cli.sample_clusters import cluster

from perdure.admin.problems.backup_problems import backup_problems
from perdure.admin.problems.cluster_status import MaintenanceResults
from perdure.admin.problems.problem_types import Severity
from perdure.admin.problems.problems import problems
from perdure.cluster.protocol.failure_detector import BackupSettings
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.node.snapshots.status import NO_DISK_SPACE, PeriodicStatistics

UNSET, USUAL = BackupSettings(0, 0), BackupSettings(7, 1)


def with_settings(settings):
    status = cluster()
    pairs = zip(status.nodes, settings, strict=True)
    return replace(status, nodes=tuple(replace(n, backup_settings=each) for n, each in pairs))


@pytest.mark.parametrize("settings", [[UNSET] * 3, [USUAL] * 3, [USUAL, None, None]])
def test_equal_or_unreported_settings_are_no_problem(settings):
    assert problems(with_settings(settings)) == []


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ([UNSET, USUAL, USUAL], "snapshots.destination is not set on {0},"),
        ([UNSET, UNSET, USUAL], "snapshots.destination is not set on {0}, {1},"),
        ([BackupSettings(8, 1), USUAL, USUAL], "snapshots.destination on {0} differs"),
        ([USUAL, BackupSettings(7, 2), USUAL], "snapshots.key-file on {1} differs"),
        ([USUAL, USUAL, BackupSettings(7, 0)], "snapshots.key-file on {2} differs"),
    ],
)
def test_warning_names_the_node_and_the_setting(settings, expected):
    status = with_settings(settings)

    (problem,) = problems(status)

    assert problem.severity is Severity.WARNING
    assert expected.format(*(node.value.name for node in status.nodes)) in problem.what


def test_overdue_set_is_a_warning():
    late = PeriodicStatistics(lag_ms=90_000, interval_ms=1_000)

    (problem,) = problems(replace(cluster(), findings=MaintenanceResults(late_sets=late)))

    assert problem.severity is Severity.WARNING
    assert "a snapshot set is overdue" in problem.what


@pytest.mark.parametrize("is_required", [False, True])
def test_halted_partition_is_reported_if_it_stops_all_trimming(is_required):
    status = cluster()
    halted = replace(status.partitions[0], state=ReplicaState.BROKEN, leader=None)
    findings = MaintenanceResults(is_set_required_for_trimming=is_required)

    found = list(backup_problems(replace(status, partitions=(halted,), findings=findings)))

    assert ["no log can be trimmed" in each.what for each in found] == [True] * is_required


@pytest.mark.parametrize(
    "findings",
    [
        MaintenanceResults(snapshot_shortfall_bytes=1),
        MaintenanceResults(snapshot_failure=f"SNAP0004: {NO_DISK_SPACE} in the data directory"),
    ],
)
def test_lack_of_space_is_blamed_on_the_local_disk(findings):
    (problem,) = problems(replace(cluster(), findings=findings))

    assert problem.severity is Severity.WARNING
    assert "local disk" in problem.what + problem.advice
    assert "destination" not in problem.advice
