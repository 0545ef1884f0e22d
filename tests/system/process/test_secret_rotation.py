"""The secret of a cluster is replaced node by node, under load, and no call fails."""

import asyncio
import sys
from functools import partial
from pathlib import Path

import pytest
from tests.support.calls import request
from tests.support.child_process import ManagedProcess, wait_listening
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import until
from tests.support.ports import free_port
from tests.system.process.echo_service import HANDLER, SERVICE
from tests.system.process.load_balancer import LoadBalancer

pytestmark = pytest.mark.long

_CALLERS = 4
_PAUSE_SECONDS = 0.01
_SECRET, _OTHER = "PERDURE_CLUSTER__SECRET_FILE", "PERDURE_CLUSTER__OTHER_SECRET_FILE"


async def restart(cluster: Cluster, node: ClusterNode, settings: dict[str, str]) -> None:
    """Restarts a node with other settings, and waits until all nodes see each other."""
    assert await asyncio.to_thread(node.terminate) == 0, node.log_tail()
    node.environment.update(settings)
    node.start()
    await node.wait_healthy()
    await cluster.wait_alive()


async def replace_secret(cluster: Cluster, former: Path, new: Path) -> None:
    """Restarts all nodes three times. In between, they have different settings."""
    for settings in (
        {_OTHER: str(new)},
        {_SECRET: str(new), _OTHER: str(former)},
        {_OTHER: ""},
    ):
        for node in cluster.nodes:
            await restart(cluster, node, settings)


async def call_meanwhile(cluster: Cluster, former: Path, new: Path) -> LoadBalancer:
    """Sends calls until the secret is replaced."""
    balancer = LoadBalancer([node.ingress_port for node in cluster.nodes])
    replacing = asyncio.create_task(replace_secret(cluster, former, new))

    async def call_repeatedly() -> None:
        while not replacing.done():
            await balancer.call(f"/{SERVICE}/{HANDLER}", b"hello")
            await asyncio.sleep(_PAUSE_SECONDS)

    await asyncio.gather(*(call_repeatedly() for _ in range(_CALLERS)))
    await replacing
    balancer.close()
    return balancer


def test_no_call_fails_while_the_secret_is_replaced(tmp_path: Path) -> None:
    former, new = tmp_path / "former", tmp_path / "new"
    former.write_text("the former secret of the cluster")
    new.write_text("the new secret of the cluster")
    port = free_port()
    command = [sys.executable, "-m", "tests.system.process.echo_service", "--port", str(port)]
    echo = ManagedProcess("echo", command, tmp_path / "echo.log")
    cluster = Cluster(tmp_path, {_SECRET: str(former)})

    async def run() -> LoadBalancer:
        echo.start()
        await wait_listening(echo, port)
        cluster.start()
        await cluster.wait_healthy()
        await cluster.nodes[0].register(port)
        for node in cluster.nodes:
            await until(
                partial(request, node.admin_port, "GET", f"/services/{SERVICE}"),
                lambda response: response.status == 200,
            )
        return await call_meanwhile(cluster, former, new)

    try:
        balancer = asyncio.run(run())
    finally:
        cluster.close()
        echo.close()
    assert balancer.failures == []
    assert set(balancer.answered) == set(balancer.ports)
