"""Detects nodes that are down, unhealthy or leaving. Most other problems stem from these."""

from collections.abc import Iterator, Sequence

from perdure.admin.problems.cluster_status import ClusterStatus, NodeStatus, Silence
from perdure.admin.problems.failure_domains import down_domains
from perdure.admin.problems.node_shortage import needs_recovery, recover_command
from perdure.admin.problems.problem_text import compose
from perdure.admin.problems.problem_types import Problem, ProblemAction, Severity, list_names
from perdure.cluster.protocol import membership
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.membership import NodeRole, StorageState, WorkerState
from perdure.cluster.protocol.required_release import is_too_old
from perdure.core.durations import format_duration

CLOCK_ADVICE = (
    "synchronize the clocks, for example with chrony or systemd-timesyncd. No restart is needed"
)
_SLOW_LOOP_MS = 1000
_MINUTE_MS = 60_000


def node_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Yields problems with the nodes themselves, such as being down, drained or overloaded.

    The effects on partitions are reported separately, by ``partition_problems``.
    """
    nodes = sorted(status.nodes, key=lambda node: node.value.name)
    lost = [node for node in nodes if _has_lost_disk(node)]
    for node in [node for node in nodes if is_too_old(node.value.software, status.cluster)]:
        nodes.remove(node)
        yield _of_too_old(status, node)
    dead = [node for node in nodes if node.state is NodeState.DEAD and node not in lost]
    for node in [node for node in dead if _is_drained(status, node)]:
        dead.remove(node)
        name = node.value.name
        advice = f"remove it: perdure nodes remove {name}"
        yield Problem(Severity.NOTE, f"{name} is drained and stopped", advice, nodes=(name,))
    for domain in down_domains(status):  # these are listed below their zone or host
        if inside := [node for node in dead if node.node in domain.nodes]:
            dead = [node for node in dead if node not in inside]
            yield _of_dead(status, inside)
    if dead:
        yield _of_dead(status, dead)
    if lost:
        yield _of_lost(status, lost)
    for node in nodes:
        if node.state is not NodeState.DEAD:
            yield from _of_running(status, node)
            yield from _of_states(status, node)


def removal_blockers(status: ClusterStatus, node: NodeStatus) -> list[str]:
    """Returns the reasons why the node can't be removed yet."""
    nodes = {known.node: known.value for known in status.nodes}
    metas = {part.partition: part.meta for part in status.partitions}
    return membership.removal_blockers(nodes, node.node, metas)


def format_seconds(milliseconds: int) -> str:
    """Formats a duration, rounded to whole seconds, such as ``2d 3s``."""
    return format_duration(round(milliseconds, -3))


def _has_lost_disk(node: NodeStatus) -> bool:
    value = node.value
    is_lost = value.is_disk_lost or value.storage is StorageState.DATA_LOSS
    return is_lost and value.worker is WorkerState.ACTIVE


def _is_drained(status: ClusterStatus, node: NodeStatus) -> bool:
    return node.value.worker is WorkerState.DISABLED and not removal_blockers(status, node)


def _of_too_old(status: ClusterStatus, node: NodeStatus) -> Problem:
    name = node.value.name
    return Problem(
        Severity.WARNING,
        f"{name} can't serve replicas: it has release {node.value.software}, but the cluster's "
        f"records need release {status.cluster.required_release} or later",
        f"upgrade {name}, or remove it: perdure nodes remove {name} --drain",
        nodes=(name,),
    )


def _of_dead(status: ClusterStatus, dead: Sequence[NodeStatus]) -> Problem:
    names = tuple(node.value.name for node in dead)
    listed, is_one = list_names(names), len(names) == 1
    times = [_describe_silence(node.silence) for node in dead]
    if len(set(times)) > 1:
        times = [f"{name} {time}" for name, time in zip(names, times, strict=True)]
    what = f"{listed} {'is' if is_one else 'are'} dead: down or unreachable "
    what += list_names(dict.fromkeys(times)) if len(set(times)) == 1 else f"({list_names(times)})"
    start = f"start {listed}, or repair the network. If "
    if needs_recovery(status):
        disks = "its disk is" if is_one else "their disks are"
        advice = f"{start}{disks} permanently lost, run: {recover_command(status)}"
    elif all(node.value.worker is not WorkerState.ACTIVE for node in dead):
        advice = f"finish the removal: perdure nodes remove {names[0]} --drain"
    else:
        advice = (
            f"{start}the disk of {names[0]} is lost, start it with an empty data directory and "
            f"run: perdure nodes replace {names[0]}"
        )
    return Problem(Severity.WARNING, what, advice, nodes=names, caused_by=names)


def _describe_silence(silence: Silence) -> str:
    """Returns a phrase for how long a node has been unreachable, such as "for at least 5m".

    The duration is rounded down to whole minutes, so that different nodes' reports agree.
    """
    minutes = silence.duration_ms // _MINUTE_MS
    if not minutes:
        return "for less than a minute" if silence.is_exact else "since the other nodes started"
    return f"for {'' if silence.is_exact else 'at least '}{format_duration(minutes * _MINUTE_MS)}"


def _of_lost(status: ClusterStatus, lost: Sequence[NodeStatus]) -> Problem:
    names = tuple(node.value.name for node in lost)
    what = (
        f"{names[0]} has lost its disk: its copies of records no longer count"
        if len(names) == 1
        else f"{list_names(names)} have lost their disks: their copies of records no longer count"
    )
    if needs_recovery(status):
        down = [node for node in status.nodes if not status.is_up(node) and node not in lost]
        start = f"start {list_names(node.value.name for node in down)} if you can. Otherwise, "
        running = [node.value.name for node in lost if status.is_up(node)]
        stop = f"stop {list_names(running)}, and "  # recovery is rejected while lost nodes respond
        advice = f"{start * bool(down)}{stop * bool(running)}run: {recover_command(status)}"
    else:
        is_empty = status.is_up(lost[0]) and not lost[0].value.is_disk_lost
        start = f"start {names[0]} with an empty data directory, and "
        advice = f"{start * (not is_empty)}run: perdure nodes replace {names[0]}"
    return Problem(Severity.WARNING, what, advice, nodes=names)


def _of_running(status: ClusterStatus, node: NodeStatus) -> Iterator[Problem]:
    name = node.value.name
    is_reported = node.node == status.seen_by and status.is_isolated
    if node.state in (NodeState.SUSPECT, NodeState.FAILING_OVER) and not is_reported:
        yield Problem(
            Severity.WARNING,
            f"{name} is {node.state.value.replace('_', ' ')}",
            "it has just started, was briefly frozen, or has an unstable network connection: "
            "perdure cluster wait",
            nodes=(name,),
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
            f"the clock of {name} is {format_seconds(abs(node.clock_error_ms))} {side} the other "
            "nodes: it will lead a partition only if no other node can",
            CLOCK_ADVICE,
        )
    if node.loop_lag_ms > _SLOW_LOOP_MS:
        yield Problem(
            Severity.WARNING,
            f"{name} is overloaded: its event loop was blocked for {node.loop_lag_ms} ms",
            "give the node more CPU, or reduce its load",
        )


def _of_states(status: ClusterStatus, node: NodeStatus) -> Iterator[Problem]:
    name, value = node.value.name, node.value
    if NodeRole.LOG_SERVER in value.roles and value.storage is StorageState.PROVISIONING:
        yield Problem(
            Severity.NOTE,
            f"{name} doesn't store log records yet",
            "wait a moment; if this persists, check its log and restart it",
            nodes=(name,),
        )
    if value.worker is WorkerState.ACTIVE and value.storage is StorageState.DISABLED:
        yield Problem(
            Severity.WARNING,
            f"{name} accepts partitions, but its storage is disabled: it stores no log records",
            f"enable it: perdure nodes undrain {name}",
            nodes=(name,),
            advice_spans=compose("undrain the node to enable it"),
            actions=(ProblemAction("undrain", "node", name),),
        )
    if value.worker is not WorkerState.ACTIVE and not status.is_single_node:
        yield Problem(
            Severity.NOTE,
            f"{name} is {'being ' * bool(removal_blockers(status, node))}drained",
            f"undrain the node to keep it, or finish the removal: perdure nodes remove {name} "
            "--drain",
            nodes=(name,),
            actions=(ProblemAction("undrain", "node", name),),
        )
