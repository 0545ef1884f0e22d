"""A process with handlers that reaches one node of a cluster, or a load balancer, serves them all.

Meanwhile the node that passes its connections on, leaders and the process itself are killed.
"""

import asyncio
import re
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
from tests.support.calls import post_json, request
from tests.support.child_process import ManagedProcess
from tests.support.cluster import Cluster
from tests.support.local_admin import request_locally
from tests.support.polling import until
from tests.support.ports import free_ports
from tests.support.tcp_proxy import TcpProxy
from tests.system.process.connected_clients import Clients, check_results
from tests.system.process.connected_program import STEPS
from tests.system.process.worker_processes import WorkersProcess
from tests.web.proxies import ReverseProxy

from perdure.core.limits import PORTS_PER_ENGINE_PROCESS

pytestmark = pytest.mark.long

_PROGRAM = Path(__file__).with_name("connected_program.py")


def _process(folder: Path, port: int, key: str = "") -> ManagedProcess:
    command = [sys.executable, "-m", "perdure", "run", str(_PROGRAM)]
    command += ["--connect", f"http://127.0.0.1:{port}"]
    environment = {"LEDGER": str(folder / "ledger"), "PERDURE_AUTH_TOKEN": key}
    return ManagedProcess("handlers", command, folder / "handlers.log", environment)


@asynccontextmanager
async def _cluster(folder: Path) -> AsyncIterator[Cluster]:
    cluster = Cluster(folder)
    try:
        cluster.start()
        await cluster.wait_healthy()
        yield cluster
    finally:
        cluster.close()


def test_process_that_reaches_one_node_serves_all_partitions(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _cluster(tmp_path) as cluster:
            relay = cluster.nodes[0]
            process = _process(tmp_path, relay.ingress_port)
            process.start()
            clients = Clients(cluster.nodes)

            async def kill_relay() -> None:
                relay.kill()
                relay.start()

            async def kill_leader() -> None:
                leader = max(cluster.nodes[1:], key=lambda node: len(led[node.node_name]))
                leader.kill()
                leader.start()

            async def kill_process() -> None:
                process.kill()
                process.start()

            async def pause_relay() -> None:
                relay.signal(signal.SIGSTOP)
                await cluster.wait_led([node for node in cluster.nodes if node is not relay])
                relay.signal(signal.SIGCONT)

            try:
                await clients.wait_known()
                async with clients.busy():
                    await clients.progress()
                    for fault in (kill_relay, kill_leader, kill_process, pause_relay):
                        led = {node.node_name: await node.led() for node in cluster.nodes}
                        await fault()
                        await clients.progress()
            finally:
                process.close()
            check_results(tmp_path, clients)

    asyncio.run(scenario())


async def check_inspection(cluster: Cluster) -> None:
    """Inspects one invocation through every node, two of which have to forward the request."""
    first, body = cluster.nodes[0], {"name": "oncall", "rights": ["inspect"]}
    guest = (await post_json(first.admin_port, "/perdure/keys", body | {"name": "guest"})).json()
    created = await asyncio.to_thread(request_locally, first.data, "POST", "/perdure/keys", body)
    key = created["key"]
    listing = await request(first.admin_port, "GET", "/perdure/invocations?limit=1")
    path = f"/perdure/invocations/{listing.json()['invocations'][0]['id']}/inspect"
    for node in cluster.nodes:
        signed = partial(
            request, node.admin_port, "POST", path, b"", {"authorization": f"Bearer {key}"}
        )
        # The key takes a moment to reach the other nodes, and the worker to reconnect to them.
        response = await until(signed, lambda got: "report" in got.json())
        assert len(response.json()["report"]["commands"]) == STEPS
        for headers in ({}, {"authorization": f"Bearer {guest['key']}"}):
            anonymous = await request(node.admin_port, "POST", path, b"", headers)
            assert anonymous.json()["unavailable"]["code"] == "needs-key"


def test_websocket_connections_are_relayed_to_other_nodes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _cluster(tmp_path) as cluster:
            first = cluster.nodes[0]
            body = {"name": "work", "role": "service"}
            key = (await post_json(first.admin_port, "/perdure/keys", body)).json()["key"]
            async with ReverseProxy(first.ingress_port, "reject") as proxy:
                process = _process(tmp_path, proxy.port, key)
                process.start()
                clients = Clients(cluster.nodes)
                try:
                    await clients.wait_known()
                    async with clients.busy():
                        await clients.progress()
                        proxy.disconnect()
                        await clients.progress()
                    await check_inspection(cluster)
                finally:
                    process.close()
            upgraded = b"".join(head for head in proxy.heads if b"websocket" in head)
            assert {b"2", b"3"} <= set(re.findall(rb"node=(\d)", upgraded))
            check_results(tmp_path, clients)

    asyncio.run(scenario())


def test_process_behind_a_load_balancer_serves_all_partitions(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _cluster(tmp_path) as cluster:
            balancer = TcpProxy(*(node.ingress_port for node in cluster.nodes))
            document = {"name": "handlers", "role": "service"}
            made = await post_json(cluster.nodes[0].admin_port, "/perdure/keys", document)
            process = _process(tmp_path, balancer.port, made.json()["key"])
            process.start()
            clients = Clients(cluster.nodes)
            try:
                await clients.wait_known()
                async with clients.busy():
                    await clients.progress()
                    for node in cluster.nodes:
                        node.kill()
                        await clients.progress()
                        node.start()
                        await cluster.wait_healthy()
                assert len(await _connected(cluster)) == 1
                port = cluster.nodes[0].admin_port
                await request(port, "DELETE", "/perdure/keys/handlers")
                await until(partial(_connected, cluster), lambda found: not found)
            finally:
                process.close()
                balancer.close()
            check_results(tmp_path, clients)

    asyncio.run(scenario())


def test_process_serves_all_workers_behind_a_port(tmp_path: Path) -> None:
    async def scenario() -> None:
        server = WorkersProcess(tmp_path, 2, free_ports(2 * PORTS_PER_ENGINE_PROCESS))
        process = _process(tmp_path, server.ingress_port)
        try:
            server.start()
            await server.wait_spread()
            process.start()
            clients = Clients([server])
            await clients.wait_known()
            await asyncio.gather(*(clients.call(f"c{number}") for number in range(20)))
        finally:
            process.close()
            server.close()
        check_results(tmp_path, clients)

    asyncio.run(scenario())


async def _connected(cluster: Cluster) -> list[object]:
    """Returns the processes that any node can call."""
    uses = await request(cluster.nodes[0].admin_port, "GET", "/perdure/deployments")
    (deployment,) = uses.json()["deployments"]
    found: list[object] = deployment["processes"]
    return found
