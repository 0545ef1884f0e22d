"""Scrapes of a live node: all metrics exist, and their values follow the invocations."""

import asyncio
import errno
from itertools import count
from typing import Any

import pytest
from tests.admin.metrics.metrics_harness import (
    DEADLINE_SECONDS,
    PARTITION_COUNT,
    ScenarioRunner,
    Scrape,
    ask,
)
from tests.support.polling import until

from perdure.admin.metrics import cluster_metrics, maintenance_metrics, source_metrics
from perdure.admin.metrics.collector import DJANGO_TASKS, HANDLERS, HOOKS, METRICS, POOLS
from perdure.admin.metrics.metric_types import Kind, metrics_of
from perdure.admin.metrics.node_metrics import PERIODIC
from perdure.storage.lmdb_store import LmdbStore

# Metrics of existing dashboards that apply here. The others are about Kafka, RocksDB and gossip.
DASHBOARD_NAMES = (
    "restate_ingress_requests_total",
    "restate_ingress_request_duration_seconds_sum",
    "restate_ingress_request_duration_seconds_count",
    "restate_ingress_request_duration_seconds",
    "restate_invoker_invocation_tasks_total",
    "restate_invoker_task_duration_seconds",
    "restate_invoker_task_duration_seconds_count",
    "restate_invoker_concurrency_limit",
    "restate_invoker_concurrency_slots_acquired",
    "restate_invoker_concurrency_slots_released",
    "restate_invoker_enqueue_total",
    "restate_invoker_client_requests_total",
    "restate_invoker_sent_bytes_total",
    "restate_invoker_received_bytes_total",
    "restate_num_partitions",
    "restate_num_active_partitions",
    "restate_num_active_partition_leaders",
    "restate_failure_detector_nodes_total",
    "restate_partition_blocked_flare",
    "restate_partition_apply_command_duration_seconds_count",
    "restate_partition_applied_lsn_lag",
    "restate_partition_num_unknown_applied_lsn_lag",
    "restate_partition_start_total",
    "restate_partition_stop_total",
    "restate_partition_shuffle_message_total",
    "restate_bifrost_replicatedloglet_enqueued_records_total",
    "restate_bifrost_replicatedloglet_read_record_total",
    "restate_ingress_http_connection_created_total",
    "restate_ingress_http_connection_dropped_total",
    "restate_connection_pool_connection_opened_total",
    "restate_connection_pool_connection_closed_total",
    "restate_connection_pool_connection_open_failed_total",
    "restate_connection_pool_stream_opened_total",
    "restate_connection_pool_stream_closed_total",
    "restate_jemalloc_resident_bytes",
)
TASKS = "restate_invoker_invocation_tasks_total"

# A single node doesn't have the metrics of a cluster, but for its problems. Those of scopes, hooks,
# Django tasks, hosts, programs and subscriptions need an entry.
_OF_SEVERAL = (
    *set(cluster_metrics.METRICS) - set(metrics_of(cluster_metrics.PROBLEMS)),
    *maintenance_metrics.METRICS,
    *metrics_of(PERIODIC),
    *metrics_of(POOLS),
    *metrics_of(HOOKS),
    *metrics_of(HANDLERS),
    *metrics_of(DJANGO_TASKS),
    *(metric for metric in METRICS if {"host", "program"} & {*metric.labels}),
    *(metric for metric in source_metrics.METRICS if metric.labels),
)
_OF_ONE_NODE = [metric for metric in METRICS if metric not in _OF_SEVERAL]


def grown(before: Scrape, after: Scrape, name: str, **labels: str) -> float:
    """Returns the growth of the sum of all series with these labels."""
    known = [value for found, value in before.samples(name) if labels.items() <= found.items()]
    return after.total(name, **labels) - sum(known)


def test_scrape_has_exactly_the_defined_metrics(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        assert (await runner.harness.call("/Probe/hello", "all")).status == 200
        scrape = await runner.harness.scrape()
        expected = {
            metric.name.removesuffix("_total") if metric.kind is Kind.COUNTER else metric.name
            for metric in _OF_ONE_NODE
        }
        assert set(scrape.families) == expected
        for name in DASHBOARD_NAMES:
            assert list(scrape.samples(name)), name

    runner.run(scenario())


def test_types_help_and_common_labels(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        assert (await runner.harness.call("/Probe/hello", "all")).status == 200
        scrape = await runner.harness.scrape()
        for metric in _OF_ONE_NODE:
            is_counter = metric.kind is Kind.COUNTER and metric.name.endswith("_total")
            family = scrape.families[
                metric.name.removesuffix("_total") if is_counter else metric.name
            ]
            is_summary = metric.kind in (Kind.SUMMARY, Kind.COUNT)
            if metric.kind is Kind.COUNTER and not is_counter:
                assert family.type == "unknown"
            else:
                assert family.type == ("summary" if is_summary else metric.kind.value)
            assert family.documentation == metric.meaning
            for sample in family.samples:
                assert sample.labels["cluster_name"] == "testing"
                assert sample.labels["node_name"] == "one"
                own = set(sample.labels) - {"cluster_name", "node_name", "quantile"}
                assert own == set(metric.labels), sample

    runner.run(scenario())


def test_names_and_meanings_are_well_formed() -> None:
    assert len({metric.name for metric in METRICS}) == len(METRICS)
    for metric in METRICS:
        assert metric.name.startswith(("restate_", "perdure_", "process_"))
        assert metric.meaning.endswith("."), metric
        if metric.kind is Kind.COUNTER and metric.name.startswith("perdure_"):
            assert metric.name.endswith("_total")


@pytest.mark.slow
def test_full_disk_is_reported_if_only_tables_are_affected(
    runner: ScenarioRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log has files in reserve, so it may accept records long after the tables can't grow."""
    commit = LmdbStore.commit
    is_full = False

    def refuse(store: LmdbStore, *changes: Any) -> None:
        if is_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        commit(store, *changes)

    async def wait_for(expected: int) -> None:
        names = ("perdure_wal_is_full", "restate_partition_blocked_flare")
        await until(
            runner.harness.scrape,
            lambda scrape: {min(1, scrape.total(name)) for name in names} == {expected},
        )
        health = await ask(runner.harness.info.admin_url, "GET", "/health")
        assert health.status == (503 if expected else 200)

    async def scenario() -> None:
        nonlocal is_full
        # The first snapshot set flushes the tables at an unpredictable moment.
        await until(
            runner.harness.scrape,
            lambda scrape: scrape.total("perdure_snapshots_backup_lag_seconds") == 0,
        )
        is_full = True
        # A flush of earlier changes may fail first, which rejects the call or stops it halfway.
        key = {"idempotency-key": "full disk"}
        assert (await runner.harness.call("/Probe/hello/send", "all", **key)).status in (202, 503)
        await wait_for(1)
        is_full = False
        await wait_for(0)
        assert (await runner.harness.call("/Probe/hello", "all", **key)).status == 200

    monkeypatch.setattr(LmdbStore, "commit", refuse)
    runner.run(scenario())


def test_partition_and_node_counts(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        scrape = await runner.harness.scrape()
        for name in ("partitions", "active_partitions", "active_partition_leaders"):
            assert scrape.total(f"restate_num_{name}") == PARTITION_COUNT
        assert scrape.total("restate_failure_detector_nodes_total", state="alive") == 1
        for state in ("suspect", "dead", "failing_over"):
            assert scrape.total("restate_failure_detector_nodes_total", state=state) == 0
        assert scrape.total("restate_partition_blocked_flare") == 0
        assert scrape.total("perdure_partitions_halted") == 0
        assert scrape.total("perdure_wal_is_full") == 0
        assert scrape.total("perdure_partition_is_leading") == PARTITION_COUNT
        assert scrape.total("restate_invoker_concurrency_limit", invoker_id="1") == 1000
        assert scrape.total("perdure_node_generation") == 1
        assert scrape.total("process_resident_memory_bytes") > 10_000_000
        assert scrape.total("process_cpu_seconds_total") > 0
        assert scrape.total("process_open_fds") > 3

    runner.run(scenario())


def test_calls_change_metrics_of_ingress_invoker_and_log(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        harness = runner.harness
        before = await harness.scrape()
        for _ in range(5):
            assert (await harness.call("/Probe/hello", "you")).status == 200
        after = await harness.wait_scrape(
            lambda scrape: grown(before, scrape, TASKS, status="completed") == 5
        )
        greeting = {"rpc_service": "Probe", "rpc_type": "call"}
        requests = "restate_ingress_requests_total"
        assert grown(before, after, requests, status="completed", **greeting) == 5
        assert grown(before, after, requests, status="admitted") == 5
        seconds = "restate_ingress_request_duration_seconds"
        assert grown(before, after, f"{seconds}_count", **greeting) == 5
        assert 0 < grown(before, after, f"{seconds}_sum", **greeting) < 50
        median = after.total(seconds, quantile="0.5", **greeting)
        assert 0 < median <= after.total(seconds, quantile="1", **greeting)
        assert grown(before, after, TASKS, status="started") == 5
        assert grown(before, after, "restate_invoker_task_duration_seconds_count") == 5
        assert grown(before, after, "restate_invoker_concurrency_slots_acquired") == 5
        assert grown(before, after, "restate_invoker_concurrency_slots_released") == 5
        assert grown(before, after, "restate_invoker_enqueue_total") == 5
        assert grown(before, after, "restate_invoker_client_requests_total", status_code="200") == 5
        assert grown(before, after, "restate_connection_pool_stream_opened_total") == 5
        assert grown(before, after, "restate_invoker_sent_bytes_total") > 5 * 50
        assert grown(before, after, "restate_invoker_received_bytes_total") > 5 * 50
        applied = "restate_partition_apply_command_duration_seconds_count"
        # Each call has at least two records: the invocation, and the effects of its attempt.
        assert grown(before, after, applied) >= 10
        appended = "restate_bifrost_replicatedloglet_enqueued_records_total"
        assert grown(before, after, appended) == grown(before, after, applied)
        assert grown(before, after, "perdure_log_tail_lsn") == grown(before, after, applied)
        assert after.total("restate_partition_applied_lsn_lag") == 0
        assert grown(before, after, "perdure_wal_groups_total") >= 2
        assert grown(before, after, "perdure_wal_bytes_total") > 500
        assert grown(before, after, "restate_ingress_http_connection_created_total") == 5

    runner.run(scenario())


@pytest.mark.slow
def test_attempts_are_counted_by_result(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        harness = runner.harness
        before = await harness.scrape()
        assert (await harness.call("/Probe/nap")).status == 200
        after = await harness.wait_scrape(
            lambda scrape: grown(before, scrape, TASKS, status="completed") == 1
        )
        assert grown(before, after, TASKS, status="suspended") == 1
        assert grown(before, after, TASKS, status="started") == 2

        assert (await harness.call("/Probe/stumble", "metrics")).status == 200
        before, after = after, await harness.scrape()
        assert grown(before, after, TASKS, status="failed", transient="true") == 1
        assert grown(before, after, TASKS, status="failed", transient="false") == 0

        assert (await harness.call("/Probe/fall")).status == 500
        before, after = after, await harness.scrape()
        assert grown(before, after, TASKS, status="failed", transient="true") == 1
        assert grown(before, after, TASKS, status="failed", transient="false") == 1

        assert (await harness.call("/Probe/refuse")).status == 418
        before, after = after, await harness.scrape()
        assert grown(before, after, TASKS, status="failed") == 0
        failed = "restate_ingress_requests_total"
        assert grown(before, after, failed, status="invocation_error", rpc_service="Probe") == 1

    runner.run(scenario())


@pytest.mark.slow
def test_pending_requests_are_counted(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        harness = runner.harness
        call = asyncio.create_task(harness.call("/Probe/await_word"))
        waiting = await harness.wait_scrape(
            lambda scrape: scrape.total("perdure_ingress_pending_requests") == 1
        )
        assert waiting.total("perdure_http_server_exchanges", listener="ingress") == 1
        await harness.wait_scrape(lambda scrape: scrape.total("perdure_partition_waiters") == 1)
        await harness.wait_scrape(lambda scrape: scrape.total(TASKS, status="suspended") >= 1)
        await harness.wait_scrape(lambda scrape: scrape.total("perdure_invoker_running") == 0)
        call.cancel()
        await asyncio.gather(call, return_exceptions=True)
        await harness.wait_scrape(
            lambda scrape: scrape.total("perdure_ingress_pending_requests") == 0
        )

    runner.run(scenario())


def test_calls_between_partitions_are_counted(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        harness, sent = runner.harness, "restate_partition_shuffle_message_total"
        before = after = await harness.scrape()
        async with asyncio.timeout(DEADLINE_SECONDS):
            for number in count():  # each name has a partition
                assert (await harness.call("/Probe/hello_once", f"n{number}")).status == 200
                after = await harness.scrape()
                if grown(before, after, sent) > 0:
                    break
        await harness.wait_scrape(
            lambda scrape: scrape.total("restate_partition_shuffle_inflight") == 0
        )

    runner.run(scenario())


@pytest.mark.slow
def test_failed_connections_to_services_are_counted(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        harness = runner.harness
        before = await harness.scrape()
        host = "http://127.0.0.1:1/"  # a port without a listener
        with pytest.raises(AssertionError):
            await harness.register(host)
        after = await harness.scrape()
        failed = "restate_connection_pool_connection_open_failed_total"
        assert grown(before, after, failed) >= 1
        assert grown(before, after, "perdure_admin_requests_total") >= 1

    runner.run(scenario())


@pytest.mark.slow
def test_statements_are_counted(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        harness = runner.harness
        assert (await harness.call("/Probe/hello", "counted")).status == 200
        before = await harness.scrape()
        assert (await harness.query("select id, target from sys_invocation")).status == 200
        assert (await harness.query("select nope")).status == 400
        after = await harness.scrape()
        assert grown(before, after, "perdure_query_answered_statements_total") == 1
        assert grown(before, after, "perdure_query_failed_statements_total") == 1
        assert grown(before, after, "perdure_query_rows_read_total") >= 1
        assert after.total("perdure_query_running_statements") == 0
        assert after.total("perdure_query_waiting_statements") == 0
        # Long responses are sent in chunks.
        columns = "information_schema.columns"
        statement = f"select a.column_name, b.* from {columns} a, {columns} b limit 50000"
        answer = await harness.query(statement)
        assert len(answer.body) > 1_000_000 and answer.body.endswith(b"\r\n0\r\n\r\n")
        assert (await harness.scrape()).total("perdure_http_server_streaming_answers") == 0
        # A response that fails midway lacks its last chunk.
        statement = f"select 1 / (row_number() over () - 60000) as x from {columns} a, {columns} b"
        assert not (await harness.query(statement)).body.endswith(b"\r\n0\r\n\r\n")
        scrape = await harness.scrape()
        assert scrape.total("perdure_http_server_cut_answers_total", listener="admin") == 1

    runner.run(scenario())
