"""Upgrades a cluster whose tables are large enough for sorted runs, with the default limits.

The previous release would overlook the runs, so they may only start once a rollback is impossible.
"""

import asyncio
import base64
import json
import os
import shutil
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest
from tests.support.calls import request
from tests.support.child_process import ManagedProcess
from tests.support.cluster import Cluster, ClusterNode
from tests.support.command_line import run_perdure
from tests.support.polling import until
from tests.support.ports import free_port, is_listening
from tests.support.sorted_runs import directory_in
from tests.system.process.backups import create_cluster_snapshots
from tests.system.process.previous_release import CURRENT
from tests.system.process.previous_release import older as older
from tests.system.process.processes import EXIT_START

pytestmark = pytest.mark.long

_PROGRAM = """
from perdure import Workflow, handler


class Note(Workflow):
    @handler
    async def run(self, text: str) -> str:
        return text
"""


class _Operator:
    def __init__(self, cluster: Cluster, old: Sequence[str]) -> None:
        self.cluster, self.old = cluster, old
        self.stored: dict[str, str] = {}  # each workflow's key and invocation ID

    async def upgrade(self) -> None:
        nodes = self.cluster.nodes
        await self.write(900)
        for node in nodes:
            assert not await self.restart(node, CURRENT, holds=True)
        await self.check()
        assert not await self.restart(nodes[1], self.old)
        await self.check()
        assert not await self.restart(nodes[1], CURRENT)
        await self.command("cluster", "finalize", "--yes")
        await self.write(20)
        await self.check()
        await create_cluster_snapshots(nodes[0].admin_port)
        assert await self.restart(nodes[1], CURRENT)

        await self.stop(nodes[2])
        self.start(nodes[2], self.old)
        assert await asyncio.to_thread(nodes[2].wait_exit) == EXIT_START
        assert "DIR0003" in nodes[2].log_tail()
        shutil.rmtree(nodes[2].data / "partitions/0")  # It has to be copied or restored.
        self.start(nodes[2], CURRENT)
        await self.command("cluster", "wait", "--timeout", "50s")
        await self.check()

    async def write(self, count: int) -> None:
        """Runs some workflows, and purges the two oldest."""
        first = self.cluster.nodes[0]

        async def run(key: str) -> None:
            text = json.dumps(base64.b64encode(os.urandom(650)).decode()).encode()
            headers = {"content-type": "application/json"}
            response = await request(first.ingress_port, "POST", f"/Note/{key}/run", text, headers)
            assert response.status == 200, response
            self.stored[key] = response.headers["x-restate-id"]

        for _ in range(count // 20):
            await asyncio.gather(*(run(os.urandom(8).hex()) for _ in range(20)))
        for key in list(self.stored)[:2]:
            path = f"/invocations/{self.stored.pop(key)}/purge"
            assert (await request(first.admin_port, "PATCH", path)).status == 200

    async def check(self) -> None:
        """Compares ``invocations`` and ``targets`` with the calls, and between the replicas."""
        for where in ("", " WHERE target_service_name = 'Note'"):
            statement = f"SELECT target_service_key, id FROM sys_invocation{where}"
            rows = json.loads(await self.command("sql", statement, "--json"))
            assert sorted(tuple(row.values()) for row in rows) == sorted(self.stored.items())
        await self.command("log", "verify")

    async def restart(self, node: ClusterNode, release: Sequence[str], holds: bool = False) -> bool:
        """Returns whether the node's tables had runs."""
        await self.stop(node)
        has_runs = bool(directory_in(node.data / "partitions/0").runs)
        self.start(node, release, holds)
        await self.command("cluster", "wait", "--timeout", "50s", at=node)
        await self.write(20)
        return has_runs

    async def stop(self, node: ClusterNode) -> None:
        assert await asyncio.to_thread(node.terminate) == 0

    def start(self, node: ClusterNode, release: Sequence[str], holds: bool = False) -> None:
        node.command = [*release, *node.command[node.command.index("server") :]]
        node.environment["PERDURE_HOLD_UPGRADE"] = str(holds).lower()
        node.start()

    async def command(self, *words: str, at: ClusterNode | None = None) -> str:
        url = (at or self.cluster.nodes[0]).admin_url
        return (await asyncio.to_thread(run_perdure, *words, "--admin-url", url)).stdout


def test_runs_start_once_the_upgrade_is_final(tmp_path: Path, older: tuple[str, ...]) -> None:
    (program := tmp_path / "notes.py").write_text(_PROGRAM)
    port = free_port()
    command = [*older, "run", str(program), "--port", str(port)]
    worker = ManagedProcess("worker", command, tmp_path / "worker.log", cwd=tmp_path)
    settings = {"PERDURE_SNAPSHOTS__DESTINATION": (tmp_path / "snapshots").as_uri()}

    async def main() -> None:
        await cluster.wait_healthy()
        await until(lambda: is_listening(port))
        await cluster.nodes[0].register(port)
        await cluster.nodes[0].wait_for_service("Note")
        await operator.upgrade()

    with worker, closing(Cluster(tmp_path, settings, partition_count=1)) as cluster:
        operator = _Operator(cluster, older)
        worker.start()
        for node in cluster.nodes:
            operator.start(node, older)
        asyncio.run(main())
