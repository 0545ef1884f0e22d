"""Clients of any node list, cancel and signal invocations, and learn that a handler can't go on."""

import asyncio
import sys
from pathlib import Path

import pytest
from tests.support.child_process import ManagedProcess
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import until

from perdure import Client, InvocationPaused, Service, TerminalError

pytestmark = pytest.mark.long

_PROGRAM = """
from perdure import Retry, Service, signal, step

orders = Service("Orders")

@step(retry=Retry(on=OSError, first=0.01))
async def charge(accounts: dict[str, str]) -> str:
    return accounts["4242"]

@orders.handler
async def pay() -> str:
    return await charge({})

@orders.handler
async def wait() -> int:
    return await signal("paid", int)
"""

orders = Service("Orders", elsewhere=True)


@orders.handler
async def pay() -> str: ...


@orders.handler
async def wait() -> int: ...


async def _use(client: Client) -> None:
    """Makes calls whose invocations belong to the partitions of all nodes."""
    for _ in range(4):
        with pytest.raises(InvocationPaused) as paused:
            await client.call(pay)
        with pytest.raises(InvocationPaused):
            await client.invocation(pay, paused.value.id).result()
        paid, cancelled = await client.send(wait), await client.send(wait)
        await paid.signal("paid", 990)
        await cancelled.cancel()
        assert await paid.result() == 990
        with pytest.raises(TerminalError, match="cancelled"):
            await cancelled.result()


async def _manage_through_a_failover(node: ClusterNode, victim: ClusterNode) -> None:
    """Lists and changes labelled invocations of all partitions, also after a leader's death."""
    url, admin_url = (f"http://127.0.0.1:{port}" for port in (node.ingress_port, node.admin_port))
    async with Client(url, admin_url=admin_url) as client:
        for number in range(30):
            await client.using(labels={"show": f"s{number % 2}", "stage": "approval"}).send(wait)
        even, odd = (
            client.list(handler=wait, labels={"show": show, "stage": "approval"})
            for show in ("s0", "s1")
        )
        first = await even.page(10)
        victim.kill()
        rest = await even.page(10, first.cursor)
        assert len({run.id for run in first.items + rest.items}) == 15
        assert (await odd.kill()).done == 15
        assert (await even.signal("paid", 5)).done == 15
        assert [await run.result() async for run in even] == [5] * 15
        assert [run.status async for run in odd] == ["killed"] * 15


def test_any_node_takes_requests_for_all_invocations(tmp_path: Path) -> None:
    async def scenario() -> None:
        cluster = Cluster(tmp_path)
        try:
            cluster.start()
            victim = await cluster.find_busiest()
            survivor = next(node for node in cluster.nodes if node is not victim)
            ports = [node.ingress_port for node in cluster.nodes]
            (tmp_path / "orders.py").write_text(_PROGRAM)
            command = [sys.executable, "-m", "perdure", "run", str(tmp_path / "orders.py")]
            command += ["--connect", f"http://127.0.0.1:{survivor.ingress_port}"]
            process = ManagedProcess("handlers", command, tmp_path / "handlers.log", {})
            process.start()
            try:
                clients = [Client(f"http://127.0.0.1:{port}") for port in ports]
                await asyncio.gather(*map(_wait_known, clients))
                async with asyncio.timeout(120):
                    await asyncio.gather(*map(_use, clients))
                    await _manage_through_a_failover(survivor, victim)
                for client in clients:
                    client.close()
            finally:
                process.close()
        finally:
            cluster.close()

    asyncio.run(scenario())


async def _wait_known(client: Client) -> None:
    """Waits until a node knows the handlers."""

    async def is_known() -> bool:
        try:
            await (await client.send(wait)).cancel()
        except TerminalError:
            return False
        return True

    await until(is_known)
