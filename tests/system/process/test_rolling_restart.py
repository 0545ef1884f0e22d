"""Stops nodes that run a program while clients wait on them."""

import asyncio
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.support.calls import Response, post_json, request
from tests.support.child_process import ManagedProcess, wait_listening
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import until
from tests.support.ports import free_port
from tests.system.process.counters import run_on, succeed

from perdure.server.node import CALLS_END_MS

pytestmark = pytest.mark.long

# No test waits for this timeout, so a node that does so fails its test.
_SETTINGS = {"PERDURE_SHUTDOWN_TIMEOUT": "1h", "PERDURE_WORKER__PARTITION_COUNT": "3"}
_PROGRAM = """
import asyncio
import os
import time
from pathlib import Path

import perdure

while Path(__file__).with_suffix(".hold").exists():
    time.sleep(0.05)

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


Path(os.environ["WORKER_PIDS"], str(os.getpid())).touch()
"""
_SERVICE_AT_ADDRESS = """
import asyncio
from pathlib import Path

import perdure


class Invoice(perdure.Object):
    @perdure.handler
    async def settle(self, order: str) -> str:
        while not await is_paid(order):
            await asyncio.sleep(0.2)
        return "settled"


@perdure.step
def is_paid(order: str) -> bool:
    Path(order).with_suffix(".seen").touch()
    return Path(order).exists()
"""


@asynccontextmanager
async def _running(
    folder: Path, count: int, with_program: int | None = None
) -> AsyncIterator[Sequence[ClusterNode]]:
    """Runs ``count`` nodes. The first ``with_program`` of them run the program; by default, all."""
    program = folder / "shop.py"
    program.write_text(_PROGRAM)
    cluster = Cluster(folder, _SETTINGS)
    nodes = cluster.nodes[:count]
    members = ", ".join(f"{node.node_name}={node.address}" for node in nodes)
    try:
        for node in nodes[:with_program]:
            node.command += [str(program), "--processes", "1"]
            (pids := folder / f"{node.node_name}.pids").mkdir()
            node.environment["WORKER_PIDS"] = str(pids)
        for node in nodes:
            node.environment["PERDURE_CLUSTER__MEMBERS"] = members
            node.environment["PERDURE_CLUSTER__REPLICATION"] = str(min(count, 2))
            node.start()
        for node in nodes:
            await _wait_serving(node)
        yield nodes
    finally:
        cluster.close()


@asynccontextmanager
async def _serving_invoices(folder: Path, nodes: Sequence[ClusterNode]) -> AsyncIterator[None]:
    """Runs a service that is registered by its address, and so outlives the nodes' workers."""
    program, port = folder / "invoices.py", free_port()
    program.write_text(_SERVICE_AT_ADDRESS)
    command = [sys.executable, "-m", "perdure", "run", str(program), "--bind-ip", "127.0.0.1"]
    service = ManagedProcess("invoices", [*command, "--port", str(port)], folder / "invoices.log")
    service.start()
    try:
        await wait_listening(service, port)
        await nodes[0].register(port)
        for node in nodes:
            await node.wait_for_service("Invoice")
        yield
    finally:
        service.close()


async def _wait_serving(node: ClusterNode) -> None:
    await node.wait_healthy()
    await until(
        lambda: request(node.ingress_port, "POST", "/Shop/ping"), lambda got: got.status == 200
    )


async def _begin_call(
    node: ClusterNode, order: Path, path: str = "/Shop/deliver"
) -> asyncio.Task[Response]:
    """Starts a call that ends once the file ``order`` exists."""
    call = asyncio.create_task(post_json(node.ingress_port, path, str(order)))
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


@pytest.mark.parametrize("index", [0, 2], ids=["with a program", "without a program"])
def test_restart_is_not_safe_while_a_node_waits_for_its_calls(tmp_path: Path, index: int) -> None:
    async def scenario() -> None:
        async with _running(tmp_path, 3, with_program=2) as nodes:
            node, other, order = nodes[index], nodes[1], tmp_path / "order"
            await succeed(other, "cluster wait")
            call = await _begin_call(node, order)
            node.signal(signal.SIGTERM)
            await node.wait_logged("node.draining")
            code, document, _ = await run_on(other, "cluster wait --timeout 0")
            assert (code, document["restart_blockers"]) == (1, [f"{node.node_name} is stopping"])

            order.touch()
            assert (await call).json() == "delivered"
            assert await asyncio.to_thread(node.wait_exit) == 0
            node.start()
            await succeed(other, "cluster wait")

    asyncio.run(scenario())


def test_only_node_with_workers_does_not_wait_for_calls(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _running(tmp_path, 3, with_program=1) as (node, _, _):
            call = await _begin_call(node, tmp_path / "order")
            node.signal(signal.SIGTERM)
            assert (await call).status == 503
            assert await asyncio.to_thread(node.wait_exit) == 0

    asyncio.run(scenario())


def test_node_stops_waiting_when_the_last_worker_has_exited(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _running(tmp_path, 3, with_program=2) as (node, other, _):
            call = await _begin_call(node, tmp_path / "order")
            node.signal(signal.SIGTERM)
            await _outlast_workers(node, call)
            other.signal(signal.SIGTERM)
            assert (await call).status == 503
            assert await asyncio.to_thread(node.wait_exit) == 0

    asyncio.run(scenario())


def test_node_waits_for_a_crashed_worker_to_be_restarted(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _running(tmp_path, 3, with_program=2) as (node, other, _):
            order, hold = tmp_path / "order", tmp_path / "shop.hold"
            call = await _begin_call(node, order)
            node.signal(signal.SIGTERM)
            await _outlast_workers(node, call)
            hold.touch()
            (worker,) = (tmp_path / f"{other.node_name}.pids").iterdir()
            os.kill(int(worker.name), signal.SIGKILL)
            await _outlast_workers(node, call)
            hold.unlink()
            order.touch()
            assert (await call).json() == "delivered"

    asyncio.run(scenario())


def test_only_node_with_workers_waits_for_a_service_at_an_address(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with (
            _running(tmp_path, 3, with_program=1) as nodes,
            _serving_invoices(tmp_path, nodes),
        ):
            node, order = nodes[0], tmp_path / "order"
            call = await _begin_call(node, order, "/Invoice/1/settle")
            node.signal(signal.SIGTERM)
            await _outlast_workers(node, call)
            order.touch()
            assert (await call).json() == "settled"

    asyncio.run(scenario())


def test_stopping_nodes_take_over_from_a_node_that_exits_first(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _running(tmp_path, 3) as nodes, _serving_invoices(tmp_path, nodes):
            first, *others = nodes
            await until(first.led)
            # These keys cover all three partitions.
            orders = [tmp_path / f"order-{key}" for key in range(16)]
            calls = [
                await _begin_call(others[0], order, f"/Invoice/{key}/settle")
                for key, order in enumerate(orders)
            ]
            # A node exits once its callers are served. This call keeps the quorum until the end.
            held = await _begin_call(others[1], tmp_path / "held", "/Invoice/held/settle")
            for node in others:
                node.signal(signal.SIGTERM)
            await asyncio.gather(*map(_outlast_workers, others, (calls[0], held)))
            first.signal(signal.SIGTERM)
            assert await asyncio.to_thread(first.wait_exit) == 0
            for order in orders:
                order.touch()
            assert [(await call).json() for call in calls] == ["settled"] * len(calls)
            held.cancel()

    asyncio.run(scenario())
