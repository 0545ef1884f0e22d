"""Computes the values of all metrics from a node's statistics. Pure.

Metrics with one value per node, partition or listener are rows of node_metrics. Those of clusters,
maintenance, sources and streams have separate modules. All others are defined here.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence

import perdure
from perdure.admin.metrics import (
    cluster_metrics,
    maintenance_metrics,
    node_metrics,
    source_metrics,
    stream_metrics,
)
from perdure.admin.metrics.cluster_metrics import collect_cluster, collect_trims, count_node_states
from perdure.admin.metrics.maintenance_metrics import collect_findings
from perdure.admin.metrics.metric_types import Kind, Metric, Row, Sample, counter, gauge
from perdure.admin.metrics.node_statistics import NodeStatistics
from perdure.admin.metrics.stream_metrics import collect_streams
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.engine.tables.schedules import RunStatus
from perdure.node.access.gate import PortStatistics
from perdure.node.invoker.attempt_stats import AttemptEnd
from perdure.node.partition.pool_statistics import PoolStatistics
from perdure.node.runtime.single_node_runtime import PartitionStatistics
from perdure.node.schedules.statistics import ScheduleStatistics
from perdure.node.webhooks.statistics import WebhookStatistics

COMMIT_SECONDS = Metric(
    "perdure_log_commit_seconds",
    Kind.SUMMARY,
    "Time from appending a record until it is committed. Sampled, with one record per partition "
    "timed at a time.",
)
BUILD = Metric(
    "perdure_build_info",
    Kind.GAUGE,
    "Always 1. The labels contain the perdure and Python versions.",
    ("version", "python"),
)
REQUESTS = Metric(
    "restate_ingress_requests_total",
    Kind.COUNTER,
    "Ingress requests. Each is counted as `admitted` when it starts, and again with its outcome: "
    "`completed`, `request_error`, `ingress_error` or `invocation_error`. A request over the "
    "limit is counted only as `rate-limited`. The service and type labels are empty if not yet "
    "known.",
    ("status", "rpc_service", "rpc_type"),
)
REQUEST_SECONDS = Metric(
    "restate_ingress_request_duration_seconds",
    Kind.SUMMARY,
    "Time from the arrival of an ingress request to its response. `rpc_type` is call, send, "
    "attach, output or awakeable.",
    ("rpc_service", "rpc_type"),
)
TASKS = Metric(
    "restate_invoker_invocation_tasks_total",
    Kind.COUNTER,
    "Attempts. Each is counted as `started`, and again with its outcome: `completed`, `suspended` "
    "or `failed`. `transient` is true for failures that are retried.",
    ("status", "transient", "partition_id"),
)
TASK_SECONDS = Metric(
    "restate_invoker_task_duration_seconds",
    Kind.SUMMARY,
    "Duration of attempts, including failed ones.",
    ("partition_id",),
)
ABORTED = Metric(
    "perdure_invoker_aborted_attempts_total",
    Kind.COUNTER,
    "Attempts that were aborted by an operator or by this node shutting down.",
    ("partition",),
)
ANSWERS = Metric(
    "restate_invoker_client_requests_total",
    Kind.COUNTER,
    "Responses from services to attempts, by HTTP status, since this node became the partition's "
    "leader.",
    ("type", "status_code", "partition_id"),
)
NODES = Metric(
    "restate_failure_detector_nodes_total",
    Kind.GAUGE,
    "Cluster nodes by state.",
    ("state",),
)
FLARE = Metric(
    "restate_partition_blocked_flare",
    Kind.GAUGE,
    "1 while the partition rejects new work: `halted` after an internal error, or `disk_full`.",
    ("partition", "reason"),
)
APPLIED = Metric(
    "restate_partition_apply_command_duration_seconds",
    Kind.COUNT,
    "Applied records. Only `_count` is reported, because individual records are not timed.",
    ("partition",),
)
ARCHIVED = Metric(
    "perdure_partition_archived_lsn",
    Kind.GAUGE,
    "LSN up to which valid snapshots cover the partition, so that the log can be trimmed. 0 if "
    "there are no usable snapshots. Present only if a snapshot destination is set.",
    ("partition",),
)
ADMIN_ANSWERS = Metric(
    "perdure_admin_requests_total", Kind.COUNTER, "Completed admin API requests.", ("status_class",)
)

_PORT_ROWS: tuple[Row[PortStatistics], ...] = (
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
PORT_METRICS: tuple[Metric, ...] = tuple(row.metric for row in _PORT_ROWS)

HOOK_EVENTS = Metric(
    "perdure_hook_events_total",
    Kind.COUNTER,
    "Invocation events that triggered a hook, in partitions that this node leads.",
    ("hook", "event"),
)
HOOK_DELIVERIES = Metric(
    "perdure_hook_deliveries_total",
    Kind.COUNTER,
    "Requests to hook URLs: `delivered` or `failed`. Most failed requests are retried.",
    ("hook", "outcome"),
)

WEBHOOKS = Metric(
    "perdure_webhooks_total",
    Kind.COUNTER,
    "Incoming webhook requests: `accepted`, `wrong_signature`, or `refused` for another reason. "
    "Redeliveries are counted again.",
    ("webhook", "outcome"),
)

HOOK_METRICS = (HOOK_EVENTS, HOOK_DELIVERIES, WEBHOOKS)

GATHERED_CALLS = Metric(
    "perdure_gathered_calls_total",
    Kind.COUNTER,
    "Calls that were combined by debouncing or batching, in partitions that this node leads.",
    ("handler",),
)
GATHERED_RUNS = Metric(
    "perdure_gathered_runs_total",
    Kind.COUNTER,
    "Handler runs that resulted from debouncing or batching.",
    ("handler",),
)
SERVICE_PROCESSES = Metric(
    "perdure_service_processes",
    Kind.GAUGE,
    "Workers connected to this node that receive new calls to a service. Calls wait while this is "
    "0. Not reported for services registered by URL.",
    ("service",),
)
SERVICE_WAITING = Metric(
    "perdure_service_waiting_invocations",
    Kind.GAUGE,
    "Invocations on this node that are ready to run but are waiting for a worker with a free "
    "slot, or for any worker to connect. Excludes invocations held back by a limit, an object's "
    "lock or a retry delay. Scale workers on the sum over all nodes. Not reported for services "
    "registered by URL.",
    ("service",),
)
WORKER_PROBLEMS = Metric(
    "perdure_worker_problems",
    Kind.GAUGE,
    "Workers that are `frozen`, are in a `crash_loop`, have `abandoned_steps`, or have "
    "`blocked_slots`: all slots of a limit are held by steps that wait for other invocations. "
    "`missing_host` counts hosts without a worker that sticky invocations are waiting for. "
    "Several nodes can count the same worker or host.",
    ("problem",),
)
HANDLER_METRICS = (GATHERED_CALLS, GATHERED_RUNS, SERVICE_PROCESSES, SERVICE_WAITING)

POOL_PLACES = Metric(
    "perdure_pool_places",
    Kind.GAUGE,
    "The pool's concurrency limit, if it has one. Reported by the pool's leader, and only for "
    "pools that have their own rule without `*`.",
    ("pool",),
)
POOL_USED = Metric(
    "perdure_pool_places_used", Kind.GAUGE, "Invocations running in the pool.", ("pool",)
)
POOL_WAITING = Metric(
    "perdure_pool_waiting", Kind.GAUGE, "Invocations queued in the pool.", ("pool",)
)
POOL_OLDEST = Metric(
    "perdure_pool_oldest_waiting_seconds",
    Kind.GAUGE,
    "How long the first invocation in the pool's queue has been waiting.",
    ("pool",),
)
POOL_REFUSED = Metric(
    "perdure_pool_refused_total",
    Kind.COUNTER,
    "Client calls rejected with status 429 because the queue limit of `rule` was reached. Counted "
    "by the pool's leader.",
    ("rule",),
)
POOL_METRICS = (POOL_PLACES, POOL_USED, POOL_WAITING, POOL_OLDEST, POOL_REFUSED)

SCHEDULE_RUNS = Metric(
    "perdure_schedule_runs_total",
    Kind.COUNTER,
    "Scheduled runs: `started`, then `succeeded`, `failed` or `canceled`. A run can also be "
    "`missed` while no node was up, `skipped` because of the previous run, or `queued` behind it.",
    ("outcome",),
)
SCHEDULE_LATENESS = Metric(
    "perdure_schedule_lateness_seconds",
    Kind.SUMMARY,
    "How late scheduled runs start. Missed runs are excluded.",
)
SCHEDULE_METRICS = (SCHEDULE_RUNS, SCHEDULE_LATENESS)
_RUN_OUTCOMES = {
    RunStatus.RUNNING: "started",
    RunStatus.SUCCEEDED: "succeeded",
    RunStatus.FAILED: "failed",
    RunStatus.CANCELED: "canceled",
    RunStatus.MISSED: "missed",
    RunStatus.SKIPPED: "skipped",
    RunStatus.QUEUED: "queued",
}

METRICS: tuple[Metric, ...] = (
    BUILD,
    REQUESTS,
    REQUEST_SECONDS,
    *stream_metrics.METRICS,
    TASKS,
    TASK_SECONDS,
    ABORTED,
    ANSWERS,
    NODES,
    FLARE,
    APPLIED,
    ADMIN_ANSWERS,
    ARCHIVED,
    COMMIT_SECONDS,
    *(row.metric for row in node_metrics.NODE),
    *(row.metric for row in node_metrics.PARTITION),
    *(row.metric for row in node_metrics.LISTENER),
    *PORT_METRICS,
    *(row.metric for row in node_metrics.SNAPSHOTS),
    *HOOK_METRICS,
    *HANDLER_METRICS,
    WORKER_PROBLEMS,
    *cluster_metrics.METRICS,
    *maintenance_metrics.METRICS,
    *POOL_METRICS,
    *SCHEDULE_METRICS,
    *source_metrics.METRICS,
)
"""All metrics of a node, in the order of the reference page."""


def collect(node: NodeStatistics) -> Iterator[Sample]:
    """Yields the values of all metrics, grouped by metric."""
    yield Sample(BUILD, (perdure.__version__, sys.version.split()[0]), 1)
    yield from _ingress(node)
    yield from collect_streams(node.ingress)
    yield from _attempts(node.runtime.partitions)
    counts = count_node_states(node.cluster) if node.cluster is not None else {NodeState.ALIVE: 1}
    for state in NodeState:
        yield Sample(NODES, (state.value,), counts.get(state, 0))
    for partition in node.runtime.partitions:
        name = str(partition.partition)
        yield Sample(FLARE, (name, "halted"), partition.processor.is_halted)
        is_full = node.runtime.writer.is_full or partition.processor.is_unwritable
        yield Sample(FLARE, (name, "disk_full"), is_full)
    for partition in node.runtime.partitions:
        yield Sample(APPLIED, (str(partition.partition),), partition.processor.applied_count)
    for kind, count in sorted(node.admin.responses.items()):
        yield Sample(ADMIN_ANSWERS, (f"{kind}xx",), count)
    yield Sample(COMMIT_SECONDS, (), node.runtime.commits)
    yield from _schedules(node.runtime.schedules)
    yield from source_metrics.collect_sources(node.runtime.sources)
    for row in node_metrics.NODE:
        yield Sample(row.metric, (), row.read(node))
    for item in node_metrics.PARTITION:
        for partition in node.runtime.partitions:
            yield Sample(item.metric, (str(partition.partition),), item.read(partition))
    for entry in node_metrics.LISTENER:
        for listener in node.listeners:
            yield Sample(entry.metric, (listener.name.value,), entry.read(listener))
    yield from collect_access(node.ports)
    yield from _snapshots(node)
    yield from _pools(node.pools, node.refused_calls)
    yield from _hooks(node.webhooks)
    yield from _handlers(node)
    yield from cluster_metrics.collect_problems(node.problems)
    if node.cluster is not None:
        yield from collect_cluster(node.cluster)
        yield from collect_trims(node.runtime.trims)
        yield from collect_findings(node.cluster.status)


def _snapshots(node: NodeStatistics) -> Iterator[Sample]:
    if node.snapshots is None:
        return
    for partition in node.runtime.partitions:
        lsn = node.snapshots.archived.get(partition.partition, 0)
        yield Sample(ARCHIVED, (str(partition.partition),), lsn)
    for row in node_metrics.SNAPSHOTS:
        yield Sample(row.metric, (), row.read(node.snapshots))


def _ingress(node: NodeStatistics) -> Iterator[Sample]:
    for request in node.ingress.requests:
        labels = (request.status.value, request.service, request.kind)
        yield Sample(REQUESTS, labels, request.count)
    for latency in node.ingress.latencies:
        yield Sample(REQUEST_SECONDS, (latency.service, latency.kind), latency.summary)


def _attempts(partitions: tuple[PartitionStatistics, ...]) -> Iterator[Sample]:
    for partition in partitions:
        name = str(partition.partition)
        attempts = partition.leader.invoker.attempts
        yield Sample(TASKS, ("started", "", name), attempts.started)
        yield Sample(TASKS, ("completed", "", name), attempts.ended[AttemptEnd.COMPLETED])
        yield Sample(TASKS, ("suspended", "", name), attempts.ended[AttemptEnd.SUSPENDED])
        yield Sample(TASKS, ("failed", "true", name), attempts.ended[AttemptEnd.RETRIED])
        yield Sample(TASKS, ("failed", "false", name), attempts.ended[AttemptEnd.FAILED])
    for partition in partitions:
        duration = partition.leader.invoker.attempts.duration
        yield Sample(TASK_SECONDS, (str(partition.partition),), duration)
    for partition in partitions:
        ended = partition.leader.invoker.attempts.ended
        yield Sample(ABORTED, (str(partition.partition),), ended[AttemptEnd.ABORTED])
    for partition in partitions:  # not summed, for the reason given in node_metrics.PARTITION
        for status, count in sorted(partition.leader.invoker.attempts.responses.items()):
            yield Sample(ANSWERS, ("http", str(status), str(partition.partition)), count)


def collect_access(ports: tuple[PortStatistics, ...]) -> Iterator[Sample]:
    for row in _PORT_ROWS:
        for port in ports:
            yield Sample(row.metric, (port.port.value,), row.read(port))


def _hooks(webhooks: WebhookStatistics) -> Iterator[Sample]:
    found = (webhooks.events, webhooks.deliveries, webhooks.received)
    for metric, counts in zip(HOOK_METRICS, found, strict=True):
        for labels, count in sorted(counts.items()):
            yield Sample(metric, labels, count)


def _handlers(node: NodeStatistics) -> Iterator[Sample]:
    found = (node.gathered_calls, node.gathered_runs, node.service_processes, node.service_waiting)
    for metric, counts in zip(HANDLER_METRICS, found, strict=True):
        for name, count in sorted(counts.items()):
            yield Sample(metric, (name,), count)
    for problem, count in sorted(node.worker_problems.items()):
        yield Sample(WORKER_PROBLEMS, (problem,), count)


def _pools(pools: Sequence[PoolStatistics], refused_calls: Mapping[str, int]) -> Iterator[Sample]:
    for pool in pools:
        if pool.limit is not None:
            yield Sample(POOL_PLACES, (pool.pool,), pool.limit)
    for pool in pools:
        yield Sample(POOL_USED, (pool.pool,), pool.running)
    for pool in pools:
        yield Sample(POOL_WAITING, (pool.pool,), pool.waiting)
    for pool in pools:
        yield Sample(POOL_OLDEST, (pool.pool,), pool.waited_ms / 1000)
    for pattern, count in refused_calls.items():
        yield Sample(POOL_REFUSED, (pattern,), count)


def _schedules(found: ScheduleStatistics) -> Iterator[Sample]:
    for status, outcome in _RUN_OUTCOMES.items():
        yield Sample(SCHEDULE_RUNS, (outcome,), found.runs.get(status, 0))
    yield Sample(SCHEDULE_LATENESS, (), found.lateness)
