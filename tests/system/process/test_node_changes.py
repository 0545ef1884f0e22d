"""The procedures of docs/nodes.md, on real processes under the load of the crash test.

One cluster goes through all of them. It has a snapshot destination but takes no snapshots, so its
log isn't trimmed and has to be copied.
"""

import asyncio
import shutil
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import NoResponse, request
from tests.support.child_process import ROOT, clean_environment
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import until
from tests.system.process.cluster_run import ClusterRun
from tests.system.process.commands import perdure
from tests.system.process.crash import load
from tests.system.process.driver import RunOptions

pytestmark = pytest.mark.long

_SECONDS = 120.0


class _Servers(Cluster):
    """``nodes`` are running, and ``all_nodes`` also has the two machines that are added later."""

    def __init__(self, folder: Path) -> None:
        settings = {
            "PERDURE_SNAPSHOTS__DESTINATION": (folder / "snapshots").as_uri(),
            "PERDURE_SNAPSHOTS__INTERVAL": "never",
            "PERDURE_SNAPSHOTS__LOG_INTERVAL": "never",
        }
        super().__init__(folder, settings, spare_count=2, partition_count=3)


class _Operator:
    def __init__(self, run: ClusterRun, servers: _Servers) -> None:
        self._run = run
        self._servers = servers

    async def run(self) -> None:
        n1, n2, n3, n4, n5 = self._servers.all_nodes
        # In a new cluster, the first node briefly has the only replica of the tables.
        await _command(n2, "cluster", "wait", "--timeout", "1m")
        await self._replace_damaged(n1, via=n2)
        # The metadata only survives this if n1 can vote again.
        await self._replace_lost(n3, via=n1)
        for node in (n4, n5):
            node.start()
        await until(
            lambda: _get(n1, "/perdure/nodes"),
            lambda found: [row["state"] for row in found["nodes"]] == ["alive"] * 5,
        )
        self._servers.nodes += [n4, n5]
        await self._remove_running(n2)
        await self._remove_dead(n3, via=n1)
        assert (await _get(n1, "/perdure/metadata/voters"))["voters"] == ["n1", "n4", "n5"]
        await self._check_log(n4)

    async def _replace_damaged(self, node: ClusterNode, via: ClusterNode) -> None:
        self._kill(node)
        for path in (node.data / "wal").iterdir():
            with path.open("r+b") as file:
                file.write(b"damaged" * 100)
        node.start()
        assert await asyncio.to_thread(node.wait_exit, _SECONDS) != 0
        shutil.rmtree(node.data)
        node.start()
        await node.wait_logged(f"`perdure nodes replace {node.node_name}`", _SECONDS)
        await node.wait_logged("cluster.replacement.awaited", _SECONDS)
        assert b"nodes replace" in (await request(node.own_port, "GET", "/ready")).body
        for field in ("node_name", "peer_name"):  # The second comes from the metadata member.
            await via.wait_logged(f"{field}={node.node_name}", _SECONDS)
        replace = ("nodes", "replace", node.node_name)
        await until(lambda: _command(via, *replace, "--dry-run"), lambda plan: plan["steps"])
        assert not (node.data / "MARKER").exists()
        assert (await _command(via, *replace, "--yes"))["is_done"]
        await self._check_replaced(node, via)

    async def _replace_lost(self, node: ClusterNode, via: ClusterNode) -> None:
        """Interrupts the command, and repeats it before the empty node has started."""
        self._kill(node)
        shutil.rmtree(node.data)
        replace = ("nodes", "replace", node.node_name, "--yes")
        interrupted = await _start_until(via, replace, "Started: fence")
        interrupted.send_signal(signal.SIGINT)
        await interrupted.communicate()
        repeated = await _start_until(via, replace, f"Waiting for {node.node_name} to join")
        node.start()
        async with asyncio.timeout(_SECONDS):
            _, output = await repeated.communicate()
        assert repeated.returncode == 0, output
        await self._check_replaced(node, via)

    async def _check_replaced(self, node: ClusterNode, via: ClusterNode) -> None:
        self._servers.nodes.append(node)
        voters = await _get(via, "/perdure/metadata/voters")
        assert (voters["voters"], voters["is_automatic"]) == (["n1", "n2", "n3"], True)

    async def _remove_running(self, node: ClusterNode) -> None:
        """Runs the command against the node that it removes, while clients still use that node."""
        await node.wait_healthy(_SECONDS)
        removal = asyncio.create_task(
            _command(node, "nodes", "remove", node.node_name, "--drain", "--yes")
        )
        await until(
            lambda: request(node.own_port, "GET", "/ready"),
            lambda response: b"being removed" in response.body,
        )
        self._servers.nodes.remove(node)
        assert (await removal)["is_done"]
        assert await asyncio.to_thread(node.wait_exit, _SECONDS) == 0, node.log_tail()

    async def _remove_dead(self, node: ClusterNode, via: ClusterNode) -> None:
        self._kill(node)
        for _ in range(2):
            removed = await _command(via, "nodes", "remove", node.node_name, "--drain", "--yes")
            assert removed["is_done"]

    async def _check_log(self, via: ClusterNode) -> None:
        """Checks that every record since the first one is on a write quorum of running nodes."""
        for log in (await _command(via, "log", "verify", "0"))["verifications"]:
            assert log["segments"][0]["lower_lsn"] == 1, log
            for segment in log["segments"]:
                flaws = ("absent", "missing", "under_replicated", "diverging")
                assert not any(segment[flaw] for flaw in flaws), log

    def _kill(self, node: ClusterNode) -> None:
        self._servers.nodes.remove(node)
        node.kill()


async def _get(node: ClusterNode, path: str) -> Any:
    async def read() -> Any:
        try:
            response = await request(node.admin_port, "GET", path)
        except NoResponse:
            return None
        return response.json() if response.status == 200 else None

    return await until(read, details=node.log_tail)


async def _command(node: ClusterNode, *arguments: str) -> Any:
    code, output = await asyncio.to_thread(perdure, node, *arguments)
    assert code == 0, output
    return output


async def _start_until(
    node: ClusterNode, arguments: tuple[str, ...], progress: str
) -> asyncio.subprocess.Process:
    """Starts a command, and returns once it has printed ``progress``."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "perdure", *arguments),
        *("--admin-url", f"http://127.0.0.1:{node.admin_port}"),
        cwd=ROOT,
        env=clean_environment(),
        stderr=asyncio.subprocess.PIPE,
    )
    assert process.stderr is not None
    async with asyncio.timeout(_SECONDS):
        await process.stderr.readuntil(progress.encode())
    return process


def test_disks_are_replaced_and_machines_removed_under_load(tmp_path: Path) -> None:
    async def play() -> ClusterRun:
        servers = _Servers(tmp_path)
        run = ClusterRun(tmp_path, RunOptions(seed=7, kills=0, clients=1), servers)
        try:
            await run.start()
            await load(run, _Operator(run, servers))
            run.check(await run.read_cells())
        finally:
            run.close()
        return run

    run = asyncio.run(play())
    assert not run.violations, "\n".join(run.violations[:30])
    assert run.statistics.programs > 0
