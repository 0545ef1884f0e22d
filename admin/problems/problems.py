"""Detects the problems that ``perdure cluster status`` shows.

Each problem has a severity, a description and advice for the operator. One problem often causes
others, so the ``problem_groups`` module lists the consequences below their cause. The metrics count
only the causes.
"""

import math
from collections.abc import Iterator

from msgspec.structs import replace

import perdure
from perdure.admin.problems.backup_problems import backup_problems, backup_setting_problems
from perdure.admin.problems.cluster_status import ClusterStatus, NodeStatus
from perdure.admin.problems.component_problems import part_problems
from perdure.admin.problems.connection_problems import certificate_problems, connection_problems
from perdure.admin.problems.handler_problems import handler_problems, pause_problems
from perdure.admin.problems.link_problems import link_problems
from perdure.admin.problems.node_problems import CLOCK_ADVICE, format_seconds, node_problems
from perdure.admin.problems.node_shortage import (
    AUTO_VOTERS,
    recover_command,
    regain_nodes,
    unavailable_nodes,
)
from perdure.admin.problems.partition_problems import partition_problems, replica_problems
from perdure.admin.problems.pending_features import held_back_problems
from perdure.admin.problems.problem_groups import group_problems
from perdure.admin.problems.problem_text import compose, link, linked_problem, reword
from perdure.admin.problems.problem_types import (
    Problem,
    ProblemAction,
    Severity,
    list_names,
    list_partitions,
)
from perdure.admin.problems.zone_problems import outage_problems, zone_problems
from perdure.cluster.protocol.leader_zones import leader_zones
from perdure.cluster.protocol.membership import MemberState
from perdure.cluster.protocol.voter_placement import can_vote

_VOTERS_MIN = 3  # the smallest group that keeps a majority after losing one voter
_DAY_MS = 86_400_000
_LOG_FINDINGS = {
    "diverging": (
        Severity.CRITICAL,
        "some log records differ between replicas",
        "a disk is damaged, or perdure has a bug: keep all data directories, and report the output "
        "of `perdure log verify`",
    ),
    "missing": (
        Severity.CRITICAL,
        "some log records are missing on all replicas that responded",
        "start all nodes, then verify again: perdure log verify",
    ),
    "under_replicated": (
        Severity.WARNING,
        "some log records are on too few replicas",
        "keep all nodes up until these records have been copied or trimmed, then verify again: "
        "perdure log verify",
    ),
}


def problems(status: ClusterStatus) -> list[Problem]:
    """Returns the problems that this node knows of, grouped by root cause, most severe first."""
    return group_problems(detect_problems(status))


def detect_problems(status: ClusterStatus) -> list[Problem]:
    """Returns all problems that this node knows of, before they are grouped by cause."""
    # These problems are derived from the registers and gossip, so all nodes agree on them.
    detected = [*outage_problems(status), *node_problems(status), *_of_view(status)]
    detected += partition_problems(status)
    if not status.is_single_node:
        detected += [*_of_voters(status), *_of_log_servers(status)]
        detected += [*zone_problems(status), *_of_idle_nodes(status)]
        detected += backup_setting_problems(status)
    detected += held_back_problems(status.held_back, _of_this_release(status))
    detected += pause_problems(status.findings.handlers)
    # The rest are visible only to this node, so other nodes have to query it.
    name = status.name_of(status.seen_by)
    own = [*_of_this_node(status, name), *_of_access(status, name), *connection_problems(status)]
    own += link_problems(status)
    own += [*replica_problems(status), *_of_metadata(status), *_of_comparisons(status)]
    own += [*_of_access_files(status), *certificate_problems(status), *backup_problems(status)]
    own += handler_problems(status.findings.handlers, name)
    own += part_problems(status.findings.failing)
    detected += (replace(reword(each, status.with_names), is_of_node=True) for each in own)
    # Advice that quotes users' words already has spans. The rest serves as its own template.
    return [
        replace(each, advice_spans=each.advice_spans or compose(each.advice)) for each in detected
    ]


def _of_this_release(status: ClusterStatus) -> frozenset[str]:
    """Returns the names of the nodes that are up and run the same release as this one."""
    alike = (node.value for node in status.nodes if status.is_up(node))
    return frozenset(value.name for value in alike if value.software == perdure.__version__)


def _of_view(status: ClusterStatus) -> Iterator[Problem]:
    if status.is_isolated:
        yield Problem(
            Severity.CRITICAL,
            f"this node ({status.name_of(status.seen_by)}) is isolated: it can't reach the other "
            "nodes, or they can't reach it",
            "start the nodes that are down; if they are running, check the network between them",
            caused_by=status.names_of(n.node for n in status.nodes if not status.is_up(n)),
        )
    if status.clocks_apart_ms:
        yield Problem(
            Severity.CRITICAL,
            f"the nodes' clocks differ by {format_seconds(status.clocks_apart_ms)}, and no "
            "majority agrees: delays and retention periods may end too early or too late",
            CLOCK_ADVICE,
        )
    for key, left_ms in status.findings.expiring_keys.items():
        days = left_ms // _DAY_MS
        yield Problem(
            Severity.WARNING,
            f"the API key {key} expires in {days} day{'s' * (days != 1)}",
            f"rotate it with `perdure auth roll {key}`, and give the new key to its clients",
        )


def _of_this_node(status: ClusterStatus, name: str) -> Iterator[Problem]:
    if status.conflicts:
        yield Problem(
            Severity.CRITICAL,
            f"a second process is running as {name} with the same generation",
            "a data directory was copied: stop the copy, and start it with its own name and an "
            "empty data directory",
        )
    if status.pin_conflicts:
        yield Problem(
            Severity.CRITICAL,
            f"{name} has rejected records from a second writer of a log segment, "
            f"{status.pin_conflicts} time{'s' * (status.pin_conflicts != 1)}",
            "this is a bug, because the metadata assigned one segment to two nodes: keep all data "
            "directories, and report it",
        )
    if unreadable := status.findings.unreadable:
        yield Problem(
            Severity.CRITICAL,
            f"the tables of {list_partitions([*unreadable])} are damaged on {name}",
            "check the disk, keep a copy of the data directory, and restore the backup (see error "
            "STO0002)",
        )
    if status.findings.is_disk_low:
        yield Problem(
            Severity.WARNING,
            f"the disk of {name} is nearly full: if it fills up, the node will reject new work",
            "enlarge the volume, purge completed invocations, or free some space. `perdure disk "
            "status` shows what is using the space",
        )


def _of_access(status: ClusterStatus, name: str) -> Iterator[Problem]:
    """Yields security notes about the node called ``name``.

    They cover clients that send invalid credentials, and ports that accept remote requests without
    authentication.
    """
    for address, times in status.findings.refused.items():
        yield Problem(
            Severity.NOTE,
            f"{address} has sent {times} requests with invalid credentials to {name}",
            "if it is one of your clients, give it a new API key; see `perdure auth status` for "
            "details",
        )
    for port in status.findings.exposed_ports:
        yield Problem(
            Severity.NOTE,
            f"the {port} port of {name} accepts remote requests without an API key",
            f"require authentication with `perdure auth close {port}`. If the port is meant to be "
            f'open, set {port}.access = "open"',
        )


def _of_access_files(status: ClusterStatus) -> Iterator[Problem]:
    """Warns if the ``auth.access-file`` differs between nodes, or is missing on some of them."""
    files, by_digest = status.findings.access_files, dict[bytes | None, list[str]]()
    for name in status.names_of(node.node for node in status.nodes if status.is_up(node)):
        by_digest.setdefault(files.get(name), []).append(name)
    if status.name_of(status.seen_by) in files and len(by_digest) > 1:
        first, *others = by_digest.values()
        yield Problem(
            Severity.WARNING,
            f"the access file on {list_names(first)} differs from the one on "
            f"{list_names(sorted(name for names in others for name in names))}: a caller's "
            "permissions depend on which node it reaches",
            "copy the auth.access-file to all nodes. They reload it within ten seconds",
        )


def _of_voters(status: ClusterStatus) -> Iterator[Problem]:
    voters, missing = _voters(status), _missing_voters(status)
    reached, needed = len(voters) - len(missing), len(voters) // 2 + 1
    fit = [node for node in status.nodes if status.is_up(node) and can_vote(node.value)]
    if voters and reached < needed:
        yield Problem(
            Severity.CRITICAL,
            f"{reached} of {len(voters)} metadata voters are up, but {needed} "
            f"{'is' if needed == 1 else 'are'} needed: "
            "existing leaders keep working, but failover is not possible",
            f"start the voters, or if their disks are lost: {recover_command(status)}",
            caused_by=missing,
        )
    elif len(voters) > 1 and reached == needed:
        yield Problem(
            Severity.WARNING,
            f"{reached} of {len(voters)} metadata voters are up: if one more fails, failover is "
            "not possible",
            f"start {list_names(missing)}" if missing else f"add a third machine; {AUTO_VOTERS}",
            caused_by=missing,
        )
    elif len(voters) == 1 and len(fit) >= _VOTERS_MIN:
        yield Problem(
            Severity.WARNING,
            f"{voters[0].value.name} is the only metadata voter: without it, failover is not "
            "possible",
            AUTO_VOTERS,
        )


def _of_log_servers(status: ClusterStatus) -> Iterator[Problem]:
    storing = [node for node in status.nodes if node.value.may_store and status.is_up(node)]
    copies = status.cluster.replication
    if len(storing) < copies:
        yield Problem(
            Severity.CRITICAL,
            f"too few nodes can store log records ({len(storing)}, but each record needs "
            f"{copies}): no log segment can be opened, so failover is not possible",
            regain_nodes(status),
            caused_by=unavailable_nodes(status),
        )
    elif len(storing) == copies and copies > 1:
        yield Problem(
            Severity.WARNING,
            f"only {len(storing)} nodes can store log records, and each record needs all of them: "
            "if one more fails, failover is not possible",
            regain_nodes(status),
            caused_by=unavailable_nodes(status),
        )


def _of_idle_nodes(status: ClusterStatus) -> Iterator[Problem]:
    """Yields a note if the cluster has too few partitions for every node to lead one.

    Nothing is reported unless there are also more nodes than replicas per partition, because every
    node is otherwise needed to hold a replica.
    """
    nodes = {node.node: node.value for node in status.nodes}
    zones = [value.zone for value in nodes.values() if value.may_work]
    home = next((zone for zone in leader_zones(nodes) if zone in zones), None)
    count = len(zones) if home is None else zones.count(home)
    partitions = status.cluster.partition_count
    if count > max(partitions, status.cluster.partition_replicas):
        where = f" in zone {home}" if home is not None else ""
        enough = partitions * math.ceil(count / partitions)
        yield Problem(
            Severity.NOTE,
            f"there are {count} nodes{where} but only {partitions} "
            f"partition{'s' * (partitions != 1)}, so at least "
            f"{count - partitions} of the nodes can't lead any: more nodes add little capacity",
            f"add partitions, which pauses calls: perdure cluster split --partitions {enough}",
        )


def _of_metadata(status: ClusterStatus) -> Iterator[Problem]:
    metadata, name = status.findings.metadata, status.name_of(status.seen_by)
    alarm = next((member.alarm for member in metadata.members if member.alarm is not None), None)
    # If every voter's node is up, there is nothing to start. The members of etcd aren't nodes.
    are_running = bool(_voters(status)) and not _missing_voters(status)
    if metadata.failure is not None:
        remedy = "start the members that `perdure metadata status` shows as down"
        if are_running:
            remedy = "all voters are running, so check their logs and the network between them"
        yield Problem(
            Severity.CRITICAL,
            f"the metadata can't be read on {name}: {metadata.failure}",
            f"existing leaders keep working, but failover is not possible: {remedy}",
            caused_by=_missing_voters(status),
        )
    elif alarm is not None:
        yield Problem(
            Severity.CRITICAL,
            f"etcd is rejecting metadata changes (alarm {alarm}): existing leaders keep working, "
            "but failover is not possible",
            "compact and defragment etcd's database, then run `etcdctl alarm disarm`"
            if alarm == "NOSPACE"
            else "see etcd's log and `etcdctl alarm list`",
        )
    elif not _missing_voters(status):
        remedy = (
            "its node is running, so check its log and the network" if are_running else "start it"
        )
        for member in metadata.members:
            if member.failure is not None:
                yield Problem(
                    Severity.WARNING,
                    f"{member.name}, one of {len(metadata.members)} metadata members, is not "
                    f"responding to {name}: {member.failure}",
                    f"{remedy}: without a majority of the members, failover is not possible. See "
                    "`perdure metadata status`",
                    caused_by=(member.name,),
                )


def _of_comparisons(status: ClusterStatus) -> Iterator[Problem]:
    """Reports the problems that were found by comparing the replicas of each log.

    Each leader verifies only its own logs, so reports from several nodes have to be merged. To
    allow that, a problem's description doesn't name the partition, which appears in its
    ``consequences`` instead.
    """
    for check in status.findings.verified:
        for kind, (severity, what, advice) in _LOG_FINDINGS.items():
            is_covered = kind == "under_replicated" and check.count("missing")
            if (count := check.count(kind)) and not is_covered:
                number = str(check.partition)
                partition = link("partition", number, f"partition {number}")
                where = compose("{} of {}", f"{count} record{'s' * (count != 1)}", partition)
                page_advice = advice.removesuffix(": perdure log verify")
                verify = ProblemAction("verify", "partition", number)
                yield Problem(
                    severity,
                    what,
                    advice,
                    consequences=(linked_problem(severity, where, compose(advice)),),
                    advice_spans=compose(page_advice),
                    actions=(verify,) if page_advice != advice else (),
                )


def _voters(status: ClusterStatus) -> list[NodeStatus]:
    return [node for node in status.nodes if node.value.metadata is MemberState.VOTER]


def _missing_voters(status: ClusterStatus) -> tuple[str, ...]:
    """Returns the names of the metadata voters that are down or have lost their disk."""
    voters = _voters(status)
    return status.names_of(n.node for n in voters if not status.is_up(n) or n.value.is_disk_lost)
