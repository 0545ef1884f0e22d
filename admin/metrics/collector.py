"""The metrics collector, which samples every metric from a snapshot of a node's statistics.

Metrics with one value per node, partition or listener are declared in node_metrics. Clusters,
maintenance, sources and streams have their own modules. All other metrics are declared here.
"""

import sys
from collections.abc import Iterable, Iterator

import perdure
from perdure.access.authenticator import PortStatistics
from perdure.admin.metrics import (
    cluster_metrics,
    maintenance_metrics,
    node_metrics,
    source_metrics,
    stream_metrics,
)
from perdure.admin.metrics.cluster_metrics import collect_cluster, count_node_states
from perdure.admin.metrics.maintenance_metrics import collect_findings
from perdure.admin.metrics.metric_types import (
    Metric,
    Row,
    Sample,
    Series,
    count_only_summary,
    counter,
    gauge,
    metrics_of,
    sample_each,
    sample_rows,
    summary,
)
from perdure.admin.metrics.node_statistics import NodeStatistics
from perdure.admin.metrics.stream_metrics import collect_streams
from perdure.admin.problems.checks.problems import count_findings
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.core.limits import STATISTICS_ROWS_PER_DAY_MAX
from perdure.engine.tables.schedules import RunStatus
from perdure.node.invoker.attempt_stats import AttemptEnd, AttemptStatistics
from perdure.node.partition.outcome_counts import OutcomeCounts
from perdure.node.schedules.statistics import ScheduleStatistics
from perdure.node.webhooks.statistics import WebhookStatistics

_RUN_OUTCOMES = {
    RunStatus.RUNNING: "started",
    RunStatus.SUCCEEDED: "succeeded",
    RunStatus.FAILED: "failed",
    RunStatus.CANCELED: "canceled",
    RunStatus.MISSED: "missed",
    RunStatus.SKIPPED: "skipped",
    RunStatus.QUEUED: "queued",
}


def _attempts(node: NodeStatistics) -> Iterator[tuple[str, AttemptStatistics]]:
    """Yields ``(partition number as a string, attempt statistics)`` for each local partition."""
    for partition in node.runtime.partitions:
        yield str(partition.partition), partition.leader.invoker.attempts


def _attempts_by_status(node: NodeStatistics) -> Series:
    for partition, attempts in _attempts(node):
        yield ("started", "", partition), attempts.started
        yield ("completed", "", partition), attempts.ended[AttemptEnd.COMPLETED]
        yield ("suspended", "", partition), attempts.ended[AttemptEnd.SUSPENDED]
        yield ("failed", "true", partition), attempts.ended[AttemptEnd.RETRIED]
        yield ("failed", "false", partition), attempts.ended[AttemptEnd.FAILED]


def _responses_by_status(node: NodeStatistics) -> Series:
    # Partitions are not summed, for the reason given in node_metrics.PARTITION.
    for partition, attempts in _attempts(node):
        for status, count in sorted(attempts.responses.items()):
            yield ("http", str(status), partition), count


def _by_outcome(counted: Iterable[tuple[tuple[str, ...], OutcomeCounts]]) -> Series:
    for names, outcomes in counted:
        for outcome, count in outcomes.counts.items():
            yield (*names, outcome), count


def _nodes_by_state(node: NodeStatistics) -> Series:
    counts = count_node_states(node.cluster) if node.cluster is not None else {NodeState.ALIVE: 1}
    return ((state.value, counts.get(state, 0)) for state in NodeState)


def _blocked_partitions(node: NodeStatistics) -> Series:
    for partition in node.runtime.partitions:
        name, processor = str(partition.partition), partition.processor
        yield (name, "halted"), processor.is_halted
        yield (name, "disk_full"), node.runtime.writer.is_full or processor.is_unwritable


def _archived_lsns(node: NodeStatistics) -> Series:
    if node.snapshots is not None:
        for partition in node.runtime.partitions:
            yield str(partition.partition), node.snapshots.archived.get(partition.partition, 0)


_BUILD_AND_INGRESS: tuple[Row[NodeStatistics], ...] = (
    gauge(
        "perdure_build_info",
        "Always 1. The labels contain the perdure and Python versions.",
        lambda _: [((perdure.__version__, sys.version.split()[0]), 1)],
        "version",
        "python",
    ),
    counter(
        "restate_ingress_requests_total",
        "Ingress requests. Each is counted as `admitted` when it starts, and again with its "
        "outcome: `completed`, `request_error`, `ingress_error` or `invocation_error`. A request "
        "over the limit is counted only as `rate-limited`. The service and type labels are empty "
        "if not yet known.",
        lambda n: (((r.status.value, r.service, r.kind), r.count) for r in n.ingress.requests),
        "status",
        "rpc_service",
        "rpc_type",
    ),
    summary(
        "restate_ingress_request_duration_seconds",
        "Time from the arrival of an ingress request to its response. `rpc_type` is call, send, "
        "attach, output or awakeable.",
        lambda n: (((each.service, each.kind), each.summary) for each in n.ingress.latencies),
        "rpc_service",
        "rpc_type",
    ),
)

_RUNTIME: tuple[Row[NodeStatistics], ...] = (
    counter(
        "restate_invoker_invocation_tasks_total",
        "Attempts. Each is counted as `started`, and again with its outcome: `completed`, "
        "`suspended` or `failed`. `transient` is true for failures that are retried. An attempt "
        "in which the handler returns an error is `completed`, so use `perdure_invocations_total` "
        "to count failed invocations.",
        _attempts_by_status,
        "status",
        "transient",
        "partition_id",
    ),
    summary(
        "restate_invoker_task_duration_seconds",
        "Duration of attempts, including failed ones.",
        lambda n: ((partition, attempts.duration) for partition, attempts in _attempts(n)),
        "partition_id",
    ),
    counter(
        "perdure_invoker_aborted_attempts_total",
        "Attempts that were aborted by an operator or by this node shutting down.",
        lambda n: ((partition, a.ended[AttemptEnd.ABORTED]) for partition, a in _attempts(n)),
        "partition",
    ),
    counter(
        "restate_invoker_client_requests_total",
        "Responses from services to attempts, by HTTP status, since this node became the "
        "partition's leader.",
        _responses_by_status,
        "type",
        "status_code",
        "partition_id",
    ),
    gauge(
        "restate_failure_detector_nodes_total",
        "Cluster nodes by state.",
        _nodes_by_state,
        "state",
    ),
    gauge(
        "restate_partition_blocked_flare",
        "1 while the partition rejects new work: `halted` after an internal error, or `disk_full`.",
        _blocked_partitions,
        "partition",
        "reason",
    ),
    count_only_summary(
        "restate_partition_apply_command_duration_seconds",
        "Applied records. Only `_count` is reported, because individual records are not timed.",
        lambda n: ((str(p.partition), p.processor.applied_count) for p in n.runtime.partitions),
        "partition",
    ),
    counter(
        "perdure_admin_requests_total",
        "Completed admin API requests.",
        lambda n: ((f"{digit}xx", count) for digit, count in sorted(n.admin.responses.items())),
        "status_class",
    ),
    gauge(
        "perdure_partition_archived_lsn",
        "LSN up to which valid snapshots cover the partition, so that the log can be trimmed. 0 if "
        "there are no usable snapshots. Present only if a snapshot destination is set.",
        _archived_lsns,
        "partition",
    ),
    summary(
        "perdure_log_commit_seconds",
        "Time from appending a record until it is committed. Sampled, with one record per "
        "partition timed at a time.",
        lambda n: n.runtime.commits,
    ),
)

_PORTS: tuple[Row[PortStatistics], ...] = (
    gauge(
        "perdure_port_is_exposed",
        "1 while the port accepts unauthenticated remote requests without being explicitly "
        "configured as open. `perdure auth status` shows the callers.",
        lambda p: p.is_exposed,
        "port",
    ),
    counter(
        "perdure_credentials_refused_total",
        "Requests with invalid credentials: unknown or expired API keys, and invalid tokens.",
        lambda p: p.refused,
        "port",
    ),
)

_INVOCATIONS: tuple[Row[NodeStatistics], ...] = (
    counter(
        "perdure_invocations_total",
        "Finished invocations: `succeeded`, `rejected` with a 4xx error, `failed` with any other "
        "error, `timed_out` at their deadline, `canceled` or `killed`. Starts at 0 for each "
        "registered handler. Counted by the partition's leader, so use the sum over all nodes.",
        lambda n: _by_outcome(n.outcomes.items()),
        "service",
        "handler",
        "outcome",
    ),
    counter(
        "perdure_invocation_seconds_total",
        "Total duration of the invocations in `perdure_invocations_total`, from when each was due "
        "until it finished. Includes time spent queued, suspended or paused.",
        lambda n: ((key, each.duration_ms / 1000) for key, each in n.outcomes.items()),
        "service",
        "handler",
    ),
    counter(
        "perdure_unawaited_rejections_total",
        "The `rejected` invocations in `perdure_invocations_total` for which no client or handler "
        "was waiting when they ended, such as sends and scheduled runs.",
        lambda n: ((key, each.unawaited_rejections) for key, each in n.outcomes.items()),
        "service",
        "handler",
    ),
)

DJANGO_TASKS: tuple[Row[NodeStatistics], ...] = (
    counter(
        "perdure_django_tasks_total",
        "The invocations in `perdure_invocations_total` that ran a Django task, by task. A task's "
        "series appear when it first finishes. A node counts up to "
        f"{STATISTICS_ROWS_PER_DAY_MAX:,} tasks separately. Further ones share an empty `task`, "
        "and all counts then restart on the next UTC day.",
        lambda n: _by_outcome(n.task_outcomes.items()),
        "service",
        "handler",
        "task",
        "outcome",
    ),
    counter(
        "perdure_django_task_unawaited_rejections_total",
        "The invocations in `perdure_unawaited_rejections_total` that ran a Django task, by task.",
        lambda n: ((key, each.unawaited_rejections) for key, each in n.task_outcomes.items()),
        "service",
        "handler",
        "task",
    ),
)

HOOKS: tuple[Row[WebhookStatistics], ...] = (
    counter(
        "perdure_hook_events_total",
        "Invocation events that triggered a hook, in partitions that this node leads.",
        lambda w: sorted(w.events.items()),
        "hook",
        "event",
    ),
    counter(
        "perdure_hook_deliveries_total",
        "Requests to hook URLs: `delivered` or `failed`. Most failed requests are retried.",
        lambda w: sorted(w.deliveries.items()),
        "hook",
        "outcome",
    ),
    counter(
        "perdure_webhooks_total",
        "Incoming webhook requests: `accepted`, `wrong_signature`, or `refused` for another "
        "reason. Redeliveries are counted again.",
        lambda w: sorted(w.received.items()),
        "webhook",
        "outcome",
    ),
)

HANDLERS: tuple[Row[NodeStatistics], ...] = (
    counter(
        "perdure_gathered_calls_total",
        "Calls that were combined by debouncing or batching, in partitions that this node leads.",
        lambda n: sorted(n.coalesced_calls.items()),
        "handler",
    ),
    counter(
        "perdure_gathered_runs_total",
        "Handler runs that resulted from debouncing or batching.",
        lambda n: sorted(n.coalesced_runs.items()),
        "handler",
    ),
    gauge(
        "perdure_service_processes",
        "Workers connected to this node that receive new calls to a service. Calls wait while this "
        "is 0. Not reported for services registered by URL.",
        lambda n: sorted(n.service_processes.items()),
        "service",
    ),
    gauge(
        "perdure_service_waiting_invocations",
        "Invocations on this node that are ready to run but are waiting for a worker with a free "
        "slot, or for any worker to connect. Includes those with a step that waits for a slot, "
        "and an estimate of those whose timer is overdue. "
        "Excludes invocations held back by a limit, an object's lock or a retry delay. Scale "
        "workers on the sum over all nodes. Not reported for services registered by URL.",
        lambda n: sorted(n.service_waiting.items()),
        "service",
    ),
)

_HOSTS_MAX = 100  # Bounds the cardinality, since callers choose the host names.
_WORKERS: tuple[Row[NodeStatistics], ...] = (
    gauge(
        "perdure_worker_problems",
        "Workers that are `frozen`, are in a `crash_loop`, or have a `wrong_clock`, "
        "`abandoned_steps` or `blocked_slots`: all slots of a limit are held by steps that wait "
        "for other invocations. "
        "`missing_host` counts hosts without a worker that invocations are waiting for. "
        "Several nodes can count the same worker or host.",
        lambda n: sorted(n.worker_problems.items()),
        "problem",
    ),
    gauge(
        "perdure_stalled_queues",
        "Queues whose work is due, but is behind invocations that have stopped advancing: a "
        "handler's `slots`, a `pool`, an `object` or a `schedule`. Several nodes can count the "
        "same handler.",
        lambda n: sorted(n.stalled_queues.items()),
        "kind",
    ),
    gauge(
        "perdure_version_failing_handlers",
        "Handlers that fail clearly more often on a new version than on the last good one. Only "
        "the leader of partition 0 reports this, for the whole cluster. An HTTP deployment has no "
        "`program`, and its `version` is its ID.",
        lambda n: [((each.program, each.version), len(each.failing)) for each in n.rollouts],
        "program",
        "version",
    ),
    gauge(
        "perdure_host_waiting_invocations",
        "Invocations on this node that are waiting for a host that has no worker for them. "
        f"Reported for the {_HOSTS_MAX} hosts with the longest queues.",
        lambda n: sorted([*n.host_waiting.items()][:_HOSTS_MAX]),
        "host",
    ),
    gauge(
        "perdure_check_findings",
        "Invocations, stored values and schedules on this node that the background check has "
        "flagged. With the severity `error`, they can't continue on the program's current version. "
        "The other severities are `warning` and `unchecked`.",
        lambda n: sorted(count_findings(n.checks).items()),
        "program",
        "severity",
    ),
)

POOLS: tuple[Row[NodeStatistics], ...] = (
    gauge(
        "perdure_pool_places",
        "The pool's concurrency limit, if it has one. Reported by the pool's leader, and only for "
        "pools that have their own rule without `*`.",
        lambda n: ((p.pool, p.limit) for p in n.pools if p.limit is not None),
        "pool",
    ),
    gauge(
        "perdure_pool_places_used",
        "Invocations running in the pool.",
        lambda n: ((p.pool, p.running) for p in n.pools),
        "pool",
    ),
    gauge(
        "perdure_pool_waiting",
        "Invocations queued in the pool.",
        lambda n: ((p.pool, p.waiting) for p in n.pools),
        "pool",
    ),
    gauge(
        "perdure_pool_oldest_waiting_seconds",
        "How long the first invocation in the pool's queue has been waiting.",
        lambda n: ((p.pool, p.waited_ms / 1000) for p in n.pools),
        "pool",
    ),
    counter(
        "perdure_pool_refused_total",
        "Client calls rejected with status 429 because the queue limit of `rule` was reached. "
        "Counted by the pool's leader.",
        lambda n: n.rejected_calls.items(),
        "rule",
    ),
)

_SCHEDULES: tuple[Row[ScheduleStatistics], ...] = (
    counter(
        "perdure_schedule_runs_total",
        "Scheduled runs: `started`, then `succeeded`, `failed` or `canceled`. A run can also be "
        "`missed` while no node was up, `skipped` because of the previous run, or `queued` behind "
        "it.",
        lambda s: ((outcome, s.runs.get(status, 0)) for status, outcome in _RUN_OUTCOMES.items()),
        "outcome",
    ),
    summary(
        "perdure_schedule_lateness_seconds",
        "How late scheduled runs start. Missed runs are excluded.",
        lambda s: s.lateness,
    ),
)

METRICS: tuple[Metric, ...] = (
    *metrics_of(_BUILD_AND_INGRESS),
    *stream_metrics.METRICS,
    *metrics_of(_INVOCATIONS),
    *metrics_of(DJANGO_TASKS),
    *metrics_of(_RUNTIME),
    *metrics_of(node_metrics.NODE),
    *metrics_of(node_metrics.PARTITION),
    *metrics_of(node_metrics.LISTENER),
    *metrics_of(_PORTS),
    *metrics_of(node_metrics.SNAPSHOTS),
    *metrics_of(node_metrics.BACKUP),
    *metrics_of(node_metrics.PERIODIC),
    *metrics_of(HOOKS),
    *metrics_of(HANDLERS),
    *metrics_of(_WORKERS),
    *cluster_metrics.METRICS,
    *maintenance_metrics.METRICS,
    *metrics_of(POOLS),
    *metrics_of(_SCHEDULES),
    *source_metrics.METRICS,
)
"""Every metric that a node exposes, in the order used on the reference page."""


def collect(node: NodeStatistics) -> Iterator[Sample]:
    """Yields the values of all metrics, grouped by metric."""
    runtime = node.runtime
    yield from sample_rows(_BUILD_AND_INGRESS, node)
    yield from collect_streams(node.ingress)
    yield from sample_rows(_INVOCATIONS, node)
    yield from sample_rows(DJANGO_TASKS, node)
    yield from sample_rows(_RUNTIME, node)
    yield from sample_rows(node_metrics.NODE, node)
    yield from sample_each(node_metrics.PARTITION, runtime.partitions, lambda p: str(p.partition))
    yield from sample_each(node_metrics.LISTENER, node.listeners, lambda s: s.name.value)
    yield from collect_access(node.ports)
    if node.snapshots is not None:
        yield from sample_rows(node_metrics.SNAPSHOTS, node.snapshots)
        if node.snapshots.backup is not None:
            yield from sample_rows(node_metrics.BACKUP, node.snapshots.backup)
        if node.snapshots.periodic is not None:
            yield from sample_rows(node_metrics.PERIODIC, node.snapshots.periodic)
    yield from sample_rows(HOOKS, node.webhooks)
    yield from sample_rows(HANDLERS, node)
    yield from sample_rows(_WORKERS, node)
    yield from sample_rows(cluster_metrics.PROBLEMS, node.problems)
    if node.cluster is not None:
        yield from collect_cluster(node.cluster, runtime.trims)
        yield from collect_findings(node.cluster.status)
    yield from sample_rows(POOLS, node)
    yield from sample_rows(_SCHEDULES, runtime.schedules)
    yield from sample_rows(source_metrics.SOURCES, runtime.sources)


def collect_access(ports: tuple[PortStatistics, ...]) -> Iterator[Sample]:
    return sample_each(_PORTS, ports, lambda p: p.port.value)
