"""Problems with snapshots and continuous backup.

Apart from a conflict, these are warnings, so that they don't hold up a rolling restart.
"""

from collections import Counter
from collections.abc import Iterator, Mapping

from perdure.admin.problems.cluster_status import ClusterStatus
from perdure.admin.problems.node_problems import format_seconds
from perdure.admin.problems.problem_types import (
    Problem,
    Severity,
    list_names,
    list_partitions,
)
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.core.errors import StoreUnreadable
from perdure.core.limits import MIB
from perdure.node.snapshots.status import NO_DISK_SPACE


def backup_setting_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Reports the nodes whose destination or key differs from the other nodes'."""
    known = {
        node.value.name: node.backup_settings
        for node in status.nodes
        if node.backup_settings is not None and status.is_up(node)
    }
    configured = {name: each for name, each in known.items() if each.destination}
    if not configured:
        return
    if missing := [name for name in known if name not in configured]:
        yield Problem(
            Severity.WARNING,
            f"snapshots.destination is not set on {list_names(missing)}, which prevents backups",
            "set the same destination on every node, and restart the nodes that you change",
        )
    if where := _describe_difference({n: each.destination for n, each in configured.items()}):
        yield Problem(
            Severity.WARNING,
            f"snapshots.destination {where}, which prevents backups",
            "set the same destination on every node, and restart the nodes that you change",
        )
    if where := _describe_difference({n: each.key for n, each in configured.items()}):
        yield Problem(
            Severity.WARNING,
            f"the first key in snapshots.key-file {where}",
            "this is expected while you rotate the key. Otherwise, give every node the same file",
        )


def backup_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Reports the failures and delays that this node has noticed."""
    name, findings = status.name_of(status.seen_by), status.findings
    failure = f"there is a problem with snapshots on {name}: {findings.snapshot_failure}"
    if findings.has_snapshot_conflict:
        advice = "nothing is backed up until you resolve this conflict (see error SNAP0002)"
        yield Problem(Severity.CRITICAL, failure, advice)
        return
    yield from _of_delays(status, name)
    if findings.snapshot_failure is not None:
        advice = (
            "check the destination with `perdure doctor`. The node retries automatically; until "
            "it succeeds, the logs are not trimmed and keep growing"
        )
        if StoreUnreadable.code in findings.snapshot_failure:
            advice = "check the disk: damaged tables can't be backed up (see error STO0002)"
        elif NO_DISK_SPACE in findings.snapshot_failure:
            advice = (
                "free some space on that local disk: `perdure disk status` shows what is using it. "
                "The set is retried automatically (see error SNAP0004)"
            )
        yield Problem(Severity.WARNING, failure, advice)
    if findings.snapshot_shortfall_bytes:
        # The amount is left to the advice, so that the problem stays the same as it changes.
        yield Problem(
            Severity.WARNING,
            f"the local disk of {name} is running out of space for snapshot sets",
            f"free at least {-(-findings.snapshot_shortfall_bytes // MIB)} MiB on the volume of "
            "its data directory: enlarge the volume, purge completed invocations, or try `perdure "
            "disk compact`. Sets fail once a copy of the largest partition no longer fits (see "
            "error SNAP0004)",
        )
    halted = [
        part.partition
        for part in status.partitions
        if part.state is ReplicaState.BROKEN and part.leader is None
    ]
    if halted and findings.is_set_required_for_trimming:
        yield Problem(
            Severity.WARNING,
            "no log can be trimmed, because no snapshot set can be taken without "
            f"{list_partitions(halted)}",
            "if the disks may fill up before this is repaired, set worker.durability-mode to "
            "balanced",
        )


def _of_delays(status: ClusterStatus, name: str) -> Iterator[Problem]:
    if (backup := status.findings.late_backup) is not None:
        cause = "the object store is slow or isn't responding"
        if not backup.has_set:
            cause = "it is waiting for a new snapshot set"
        disks, settings = "this node's disk", ""
        if not status.is_single_node:
            disks, settings = "the nodes' disks", ", and snapshots.log-interval on the controller"
        yield Problem(
            Severity.WARNING,
            f"the backup of {name} is {format_seconds(backup.lag_ms)} behind: "
            f"{backup.failure or cause}",
            f"newer changes exist only on {disks}. The backup catches up automatically; "
            f"if it doesn't, check the destination with `perdure doctor`{settings}",
        )
    elif (sets := status.findings.late_sets) is not None:
        yield Problem(
            Severity.WARNING,
            f"a snapshot set is overdue: the snapshots that {name} knows of are "
            f"{format_seconds(sets.lag_ms)} behind",
            "look for snapshots.failed in the logs, and check the destination with `perdure "
            "doctor`. If sets take longer than snapshots.interval, raise that setting",
        )


def _describe_difference(values: Mapping[str, int]) -> str | None:
    """Names the nodes that don't have the most common value, if there are any."""
    ((usual, _),) = Counter(values.values()).most_common(1)
    agreeing = [name for name, value in values.items() if value == usual]
    if others := [name for name in values if name not in agreeing]:
        return f"on {list_names(others)} differs from the one on {list_names(agreeing)}"
    return None
