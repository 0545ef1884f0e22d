"""Upgrades a cluster from the previous release while new calls replace archived failures."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest
from tests.support.calls import request
from tests.support.child_process import ManagedProcess
from tests.support.cluster import Cluster
from tests.support.command_line import run_perdure
from tests.support.polling import until
from tests.support.ports import free_port, is_listening
from tests.system.process.previous_release import CURRENT
from tests.system.process.previous_release import previous as previous

pytestmark = pytest.mark.long

_PROGRAM = Path(__file__).with_name("retried_shop.py")
_RETENTION = {"PERDURE_RETENTION__WORKFLOW_COMPLETION": "1s", "PERDURE_RETENTION__FAILURES": "1h"}
_KEYS = [f"mail.{number}" for number in range(12)]


async def _list(cluster: Cluster) -> list[dict]:
    response = await request(cluster.nodes[0].admin_port, "GET", "/perdure/invocations")
    return response.json()["invocations"]


async def _fail(cluster: Cluster, keys: list[str]) -> None:
    for key in keys:
        response = await request(cluster.nodes[0].ingress_port, "POST", f"/Reminder/{key}/run")
        assert response.status == 500, response


async def _replace(cluster: Cluster, keys: list[str]) -> None:
    """Reuses the keys of archived failures, which must stay listed beside the new ones."""
    count = len(await _list(cluster)) + len(keys)
    await _fail(cluster, keys)
    rows = await _list(cluster)
    assert len(rows) == count
    assert sum("rerun_as" in row for row in rows) == count - len(_KEYS)


async def _upgrade(cluster: Cluster, old: tuple[str, ...], service_port: int) -> None:
    first = cluster.nodes[0]

    async def run(*words: str) -> None:
        await asyncio.to_thread(run_perdure, *words, "--admin-url", first.admin_url)

    async def is_upgraded() -> bool:
        response = await request(first.admin_port, "GET", "/perdure/cluster/upgrade")
        return response.json()["is_complete"]

    await cluster.wait_healthy()
    await until(lambda: is_listening(service_port))
    await first.register(service_port)
    await first.wait_for_service("Reminder")
    await _fail(cluster, _KEYS)
    await until(lambda: _list(cluster), lambda rows: all(row.get("is_archived") for row in rows))
    for number, node in enumerate(cluster.nodes):
        await _replace(cluster, _KEYS[number::4])
        assert await asyncio.to_thread(node.terminate) == 0
        node.command = [*CURRENT, *node.command[len(old) :]]
        node.start()
        await run("cluster", "wait", "--timeout", "50s")
        await cluster.wait_balanced()
        await run("log", "verify")
    await until(is_upgraded)
    await _replace(cluster, _KEYS[3::4])
    await run("log", "verify")


def test_replicas_agree_on_replaced_failures(tmp_path: Path, previous: tuple[str, ...]) -> None:
    port = free_port()
    (tmp_path / "down-mail").touch()
    command = [*previous, "run", str(_PROGRAM), "--port", str(port)]
    worker = ManagedProcess("worker", command, tmp_path / "worker.log", cwd=tmp_path)
    with worker, closing(Cluster(tmp_path, _RETENTION)) as cluster:
        for node in cluster.nodes:
            node.command = [*previous, *node.command[len(CURRENT) :]]
        worker.start()
        cluster.start()
        asyncio.run(_upgrade(cluster, previous, port))
