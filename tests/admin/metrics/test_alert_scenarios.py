"""Alerts in deploy/prometheus: `promtool test rules` shows when each one fires.

A scenario maps series to their values in promtool's notation, in which ``5+2x3`` is ``5 7 9 11``.
There is one value per minute, which is Prometheus's default scrape interval. Each series gets all
the labels that its metric has on a real node, so a rule that joins metrics must match them.
"""

import json
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest
from tests.admin.metrics.alert_rules import alerts, recording_rules
from tests.admin.metrics.series import series_names

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool"),
]

Scenario = Mapping[str, str]

MINUTES = 480
DAY = 86400
WAITING = "perdure_service_waiting_invocations"
WORKERS = "perdure_service_processes"
UNAWAITED = "perdure_unawaited_rejections_total handler=deliver"
TASK_UNAWAITED = "perdure_django_task_unawaited_rejections_total handler=deliver task=invoice"
SET_LAG = "perdure_snapshots_set_lag_seconds"
SET_INTERVAL = "perdure_snapshots_interval_seconds"
EXPIRY = "perdure_certificate_expiry_timestamp_seconds"


def steady(value: float) -> str:
    return f"{value}+0x{MINUTES}"


def rising(per_minute: float, start: float = 0) -> str:
    return f"{start}+{per_minute}x{MINUTES}"


def jump(to: float) -> str:
    """Returns values that are 0 for ten minutes, and then stay at ``to``."""
    return f"0+0x9 {steady(to)}"


def ended(outcome: str, handler: str = "deliver", node: str = "fir") -> str:
    return f"perdure_invocations_total outcome={outcome} handler={handler} node_name={node}"


def task_ended(task: str, outcome: str) -> str:
    return f"perdure_django_tasks_total outcome={outcome} handler=deliver task={task} node_name=fir"


def backlog(batches: Mapping[int, int], start: int = 0) -> Scenario:
    """Returns the backlog of workers that finish 100 calls a minute, given the batches' minutes."""
    waiting = [start]
    for minute in range(MINUTES):
        waiting.append(max(waiting[-1] + batches.get(minute, 0) - 100, 0))
    return {WAITING: " ".join(map(str, waiting))}


def hourly(calls: int) -> dict[int, int]:
    return dict.fromkeys(range(0, MINUTES, 60), calls)


def commits(seconds: str, count: str) -> Scenario:
    """Returns a node's commit times, given their sum and count. The quantile is always slow."""
    name = "perdure_log_commit_seconds"
    return {f"{name} quantile=0.9": steady(0.8), f"{name}_sum": seconds, f"{name}_count": count}


# Rules that watch one series: the series, healthy values, and values that fire the rule.
THRESHOLDS = {
    "NodeDown": ("up job=perdure", steady(1), steady(0)),
    "NodeKeepsRestarting": ("perdure_node_generation", jump(1), rising(1)),
    "CertificateExpires": (EXPIRY, steady(30 * DAY), steady(13 * DAY)),
    "CertificateExpired": (EXPIRY, steady(13 * DAY), steady(0)),
    "SyncSlow": ("perdure_wal_sync_seconds", steady(0.01), steady(0.6)),
    "ApplyBehind": ("perdure_partition_backlog_records", steady(500), steady(20_000)),
    "SnapshotsUnsound": ("perdure_snapshots_is_sound", steady(1), steady(0)),
    "BackupBehind": ("perdure_snapshots_backup_lag_seconds", steady(2), rising(60)),
    "LogsNotCompared": ("perdure_log_verified_timestamp_seconds", steady(-DAY), steady(-4 * DAY)),
    "MetadataUnreadable": ("perdure_metadata_is_readable", steady(1), steady(0)),
    "MetadataFlapping": ("perdure_metadata_term", jump(3), rising(1)),
    "ClockWrong": ("perdure_cluster_clock_error_seconds", steady(0.1), steady(-5)),
    "ReplicaBehind": ("perdure_cluster_replica_lag_records", steady(500), steady(20_000)),
    "LeadersKeepChanging": ("perdure_cluster_partition_epoch", jump(12), rising(3)),
    "ClaimsCollide": ("perdure_cluster_claims_lost_total", jump(5), rising(6)),
    "LogNotTrimmed": ("perdure_cluster_partition_segments", steady(5), steady(300)),
    "LoopLag": ("perdure_cluster_loop_lag_seconds", steady(0.1), steady(3)),
}
# Rules that fire once their series is no longer 0.
MUST_BE_ZERO = {
    "PartitionHalted": "perdure_partitions_halted",
    "DiskFull": "perdure_wal_is_full",
    "SnapshotsLowOnDisk": "perdure_disk_snapshot_shortfall_bytes",
    "WorkerFrozen": "perdure_worker_problems problem=frozen",
    "WorkerCrashLoop": "perdure_worker_problems problem=crash_loop",
    "StepsAbandoned": "perdure_worker_problems problem=abandoned_steps",
    "WorkerSlotsBlocked": "perdure_worker_problems problem=blocked_slots",
    "StickyHostMissing": "perdure_worker_problems problem=missing_host",
    "WorkStalled": "perdure_stalled_queues",
    "NewVersionFailing": "perdure_version_failing_handlers",
    "InvocationsKeepFailing": "perdure_invoker_failing",
    "InvocationsPaused": "perdure_invocations_paused",
    "SagaIncomplete": "perdure_incomplete_sagas_total",
    "CodeDoesNotFit": "perdure_invoker_misfits",
    "LogBackedUp": "perdure_log_waiting_proposals",
    "ClusterCritical": "perdure_cluster_problems severity=critical",
    "ClusterWarning": "perdure_cluster_problems severity=warning",
    "ZoneOrHostDown": "perdure_cluster_domain_is_down",
    "DataInOneZoneOrHost": "perdure_cluster_domain_risk impact=data_loss",
    "SinglePointOfFailure": "perdure_cluster_domain_risk impact=outage",
    "PartitionWithoutLeader": "perdure_cluster_partitions_without_leader",
    "RecoveryWaiting": "perdure_cluster_partitions_waiting",
    "PartitionBroken": "perdure_cluster_partitions_broken",
    "PinConflict": "perdure_cluster_pin_conflicts_total",
    "IdentityConflict": "perdure_cluster_identity_conflicts_total",
    "ReplicasDiffer": "perdure_log_diverging_records",
    "TablesDiffer": "perdure_cluster_tables_differing",
    "RecordsMissing": "perdure_log_missing_records",
    "NodesRefuseEachOther": "perdure_fabric_refusals",
    "LinkBroken": "perdure_fabric_link_is_broken",
    "NodeIsolated": "perdure_cluster_is_isolated",
}
THRESHOLDS |= {rule: (series, steady(0), jump(1)) for rule, series in MUST_BE_ZERO.items()}

FIRING: dict[tuple[str, str], Scenario] = {
    **{(rule, "unhealthy"): {series: bad} for rule, (series, _, bad) in THRESHOLDS.items()},
    ("FailureRateHigh", "ten jobs fail"): {ended("failed"): jump(10)},
    ("FailureRateHigh", "a tenth miss their deadline"): {
        ended("timed_out"): rising(10),
        ended("succeeded"): rising(90),
    },
    ("FailureRateHigh", "another handler is busy and healthy"): {
        ended("failed"): jump(10),
        ended("succeeded", handler="track"): rising(10_000),
    },
    ("FailureRateHigh", "failures are spread over nodes"): {
        ended("failed", node=node): jump(2) for node in ("fir", "oak", "elm")
    },
    ("FailureRateHigh", "another task is busy and healthy"): {
        task_ended("invoice", "failed"): rising(1),
        task_ended("thumbnail", "succeeded"): rising(1000),
        ended("failed"): rising(1),
        ended("succeeded"): rising(1000),
    },
    ("FailureRateHigh", "a task's first runs fail between two scrapes"): {
        task_ended("invoice", "failed"): f"_x30 {steady(8)}",
        ended("failed"): f"0+0x29 {steady(8)}",
        ended("succeeded"): rising(1000),
    },
    ("FailureRateHigh", "a task fails as often as it had before a restart"): {
        task_ended("invoice", "failed"): f"8+0x29 stale _x4 {steady(8)}",
        ended("failed"): f"8+0x29 0+0x4 {steady(8)}",
        ended("succeeded"): rising(1000),
    },
    ("RejectionRateHigh", "a task's first runs are rejected between two scrapes"): {
        TASK_UNAWAITED: f"_x30 {steady(8)}",
        task_ended("invoice", "rejected"): f"_x30 {steady(8)}",
        UNAWAITED: f"0+0x29 {steady(8)}",
        ended("rejected"): f"0+0x29 {steady(8)}",
        ended("succeeded"): rising(1000),
    },
    ("FailureRateHigh", "failures are spread over tasks"): {
        **{task_ended(task, "failed"): jump(2) for task in ("invoice", "thumbnail", "export")},
        ended("failed"): jump(6),
    },
    ("RejectionRateHigh", "a job is rejected every minute"): {
        UNAWAITED: rising(1),
        ended("rejected"): rising(1),
    },
    ("RejectionRateHigh", "a few sends still succeed"): {
        UNAWAITED: rising(95),
        ended("rejected"): rising(95),
        ended("succeeded"): rising(5),
    },
    ("RejectionRateHigh", "another task is busy and healthy"): {
        TASK_UNAWAITED: rising(1),
        task_ended("invoice", "rejected"): rising(1),
        task_ended("thumbnail", "succeeded"): rising(1000),
        UNAWAITED: rising(1),
        ended("rejected"): rising(1),
        ended("succeeded"): rising(1000),
    },
    ("BacklogGrowing", "hourly batches pile up"): backlog(hourly(12_000)),
    ("BacklogGrowing", "hourly batches pile up slowly"): backlog(hourly(6200)),
    ("BacklogGrowing", "hourly batches start at irregular times"): backlog(
        {minute + minute // 60 % 2 * 10: calls for minute, calls in hourly(9000).items()}
    ),
    ("BacklogGrowing", "hourly batches pile up as nodes take turns"): {
        f"{WAITING} node_name={node}": " ".join(
            value if minute // 40 % 2 == turn else "0"
            for minute, value in enumerate(backlog(hourly(12_000))[WAITING].split())
        )
        for turn, node in enumerate(("fir", "oak"))
    },
    ("ServiceWithoutProcess", "a call waits"): {WORKERS: steady(0), WAITING: jump(1)},
    ("BacklogGrowing", "steady growth"): {WAITING: rising(180, start=400)},
    ("BacklogGrowing", "growth with dips"): {
        WAITING: " ".join(str(20 * minute + 90 * (minute % 3)) for minute in range(MINUTES))
    },
    ("BacklogGrowing", "the backlog moves to another node"): {
        f"{WAITING} node_name=fir": "1000+50x39 0+0x40",
        f"{WAITING} node_name=oak": "0+0x39 3000+50x40",
    },
    ("ClusterMissing", "one of two clusters vanishes"): {
        "perdure_build_info cluster_name=east": "1+0x9 stale",
        "perdure_build_info cluster_name=west": steady(1),
    },
    ("CommitSlow", "all commits are slow"): commits(rising(80), rising(100)),
    ("CommitSlow", "an eighth of the commits are slow"): commits(rising(10), rising(100)),
    ("SnapshotsOld", "periodic"): {SET_LAG: steady(2000), SET_INTERVAL: steady(600)},
    ("SnapshotsOld", "on demand"): {SET_LAG: steady(DAY), SET_INTERVAL: steady(0)},
    ("TablesDiffer", "already replaced"): {"perdure_cluster_tables_replaced_total": jump(1)},
    ("MetadataPlaceAway", "one of three"): {
        "perdure_metadata_places": steady(3),
        "perdure_metadata_places_reached": steady(2),
    },
    ("NodeUnreachable", "one of two"): {
        "perdure_fabric_members": steady(2),
        "perdure_fabric_sessions": steady(1),
    },
    ("LogNotTrimmed", "old records"): {
        "perdure_cluster_partition_trim_floor_age_seconds": steady(2 * DAY),
        "perdure_cluster_partition_held_records": steady(5000),
    },
}

QUIET: dict[tuple[str, str], Scenario] = {
    **{(rule, "healthy"): {series: good} for rule, (series, good, _) in THRESHOLDS.items()},
    ("FailureRateHigh", "no calls"): {ended("failed"): steady(0), ended("succeeded"): steady(0)},
    ("FailureRateHigh", "too few failures"): {ended("failed"): jump(4)},
    ("FailureRateHigh", "too small a share"): {
        ended("failed"): rising(10),
        ended("succeeded"): rising(990),
    },
    ("FailureRateHigh", "4xx answers and cancellations"): {
        ended("failed"): steady(0),
        **{ended(outcome): rising(100) for outcome in ("rejected", "canceled", "killed")},
    },
    ("FailureRateHigh", "a restart resets old failures"): {ended("failed"): "500+0x30 0+0x60"},
    ("FailureRateHigh", "scrapes resume long after a task has failed"): {
        task_ended("invoice", "failed"): f"8+0x9 _x30 {steady(8)}",
        ended("failed"): f"8+0x9 _x30 {steady(8)}",
    },
    ("FailureRateHigh", "a task fails occasionally"): {
        task_ended("invoice", "failed"): rising(1),
        task_ended("invoice", "succeeded"): rising(99),
    },
    ("RejectionRateHigh", "some cards are declined"): {
        UNAWAITED: rising(60),
        ended("rejected"): rising(60),
        ended("succeeded"): rising(40),
    },
    ("RejectionRateHigh", "callers receive the errors"): {
        UNAWAITED: rising(1),
        ended("rejected"): rising(100),
    },
    ("RejectionRateHigh", "too few rejections"): {UNAWAITED: jump(4), ended("rejected"): jump(4)},
    ("ClusterWarning", "only a note"): {"perdure_cluster_problems severity=note": steady(1)},
    ("SyncSlow", "one slow sync before an idle night"): {
        "perdure_wal_sync_seconds": f"0.001+0x9 0.6 0.6 {steady(0)}"
    },
    ("CommitSlow", "slow commits before an idle night"): commits(jump(80), jump(100)),
    ("CommitSlow", "slow commits before a few fast ones"): commits(
        f"0 {rising(0.002, start=80)}", f"0 {rising(1, start=100)}"
    ),
    ("ServiceWithoutProcess", "renamed"): {
        f"{WORKERS} service=Old": steady(0),
        f"{WAITING} service=Old": steady(0),
        f"{WORKERS} service=New": steady(1),
        f"{WAITING} service=New": steady(50),
    },
    ("ServiceWithoutProcess", "a worker restarts"): {
        WORKERS: f"1 0 0 {steady(1)}",
        WAITING: steady(5),
    },
    ("BacklogGrowing", "a bulk send drains"): {WAITING: f"0 0+20000x3 60000-100x{MINUTES}"},
    ("BacklogGrowing", "a half-hour bulk send drains"): {WAITING: f"0+2000x30 60000-100x{MINUTES}"},
    ("BacklogGrowing", "two bulk sends drain"): backlog({10: 20_000, 130: 20_000}),
    ("BacklogGrowing", "hourly batches finish in time"): backlog(hourly(5900)),
    ("BacklogGrowing", "a bulk send drains between hourly batches"): backlog(
        hourly(3000) | {5: 40_000}
    ),
    ("BacklogGrowing", "hourly batches keep a backlog level"): backlog(hourly(6000), start=5000),
    ("BacklogGrowing", "a restart hides a draining backlog"): {
        WAITING: "60000-100x99 0 0 49800-100x380"
    },
    ("BacklogGrowing", "short"): {WAITING: rising(0.2)},
    ("BacklogGrowing", "long but level"): {WAITING: steady(5000)},
    ("ClusterMissing", "one node is removed"): {
        "perdure_build_info node_name=fir": "1+0x9 stale",
        "perdure_build_info node_name=oak": steady(1),
    },
    ("ClusterMissing", "the only node is upgraded"): {
        "perdure_build_info version=1": "1+0x9 stale",
        "perdure_build_info version=2": f"_x11 {steady(1)}",
    },
    ("SnapshotsOld", "periodic"): {SET_LAG: steady(700), SET_INTERVAL: steady(600)},
    ("SnapshotsOld", "a large set waits"): {SET_LAG: steady(12_000), SET_INTERVAL: steady(10_800)},
    ("SnapshotsOld", "on demand"): {SET_LAG: steady(3600), SET_INTERVAL: steady(0)},
    ("LogNotTrimmed", "idle"): {
        "perdure_cluster_partition_trim_floor_age_seconds": steady(2 * DAY),
        "perdure_cluster_partition_held_records": steady(10),
    },
}


def with_all_labels(series: str) -> str:
    """Turns ``name label=value`` into a selector that also has the metric's other labels."""
    name, *pairs = series.split()
    labels = {"job": "any", "instance": "10.0.0.1:5122"}
    if name != "up":
        own = ("cluster_name", "node_name", *series_names()[name].labels)
        labels |= dict.fromkeys(own, "any")
    labels |= dict(pair.split("=") for pair in pairs)
    return name + "{" + ", ".join(f'{label}="{value}"' for label, value in labels.items()) + "}"


def check(folder: Path, rule: str, scenario: Scenario, *, fires: bool) -> None:
    """Asserts whether a rule fires at any time during a scenario."""
    (alert,) = [alert for alert in alerts() if alert["alert"] == f"Perdure{rule}"]
    expectation = {
        "expr": f'group(last_over_time(ALERTS{{alertstate="firing"}}[{MINUTES}m]))',
        "eval_time": f"{MINUTES}m",
        "exp_samples": [{"labels": "{}", "value": 1}] if fires else [],
    }
    inputs = [{"series": with_all_labels(name), "values": v} for name, v in scenario.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [expectation]}
    rules = [*(each for each in recording_rules() if each["record"] in alert["expr"]), alert]
    (folder / "rules.yaml").write_text(json.dumps({"groups": [{"name": rule, "rules": rules}]}))
    (folder / "test.yaml").write_text(json.dumps({"rule_files": ["rules.yaml"], "tests": [test]}))
    command = ["promtool", "test", "rules", "test.yaml"]
    result = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(("rule", "case"), FIRING)
def test_rule_fires(rule: str, case: str, tmp_path: Path) -> None:
    check(tmp_path, rule, FIRING[rule, case], fires=True)


@pytest.mark.parametrize(("rule", "case"), QUIET)
def test_rule_stays_quiet(rule: str, case: str, tmp_path: Path) -> None:
    check(tmp_path, rule, QUIET[rule, case], fires=False)


def test_every_rule_is_shown_to_fire() -> None:
    assert {f"Perdure{rule}" for rule, _ in FIRING} == {alert["alert"] for alert in alerts()}
