"""The node's own port: health before and after the start, and rejected requests."""

from pathlib import Path

import pytest
from tests.admin.metrics.metrics_harness import PARTITION_COUNT, MetricsHarness, ScenarioRunner, ask
from tools.metrics_reference import text

from perdure.admin.metrics.http_endpoint import MetricsEndpoint
from perdure.core.executor import SingleThreadExecutor
from perdure.core.invariant import InvariantViolation
from perdure.node.ingress.node_health import NodeHealth
from perdure.node.partition.processor import Processor

PAGE = Path(__file__).resolve().parents[3] / "docs" / "metrics.md"


def test_health_of_running_node(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        answer = await runner.harness.watch("/health")
        assert answer.status == 200
        assert answer.headers["content-type"] == "application/json"
        document = answer.json()
        assert document["status"] == "Alive"
        assert document["node_id"] == "N1:1"
        assert document["cluster_name"] == "testing"
        assert document["node_name"] == "one"
        assert document["worker_status"] == "Ready"
        assert document["log_server_status"] == "Ready"
        assert document["halted_partitions"] == []
        assert "worker" in document["roles"]
        urls = {entry["name"]: entry["address"] for entry in document["advertised_addresses"]}
        assert urls == {
            "http-ingress-server": runner.harness.info.ingress_url,
            "admin-api-server": runner.harness.info.admin_url,
            "message-fabric-server": runner.harness.info.node_url,
        }
        bound = {entry["name"]: entry["address"] for entry in document["bound_addresses"]}
        assert f"http://{bound['http-ingress-server']}/" == runner.harness.info.ingress_url

    runner.run(scenario())


def test_unknown_paths_and_methods_are_rejected(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        for path in ("/", "/debug/pprof/heap", "/metrics/more"):
            answer = await runner.harness.watch(path)
            assert answer.status == 404
            assert answer.json()["restate_code"] == "REQ0002"
        for path in ("/health", "/ready", "/metrics"):
            refused = await runner.harness.watch(path, "POST")
            assert (refused.status, refused.headers["allow"]) == (405, "GET, HEAD")
            head = await runner.harness.watch(path, "HEAD")
            assert (head.status, head.body) == (200, b"")
            assert int(head.headers["content-length"]) > 0
        assert (await runner.harness.watch("/metrics?name[]=up")).status == 200

    runner.run(scenario())


def test_starting_node_has_health_but_no_metrics(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        rendering = SingleThreadExecutor("test")
        try:
            endpoint = MetricsEndpoint("testing", "two", NodeHealth(), rendering)
            url = await runner.harness.serve(endpoint)
            answer = await ask(url, "GET", "/health")
            assert (answer.status, answer.json()["status"]) == (200, "StartingUp")
            assert (await ask(url, "GET", "/metrics")).status == 503
            waiting = await ask(url, "GET", "/ready")
            assert (waiting.status, waiting.json()["is_ready"]) == (503, False)
        finally:
            rendering.close()

    runner.run(scenario())


@pytest.mark.slow
def test_metrics_after_restart_and_halted_partition(tmp_path: Path, service: str) -> None:
    runner = ScenarioRunner(MetricsHarness(tmp_path))

    async def scenario() -> None:
        harness = runner.harness
        await harness.register(service)
        assert (await harness.call("/Probe/hello", "you")).status == 200
        await harness.restart()
        scrape = await harness.scrape()
        assert scrape.total("perdure_node_generation") == 2
        assert (await harness.watch("/health")).json()["node_id"] == "N1:2"
        assert scrape.total("perdure_boot_replayed_records") == 0  # a clean stop flushes everything
        assert scrape.total("restate_partition_start_total") == PARTITION_COUNT

        halted = _processors(harness)[1]
        halted._halt(InvariantViolation("as the test wants", {}))
        scrape = await harness.scrape()
        assert scrape.total("perdure_partitions_halted") == 1
        assert scrape.total("restate_num_active_partitions") == PARTITION_COUNT - 1
        assert scrape.total("restate_num_active_partition_leaders") == PARTITION_COUNT - 1
        flare = "restate_partition_blocked_flare"
        assert scrape.total(flare, partition="1", reason="halted") == 1
        assert scrape.total(flare, partition="0", reason="halted") == 0
        health = (await harness.watch("/health")).json()
        assert (health["worker_status"], health["halted_partitions"]) == ("Degraded", [1])

    try:
        runner.run(scenario())
    finally:
        runner.close()


def _processors(harness: MetricsHarness) -> list[Processor]:
    host = harness.node.components.runtime
    return [led.processor for led in host.partitions]


def test_reference_page_is_up_to_date() -> None:
    assert PAGE.read_text() == text(), "make generate"
