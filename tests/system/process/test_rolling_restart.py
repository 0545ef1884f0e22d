"""Stops nodes that run a program while clients wait on them."""

import asyncio
import signal
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.support.polling import until
from tests.system.process.calls import Response, post_json, request
from tests.system.process.cluster import ClusterNode, ClusterServers

from perdure.server.node import CALLS_END_MS

pytestmark = pytest.mark.long

# No test waits for this timeout, so a node that does so fails its test.
_SETTINGS = {"PERDURE_SHUTDOWN_TIMEOUT": "1h", "PERDURE_WORKER__PARTITION_COUNT": "3"}
_PROGRAM = """
import asyncio
from pathlib import Path

import perdure

shop = perdure.Service("Shop")


@perdure.step
def is_paid(order: str) -> bool:
    Path(order).with_suffix(".seen").touch()
    return Path(order).exists()


@shop.handler
async def deliver(order: str) -> str:
    while not await is_paid(order):
        await asyncio.sleep(0.2)
    return "delivered"


@shop.handler
async def ping() -> None:
    pass
"""


@asynccontextmanager
async def _running(folder: Path, count: int) -> AsyncIterator[Sequence[ClusterNode]]:
    program = folder / "shop.py"
    program.write_text(_PROGRAM)
    cluster = ClusterServers(folder, _SETTINGS)
    nodes = cluster.nodes[:count]
    members = ", ".join(f"{node.node_name}={node.address}" for node in nodes)
    try:
        for node in nodes:
            node.command += [str(program), "--processes", "1"]
            node.environment["PERDURE_CLUSTER__MEMBERS"] = members
            node.environment["PERDURE_CLUSTER__REPLICATION"] = str(min(count, 2))
            node.start()
        for node in nodes:
            await _wait_serving(node)
        yield nodes
    finally:
        cluster.close()


async def _wait_serving(node: ClusterNode) -> None:
    await node.wait_healthy()
    await until(
        lambda: request(node.ingress_port, "POST", "/Shop/ping"), lambda got: got.status == 200
    )


async def _begin_call(node: ClusterNode, order: Path) -> asyncio.Task[Response]:
    """Starts a call that ends once the file ``order`` exists."""
    call = asyncio.create_task(post_json(node.ingress_port, "/Shop/deliver", str(order)))
    await until(order.with_suffix(".seen").exists)
    return call


async def _outlast_workers(node: ClusterNode, call: asyncio.Task[Response]) -> None:
    """Waits until the node has stopped its workers, and the least time for calls has passed."""

    def is_closed() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", node.ingress_port)) != 0

    await until(is_closed)
    await asyncio.wait([call], timeout=CALLS_END_MS / 1000 + 1)
    assert not call.done(), call.result()


def test_node_of_a_cluster_waits_for_its_calls_but_not_for_idle_clients(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _running(tmp_path, 3) as (node, other, _):
            order = tmp_path / "first"
            call = await _begin_call(node, order)
            with socket.create_connection(("127.0.0.1", node.ingress_port)):
                node.signal(signal.SIGTERM)
                await _outlast_workers(node, call)
                order.touch()
                assert (await call).json() == "delivered"
                assert await asyncio.to_thread(node.wait_exit) == 0

            call = await _begin_call(other, tmp_path / "second")
            other.signal(signal.SIGTERM)
            await _outlast_workers(other, call)
            other.signal(signal.SIGTERM)
            assert (await call).status == 503

    asyncio.run(scenario())


def test_only_node_of_a_cluster_does_not_wait_for_calls_that_cannot_finish(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _running(tmp_path, 1) as (node,):
            call = await _begin_call(node, tmp_path / "order")
            node.signal(signal.SIGTERM)
            assert (await call).status == 503
            assert await asyncio.to_thread(node.wait_exit) == 0

    asyncio.run(scenario())
