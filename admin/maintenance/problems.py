"""Finds the problems of a cluster, as ``perdure cluster status`` lists them. Pure.

Each problem has a severity, a description and the next step for an operator. Metrics count the same
list.
"""

from collections.abc import Iterator

from msgspec.structs import replace

import perdure
from perdure.admin.maintenance.cluster_status import ClusterStatus, NodeStatus
from perdure.admin.maintenance.component_problems import part_problems
from perdure.admin.maintenance.connection_problems import certificate_problems, connection_problems
from perdure.admin.maintenance.handler_problems import handler_problems
from perdure.admin.maintenance.node_shortage import regain_nodes
from perdure.admin.maintenance.partition_problems import partition_problems
from perdure.admin.maintenance.pending_features import held_back_problems
from perdure.admin.maintenance.problem_types import Problem, Severity, list_names
from perdure.admin.maintenance.zone_problems import (
    nodes_without_own_advice,
    outage_problems,
    zone_problems,
)
from perdure.cluster.protocol import membership
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.leader_zones import leader_zones
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import MemberState, NodeRole, StorageState, WorkerState
from perdure.cluster.protocol.voter_placement import choose_voters
from perdure.core.durations import format_duration

_SLOW_LOOP_MS = 1000
_CLOCK_ADVICE = (
    "synchronize the clocks, for example with chrony or systemd-timesyncd. No restart is needed"
)
_VOTERS_MIN = 3  # the fewest that can lose one and still have a majority

_DAY_MS = 86_400_000


def problems(status: ClusterStatus) -> list[Problem]:
    """Returns all problems that this node knows of, the most severe first."""
    own = [*certificate_problems(status), *_of_snapshots(status)]
    own += handler_problems(status.findings.handlers, status.name_of(status.seen_by))
    own += part_problems(status.findings.failing)
    detected = [*_of_this_node(status), *outage_problems(status), *connection_problems(status)]
    detected += [replace(each, is_of_node=True) for each in own]
    covered = nodes_without_own_advice(status)
    for node in status.nodes:  # a dead node comes before the problems that it causes
        if node.node not in covered:
            detected += _of_node(status, node)
    if not status.is_single_node:
        detected += [*_of_quorums(status), *zone_problems(status), *_of_idle_nodes(status)]
    detected += [*partition_problems(status), *_of_metadata(status), *_of_comparisons(status)]
    detected += held_back_problems(status.held_back, _of_this_release(status))
    return sorted(detected, key=lambda problem: problem.severity)


def _of_this_release(status: ClusterStatus) -> frozenset[str]:
    """Returns the names of the nodes that are up and run the same release as this one."""
    alike = (node.value for node in status.nodes if status.is_up(node))
    return frozenset(value.name for value in alike if value.software == perdure.__version__)


def removal_blockers(status: ClusterStatus, node: NodeStatus) -> list[str]:
    """Returns the reasons why the node can't be removed yet."""
    nodes = {known.node: known.value for known in status.nodes}
    metas = {part.partition: part.meta for part in status.partitions}
    return membership.removal_blockers(nodes, node.node, metas)


def _of_this_node(status: ClusterStatus) -> Iterator[Problem]:
    name = status.name_of(status.seen_by)
    if status.is_isolated:
        yield Problem(
            Severity.CRITICAL,
            f"{name}, which reports this, is isolated: it can't reach the other nodes, or they "
            "can't reach it",
            "start the nodes that are down; if they are running, check the network between them",
        )
    if status.clocks_apart_ms:
        yield Problem(
            Severity.CRITICAL,
            f"the nodes' clocks differ by {_seconds(status.clocks_apart_ms)}, and no majority "
            "agrees: delays and retention periods may end too early or too late",
            _CLOCK_ADVICE,
        )
    if status.conflicts:
        yield Problem(
            Severity.CRITICAL,
            f"a second process is running as {name} with the same generation",
            "a data directory was copied: stop the copy, and start it with its own name and an "
            "empty data directory",
        )
    yield from _of_access(status, name)
    if status.pin_conflicts:
        yield Problem(
            Severity.CRITICAL,
            f"{name} has rejected records from a second writer of a log segment, "
            f"{status.pin_conflicts} times",
            "this is a bug, because the metadata assigned one segment to two nodes: keep all data "
            "directories, and report it",
        )


def _of_access(status: ClusterStatus, name: str) -> Iterator[Problem]:
    """Yields the problems that a node knows of. ``name`` is the node's name."""
    for key, left_ms in status.findings.expiring_keys.items():
        yield Problem(
            Severity.WARNING,
            f"the API key {key} expires in {left_ms // _DAY_MS} days",
            f"rotate it with `perdure auth roll {key}`, and give the new key to its clients",
        )
    for address, times in status.findings.refused.items():
        yield Problem(
            Severity.NOTE,
            f"{address} has sent {times} requests with invalid credentials to {name}",
            "if it is one of your clients, give it a new API key; see `perdure auth status` for "
            "details",
        )
    if names := status.findings.recorded_credentials:
        yield Problem(
            Severity.NOTE,
            f"{name} has recorded request headers that may contain credentials: "
            f"{list_names(names)}",
            "if no handler needs them, add them to ingress.headers-not-recorded",
        )
    if others := _with_other_access_files(status, name):
        yield Problem(
            Severity.WARNING,
            f"the access file of {name} differs from the one on {list_names(others)}: a caller's "
            "permissions depend on which node it reaches",
            "copy the auth.access-file to all nodes. They reload it within ten seconds",
        )
    for port in status.findings.exposed_ports:
        yield Problem(
            Severity.NOTE,
            f"the {port} port of {name} accepts remote requests without an API key",
            "see `perdure auth status`, then require authentication with `perdure auth close "
            f'{port}`. If the port is meant to be open, set {port}.access = "open"',
        )


def _with_other_access_files(status: ClusterStatus, name: str) -> list[str]:
    """Returns the other nodes whose access file differs from this node's, or is missing."""
    files = status.findings.access_files
    if name not in files:
        return []
    return [
        node.value.name
        for node in status.nodes
        if status.is_up(node) and files.get(node.value.name) != files[name]
    ]


def _of_quorums(status: ClusterStatus) -> Iterator[Problem]:
    voters = _voters(status)
    reached = sum(status.is_up(node) for node in voters)
    needed = len(voters) // 2 + 1
    down = [node for node in voters if not status.is_up(node)]
    if voters and reached < needed:
        yield Problem(
            Severity.CRITICAL,
            f"{reached} of {len(voters)} metadata voters are up, but {needed} are needed: "
            "existing leaders keep working, but failover is not possible",
            _regain_metadata(status),
        )
    elif len(voters) > 1 and reached == needed:
        yield Problem(
            Severity.WARNING,
            f"{reached} of {len(voters)} metadata voters are up: if one more fails, failover is "
            "not possible",
            "use three metadata voters instead of two"
            if not down
            else f"move the metadata to other nodes: {_move_metadata(status)}"
            if any(node.value.is_disk_lost for node in down)
            else f"start {list_names(node.value.name for node in down)}",
        )
    elif len(voters) == 1 and len(_fit_to_vote(status)) >= _VOTERS_MIN:
        yield Problem(
            Severity.WARNING,
            f"{voters[0].value.name} is the only metadata voter: without it, failover is not "
            "possible",
            f"add more voters: {_move_metadata(status, _VOTERS_MIN)}",
        )
    storing = [node for node in status.nodes if node.value.may_store and status.is_up(node)]
    copies = status.cluster.replication
    if len(storing) < copies:
        yield Problem(
            Severity.CRITICAL,
            f"too few nodes can store log records ({len(storing)}, but each record needs "
            f"{copies}): no log segment can be opened, so failover is not possible",
            regain_nodes(status),
        )
    elif len(storing) == copies and copies > 1:
        yield Problem(
            Severity.WARNING,
            f"only {len(storing)} nodes can store log records, and each record needs all of them: "
            "if one more fails, failover is not possible",
            regain_nodes(status),
        )


def _of_idle_nodes(status: ClusterStatus) -> Iterator[Problem]:
    """Reports more nodes than partitions, unless the extra nodes are needed for the copies."""
    nodes = {node.node: node.value for node in status.nodes}
    zones = [value.zone for value in nodes.values() if value.may_work]
    home = next((zone for zone in leader_zones(nodes) if zone in zones), None)
    count = len(zones) if home is None else zones.count(home)
    partitions = status.cluster.partition_count
    if count > max(partitions, status.cluster.partition_replicas):
        where = f" in zone {home}" if home is not None else ""
        yield Problem(
            Severity.NOTE,
            f"there are {count} nodes{where} but only {partitions} partitions, so at least "
            f"{count - partitions} of the nodes can't lead any: more nodes add little capacity",
            "increase the number of partitions: take a final snapshot, split it, and restore it. "
            "See `perdure snapshots split --help`",
        )


def _regain_metadata(status: ClusterStatus) -> str:
    """Returns the next step while too few nodes that hold the metadata are up."""
    voters = _voters(status)
    left = [node for node in voters if not node.value.is_disk_lost]
    if len(left) <= len(voters) // 2:
        return "restore the metadata from its newest backup: see `perdure metadata restore --help`"
    return f"start {list_names(node.value.name for node in left if not status.is_up(node))}"


def _of_metadata(status: ClusterStatus) -> Iterator[Problem]:
    metadata = status.findings.metadata
    alarm = next((member.alarm for member in metadata.members if member.alarm is not None), None)
    if metadata.failure is not None:
        yield Problem(
            Severity.CRITICAL,
            f"the metadata can't be read: {metadata.failure}",
            "existing leaders keep working, but failover is not possible: start the members that "
            "`perdure metadata status` shows as down",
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
    elif not any(node.state.is_gone for node in status.nodes):
        for member in metadata.members:
            if member.failure is not None:
                yield Problem(
                    Severity.WARNING,
                    f"{member.name}, one of {len(metadata.members)} metadata members, is not "
                    f"responding: {member.failure}",
                    "start it; if its disk is lost, move the metadata to other nodes with "
                    "`perdure cluster voters`. Without a majority of the members, failover is not "
                    "possible",
                )


def _of_snapshots(status: ClusterStatus) -> Iterator[Problem]:
    if status.findings.snapshot_failure is not None:
        name = status.name_of(status.seen_by)
        yield Problem(
            Severity.WARNING,
            f"{name} has a problem with snapshots: {status.findings.snapshot_failure}",
            "check the destination with `perdure doctor`. The node retries automatically; until "
            "it succeeds, the logs are not trimmed and keep growing",
        )


def _of_comparisons(status: ClusterStatus) -> Iterator[Problem]:
    for check in status.findings.verified:
        log = f"the log of partition {check.partition}"
        verify = f"perdure log verify {check.partition}"
        if check.count("diverging"):
            yield Problem(
                Severity.CRITICAL,
                f"{log} has {check.count('diverging')} records that differ between replicas",
                "a disk is damaged, or perdure has a bug: keep all data directories, and report "
                f"the output of `{verify}`",
            )
        if check.count("missing"):
            yield Problem(
                Severity.CRITICAL,
                f"{log} is missing {check.count('missing')} records on all replicas that responded",
                f"start all nodes, then verify again: {verify}",
            )
        elif check.count("under_replicated"):
            yield Problem(
                Severity.WARNING,
                f"{log} has {check.count('under_replicated')} records on too few replicas",
                "keep all nodes up until the next trim has removed these records, then verify "
                f"again: {verify}",
            )


def _voters(status: ClusterStatus) -> list[NodeStatus]:
    return [node for node in status.nodes if node.value.metadata is MemberState.VOTER]


def _fit_to_vote(status: ClusterStatus) -> list[NodeId]:
    """Returns the nodes that may hold the metadata."""
    return [
        node.node
        for node in status.nodes
        if status.is_up(node)
        and NodeRole.METADATA in node.value.roles
        and not node.value.is_disk_lost
        and node.value.worker is WorkerState.ACTIVE
    ]


def _move_metadata(status: ClusterStatus, voter_count: int | None = None) -> str:
    """Returns the command that moves the metadata to nodes that are up.

    Without ``voter_count`` they are as many as now, or else fewer for the time being.
    """
    fit = _fit_to_vote(status)
    voter_count = len(_voters(status)) if voter_count is None else voter_count
    count = max((size for size in (1, 3, 5) if size <= min(len(fit), voter_count)), default=0)
    chosen = choose_voters({node.node: node.value for node in status.nodes}, fit, count)
    names = " ".join(sorted(map(status.name_of, chosen))) or "NODE"
    return f"perdure cluster voters {'--auto ' * (count > 1)}{names}"


def _of_node(status: ClusterStatus, node: NodeStatus) -> Iterator[Problem]:
    name, value = node.value.name, node.value
    if node.state is NodeState.DEAD:
        yield _of_dead(status, node)
        return
    is_reported = node.node == status.seen_by and status.is_isolated
    if node.state in (NodeState.SUSPECT, NodeState.FAILING_OVER) and not is_reported:
        yield Problem(
            Severity.WARNING,
            f"{name} is {node.state.value.replace('_', ' ')}",
            "it has just started, or was briefly frozen or disconnected: check again in a few "
            "seconds",
        )
    if node.is_disk_unfit:
        yield Problem(
            Severity.WARNING if len(status.nodes) > 1 else Severity.CRITICAL,
            f"the disk of {name} is full or not responding",
            "purge completed invocations, free some space, or check the disk: the node resumes "
            "automatically. `perdure disk status` shows what is using the space",
        )
    if node.is_clock_wrong and node.clock_error_ms is not None:
        side = "ahead of" if node.clock_error_ms > 0 else "behind"
        yield Problem(
            Severity.WARNING,
            f"the clock of {name} is {_seconds(abs(node.clock_error_ms))} {side} the other nodes: "
            "it leads only partitions that no other node can lead",
            _CLOCK_ADVICE,
        )
    if node.loop_lag_ms > _SLOW_LOOP_MS:
        yield Problem(
            Severity.WARNING,
            f"{name} is overloaded: its event loop was blocked for {node.loop_lag_ms} ms",
            "give the node more CPU, or reduce its load",
        )
    yield from _of_states(status, node)
    if NodeRole.LOG_SERVER in value.roles and value.storage is StorageState.PROVISIONING:
        yield Problem(
            Severity.NOTE,
            f"{name} doesn't store log records yet",
            "wait a moment; if this persists, check its log and restart it",
        )


def _of_dead(status: ClusterStatus, node: NodeStatus) -> Problem:
    name, value = node.value.name, node.value
    if value.worker is WorkerState.DISABLED and not removal_blockers(status, node):
        what = f"{name} is drained and stopped"
        return Problem(Severity.NOTE, what, f"remove it: perdure nodes remove {name}")
    what = f"{name} is dead: no node has heard from it for several seconds"
    if value.is_disk_lost and value.worker is not WorkerState.ACTIVE:
        what = f"{name} is dead, its disk was marked as lost, and it is being drained"
        advice = (
            f"{_move_metadata_first(status, node)}wait: `perdure nodes describe {name}` lists what "
            "is left"
        )
    elif value.is_disk_lost:
        what = f"{name} is dead, and its disk was marked as lost"
        advice = (
            f"{_move_metadata_first(status, node)}start it with an empty data directory; or drain "
            f"and remove it: perdure nodes drain {name}"
        )
    else:
        advice = (
            f"start it again; if its disk is permanently lost, run: perdure nodes mark-lost {name}"
        )
    return Problem(Severity.WARNING, what, advice)


def _move_metadata_first(status: ClusterStatus, node: NodeStatus) -> str:
    """Returns the step before a start with an empty disk, if the node holds metadata.

    With the disk it has lost its votes, so it must not vote again.
    """
    if node.value.metadata is not MemberState.VOTER:
        return ""
    voters = _voters(status)
    if sum(map(status.is_up, voters)) <= len(voters) // 2:
        return f"{_regain_metadata(status)}; then move the metadata to other nodes; then "
    return f"move the metadata to other nodes: {_move_metadata(status)}; then "


def _of_states(status: ClusterStatus, node: NodeStatus) -> Iterator[Problem]:
    name, value = node.value.name, node.value
    if value.storage is StorageState.DATA_LOSS:
        yield Problem(
            Severity.WARNING,
            f"{name} has lost its log: its copies of records no longer count",
            f"{_move_metadata_first(status, node)}stop it, wipe its data directory, and start it "
            "again"
            if value.is_disk_lost
            else f"repair or replace its disk, then run: perdure nodes resume {name}, and restart "
            "the node",
        )
    if value.worker is WorkerState.ACTIVE and value.storage is StorageState.DISABLED:
        yield Problem(
            Severity.WARNING,
            f"{name} accepts partitions, but its storage is disabled: it stores no log records",
            f"enable it: perdure nodes undrain {name}",
        )
    if value.worker is WorkerState.ACTIVE or status.is_single_node:
        return
    if not removal_blockers(status, node):
        yield Problem(
            Severity.NOTE, f"{name} is drained", f"stop it, then run: perdure nodes remove {name}"
        )
    elif value.metadata is MemberState.VOTER:
        yield Problem(
            Severity.NOTE,
            f"{name} is being drained, but is still a metadata voter",
            f"move the metadata to other nodes: {_move_metadata(status)}. Everything else moves "
            f"automatically. To cancel: perdure nodes undrain {name}",
        )
    else:
        yield Problem(
            Severity.NOTE,
            f"{name} is being drained",
            f"wait: `perdure nodes describe {name}` lists what is left. To cancel: perdure nodes "
            f"undrain {name}",
        )


def _seconds(milliseconds: int) -> str:
    """Returns a duration in whole seconds, such as ``2d 3s``."""
    return format_duration(round(milliseconds, -3))
