"""Merges the problems detected by each node, so that all nodes report the same status.

Any node can detect most problems, from the metadata store and from gossip. However, some problems
are visible to only one node. The node that receives a status request therefore collects a report
from each of the others, and then groups all the problems by cause.
"""

from collections.abc import Iterable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.admin.api.cluster import cluster_json as json
from perdure.admin.api.cluster.cluster_json import Cluster, cluster_json, problem_json
from perdure.admin.problems.cluster_status import ClusterStatus, NodeStatus, Silence
from perdure.admin.problems.problem_groups import group_problems, merge_reports
from perdure.admin.problems.problem_types import Problem, Severity, list_names
from perdure.admin.problems.problems import detect_problems
from perdure.admin.problems.restart_safety import restart_blockers
from perdure.cluster.protocol.log_types import NodeId


class _NodeSilence(msgspec.Struct):
    id: int
    silent_ms: int = 0
    is_silence_exact: bool = False


class NodeReport(msgspec.Struct):
    """The subset of another node's `Cluster` response that is needed for merging."""

    problems: list[json.Problem]
    nodes: list[_NodeSilence] = []
    restart_blockers: list[str] = []


def own_report(status: ClusterStatus) -> Cluster:
    """Returns this node's view of the cluster, for another node to merge with its own.

    The problems aren't grouped by cause, because the other node does that after merging.
    """
    name = status.name_of(status.seen_by)
    detected = sorted(detect_problems(status), key=lambda problem: problem.severity)
    listed = [problem_json(problem, name) for problem in detected]
    return replace(cluster_json(status), problems=listed, restart_blockers=restart_blockers(status))


def merged_status(
    status: ClusterStatus,
    reports: Mapping[NodeId, NodeReport],
    unanswered: Sequence[NodeId] = (),
    *,
    viewer: Caller | None = None,
) -> Cluster:
    """Returns the cluster status, including the problems reported by other nodes.

    Args:
        unanswered: Nodes that appear to be up, but sent no report.
        viewer: The caller, if it is restricted to some services. It sees only their pauses, and
            no node-local problems, because those mention services.
    """
    if viewer is not None:
        status = _with_visible_pauses(status, viewer)
    status = replace(status, nodes=tuple(_with_silence(node, reports) for node in status.nodes))
    detected = detect_problems(status)
    by_node = {status.name_of(node): [*_own_problems(each)] for node, each in reports.items()}
    by_node[status.name_of(status.seen_by)] = [each for each in detected if each.is_of_node]
    merged = merge_reports(by_node if viewer is None else {})
    shared = [each for each in detected if not each.is_of_node]
    silent = [_of_unanswered(status.names_of(unanswered))] if unanswered else []
    grouped = group_problems([*shared, *(problem for _, problem in merged), *silent])
    reporters = {problem.what: name for name, problem in merged}
    listed = [problem_json(replace(p, caused_by=()), reporters.get(p.what)) for p in grouped]

    # A node hands its partitions only to nodes that it sees as ready, so every view counts.
    blockers = [each.what for each in grouped if each.severity is Severity.CRITICAL]
    views = (restart_blockers(status), *(each.restart_blockers for each in reports.values()))
    blockers = blockers or [each.what for each in silent] or next(filter(None, views), [])
    return replace(cluster_json(status), problems=listed, restart_blockers=blockers)


def _with_visible_pauses(status: ClusterStatus, viewer: Caller) -> ClusterStatus:
    handlers = status.findings.handlers
    pauses = {
        target: pause
        for target, pause in handlers.pauses.items()
        if viewer.has_partial_access(Permission.LOOK, target.partition("/")[0])
    }
    findings = replace(status.findings, handlers=replace(handlers, pauses=pauses))
    return replace(status, findings=findings)


def _with_silence(node: NodeStatus, reports: Mapping[NodeId, NodeReport]) -> NodeStatus:
    """Returns a copy of ``node`` with the best estimate of how long it has been unreachable.

    This is the longest time that any node reports, because an observer that restarted during the
    outage has seen only part of it.
    """
    measured = [
        Silence(each.silent_ms, each.is_silence_exact)
        for report in reports.values()
        for each in report.nodes
        if each.id == node.node
    ]
    return replace(node, silence=max([node.silence, *measured]))


def _own_problems(report: NodeReport) -> Iterable[Problem]:
    for each in report.problems:
        if each.node:
            yield Problem(
                Severity[each.severity.upper()],
                each.what,
                each.advice,
                is_of_node=True,
                nodes=tuple(each.nodes or ()),
                caused_by=tuple(each.caused_by or ()),
                consequences=tuple(
                    Problem(
                        Severity[below.severity.upper()],
                        below.what,
                        each.advice,
                        what_spans=tuple(below.what_spans or ()),
                    )
                    for below in each.consequences or ()
                ),
                what_spans=tuple(each.what_spans or ()),
                advice_spans=tuple(each.advice_spans or ()),
                actions=tuple(each.actions or ()),
            )


def _of_unanswered(names: tuple[str, ...]) -> Problem:
    return Problem(
        Severity.WARNING,
        f"{list_names(names)} didn't respond, so this list may be incomplete",
        "a node that is starting or overloaded should respond soon: perdure cluster wait",
        caused_by=names,
    )
