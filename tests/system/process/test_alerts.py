"""The bundled alert rules and dashboards, in a real Prometheus that watches three nodes."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import request
from tests.support.child_process import ROOT
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import until
from tests.system.process.counters import succeed
from tests.system.process.prometheus import PROMETHEUS, Prometheus

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not PROMETHEUS, reason="Prometheus isn't installed"),
]

_PARTITIONS = 3
_PROGRAM = """
import asyncio

from perdure import Retry, Service, step

shop = Service("Shop")
exports = Service("Exports", concurrency=1)
idle = Service("OldIdle")
called = Service("OldCalled")


@step(retry=Retry(tries=1))
async def send_email() -> None:
    raise ConnectionError("the mail server is down")


@step
async def render() -> None:
    await asyncio.sleep(20)


@shop.handler
async def order() -> None: ...


@shop.handler
async def notify() -> None:
    await send_email()


@shop.handler(retry=Retry(tries=2))
async def refund() -> None:
    raise KeyError("amount")


@exports.handler
async def export() -> None:
    await render()


@idle.handler
async def ping() -> None: ...


@called.handler
async def greet() -> None: ...
"""
_VARIABLES = {"$cluster": ".*", "$node": ".*", "$__rate_interval": "5m"}


def test_incidents_fire_their_alerts_and_a_rolling_restart_fires_none(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _monitored_cluster(tmp_path) as (nodes, prometheus):
            await _restart_one_by_one(nodes, prometheus)
            await _rename_services(tmp_path, nodes, prometheus)
            await _cause_incidents(tmp_path, nodes, prometheus)
            await _check_dashboards(prometheus)
            await _lose_nodes(nodes, prometheus)
            assert await prometheus.count_failed_evaluations() == 0, prometheus.log_tail()

    asyncio.run(scenario())


@asynccontextmanager
async def _monitored_cluster(folder: Path) -> AsyncIterator[tuple[list[ClusterNode], Prometheus]]:
    (program := folder / "shop.py").write_text(_PROGRAM)
    cluster = Cluster(folder, {"PERDURE_WORKER__PARTITION_COUNT": str(_PARTITIONS)})
    cluster.partition_count = _PARTITIONS
    for node in cluster.nodes:
        launch = (node.command[0], "-m", "tests.system.process.slow_disk_server")
        node.command = [*launch, *node.command[3:], str(program), "--processes", "1"]
        node.environment["SLOW_DISK_FILE"] = str(folder / f"{node.node_name}.slow")
    prometheus = Prometheus(folder / "prometheus")
    prometheus.discover([])
    try:
        cluster.start()
        prometheus.start()
        await cluster.wait_healthy()
        for node in cluster.nodes:
            await _wait_serving(node, "Shop/order")
        await prometheus.wait_ready()
        prometheus.discover(cluster.nodes)
        await prometheus.wait_until("count(perdure_build_info) == 3")
        await prometheus.wait_quiet()
        yield cluster.nodes, prometheus
    finally:
        prometheus.close()
        cluster.close()


async def _restart_one_by_one(nodes: Sequence[ClusterNode], prometheus: Prometheus) -> None:
    for node in nodes:
        assert await asyncio.to_thread(node.terminate) == 0
        # Otherwise, a quick restart could fall between two scrapes.
        await prometheus.wait_until(f'up{{instance="127.0.0.1:{node.own_port}"}} == 0')
        node.start()
        await _wait_serving(node, "Shop/order")
        await succeed(node, "cluster wait")
    # An alert that stayed pending would fire once its original duration had passed.
    await prometheus.wait_quiet()
    assert await prometheus.history('durations="original", alertstate="firing"') == []


async def _rename_services(
    folder: Path, nodes: Sequence[ClusterNode], prometheus: Prometheus
) -> None:
    (folder / "shop.py").write_text(_PROGRAM.replace('"Old', '"New'))
    for node in nodes:
        response = await request(node.admin_port, "POST", "/perdure/workers/reload")
        assert response.status == 200, response
    await _wait_serving(nodes[0], "NewIdle/ping")
    await prometheus.wait_until('count(perdure_service_processes{service=~"Old.*"} == 0) == 6')
    # The old names stay registered, so the status warns that they have no worker.
    await prometheus.wait_quiet(ignoring="PerdureClusterWarning")


async def _cause_incidents(
    folder: Path, nodes: Sequence[ClusterNode], prometheus: Prometheus
) -> None:
    """Overlaps independent incidents, and checks that each alert points to its cause."""
    await _send(nodes[0], "Shop/refund")
    await _send(nodes[0], "OldCalled/greet")
    await _send(nodes[0], "Exports/export", 400)
    (slow_disk := folder / "n3.slow").touch()
    alerts = asyncio.gather(
        prometheus.wait_firing("PerdureFailureRateHigh", handler="notify"),
        prometheus.wait_firing("PerdureInvocationsPaused"),
        prometheus.wait_firing("PerdureBacklogGrowing", service="Exports"),
        prometheus.wait_firing("PerdureServiceWithoutProcess", service="OldCalled"),
        prometheus.wait_firing("PerdureSyncSlow", node_name="n3"),
    )
    while not alerts.done():
        await asyncio.gather(
            _send(nodes[0], "Shop/notify", 5), _send(nodes[1], "Exports/export", 5)
        )
        await asyncio.wait([alerts], timeout=0.5)
    await alerts
    slow_disk.unlink()

    assert await prometheus.history('service="OldIdle"') == []


async def _check_dashboards(prometheus: Prometheus) -> None:
    dashboards = [json.loads(path.read_text()) for path in ROOT.glob("deploy/grafana/*.json")]
    assert dashboards
    for dashboard in dashboards:
        results = [await prometheus.query(query) for query in _queries(dashboard["panels"])]
        assert results[0], f"the first panel of {dashboard['title']} is empty"
        for variable in dashboard["templating"]["list"]:
            if variable["type"] == "query":
                match = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["definition"])
                assert match, variable
                selector, label = _interpolate(match[1]), match[2]
                assert await prometheus.get(f"label/{label}/values", {"match[]": selector})


async def _lose_nodes(nodes: Sequence[ClusterNode], prometheus: Prometheus) -> None:
    nodes[0].kill()
    await prometheus.wait_firing("PerdureNodeDown", instance=f"127.0.0.1:{nodes[0].own_port}")
    await prometheus.wait_firing("PerdureNodeUnreachable", node_name="n2")

    # Kubernetes removes pods that it can't schedule from discovery, so `up` vanishes with them.
    prometheus.discover([])
    await prometheus.wait_until("absent(up)")
    await prometheus.wait_firing("PerdureClusterMissing", cluster_name="localcluster")


async def _wait_serving(node: ClusterNode, handler: str) -> None:
    await node.wait_healthy()
    await until(
        lambda: request(node.ingress_port, "POST", f"/{handler}"),
        lambda response: response.status == 200,
        details=node.log_tail,
    )


async def _send(node: ClusterNode, handler: str, count: int = 1) -> None:
    sends = [request(node.ingress_port, "POST", f"/{handler}/send") for _ in range(count)]
    for response in await asyncio.gather(*sends):
        assert response.status == 202, response


def _queries(panels: list[dict[str, Any]]) -> Iterator[str]:
    for panel in panels:
        yield from (_interpolate(target["expr"]) for target in panel.get("targets", ()))
        yield from _queries(panel.get("panels", []))


def _interpolate(query: str) -> str:
    """Replaces Grafana's variables as if every cluster and node were selected."""
    return re.sub(r"\$\w+", lambda match: _VARIABLES[match[0]], query)
