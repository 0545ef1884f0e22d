"""Runs the procedures of docs/scaling.md under load, above all ``perdure cluster split``.

Clients retry throughout. Afterwards, every acknowledged call must have taken effect exactly once,
in order, and no recorded step may have run again.
"""

import asyncio
import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.storage.s3_bucket import CREDENTIALS, make_bucket, moto_server
from tests.storage.stores import running_store
from tests.support.calls import request
from tests.support.child_process import ROOT, clean_environment
from tests.support.cluster import Cluster
from tests.support.polling import until
from tests.support.server_process import ServerProcess
from tests.system.process import dying_server
from tests.system.process.backups import create_cluster_snapshots
from tests.system.process.cluster_run import ClusterRun
from tests.system.process.crash import load, run_round
from tests.system.process.driver import CrashRun, RunOptions
from tests.system.process.etcd_cluster import EtcdCluster

pytestmark = [pytest.mark.slow, pytest.mark.long]

_DEADLINE_SECONDS = 180.0
_DESTINATION = "PERDURE_SNAPSHOTS__DESTINATION"
# Some clients wait for awakeables, which can't be resolved while a single node stops.
_QUICK_STOP = {"PERDURE_SHUTDOWN_TIMEOUT": "100ms"}


def _split(count: int) -> tuple[str, ...]:
    return "cluster", "split", "--partitions", str(count), "--yes"


class Operator:
    """Runs commands against the first node."""

    def __init__(self, run: CrashRun, nodes: Sequence[ServerProcess]) -> None:
        self._run = run
        self.nodes = nodes
        self.environment: dict[str, str] = {}

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        where = ("--admin-url", f"http://127.0.0.1:{self.nodes[0].admin_port}")
        return subprocess.Popen(
            [sys.executable, "-m", "perdure", *arguments, "--json"]
            + [*where] * ("--base-dir" not in arguments),
            cwd=ROOT,
            env=clean_environment() | self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    async def finish(self, command: subprocess.Popen[str], code: int = 0) -> str:
        """Returns the command's output, or its messages if it is meant to fail."""
        try:
            output, messages = await asyncio.to_thread(command.communicate, None, _DEADLINE_SECONDS)
        except subprocess.TimeoutExpired:
            command.kill()
            output, messages = command.communicate()
        logs = "".join(node.log_tail(15) for node in self.nodes)
        assert command.returncode == code, messages + logs
        return messages if code else output

    async def run(self, *arguments: str, code: int = 0) -> str:
        return await self.finish(self.start(*arguments), code)

    async def split(self, count: int) -> None:
        assert json.loads(await self.run(*_split(count)))["partitions"] == count
        await self.wait_for_programs()

    async def take_snapshot(self) -> None:
        await create_cluster_snapshots(self.nodes[0].admin_port)

    async def count_partitions(self) -> int:
        response = await request(self.nodes[0].admin_port, "GET", "/perdure/partitions")
        return len(response.json()["partitions"])

    async def count_logged(self, text: str) -> int:
        return sum(node.log_path.read_text().count(text) for node in self.nodes)

    async def wait_logged(self, text: str, count: int = 1) -> None:
        await until(
            lambda: self.count_logged(text), lambda found: found >= count, timeout=_DEADLINE_SECONDS
        )

    async def wait_for_programs(self) -> None:
        count = len(self._run.submissions) + 10
        await until(lambda: len(self._run.submissions) >= count, timeout=_DEADLINE_SECONDS)

    async def retire_node(self) -> None:
        """Takes a final set of a single node, and deletes its data."""
        (node,) = self.nodes
        assert await asyncio.to_thread(node.terminate, _DEADLINE_SECONDS) == 0
        node.environment["PERDURE_READ_ONLY"] = "true"
        node.start()
        await self.run("cluster", "wait")
        await self.run("snapshots", "create", "--final")
        assert await asyncio.to_thread(node.terminate, _DEADLINE_SECONDS) == 0
        del node.environment["PERDURE_READ_ONLY"]
        shutil.rmtree(node.base_dir)


def _run_node(
    folder: Path, server: ServerProcess, steps: Callable[[Operator], Awaitable[None]]
) -> None:
    key_file = folder / "snapshots.key"
    key_file.touch(0o600)
    key_file.write_text("A" * 43 + "=\n")
    server.environment |= _QUICK_STOP | {"PERDURE_SNAPSHOTS__KEY_FILE": str(key_file)}
    server.environment.setdefault(_DESTINATION, f"file://{folder}/snapshots")

    def operate(run: CrashRun) -> SimpleNamespace:
        return SimpleNamespace(run=lambda: steps(Operator(run, [server])))

    asyncio.run(run_round(folder, RunOptions(seed=80, kills=0, clients=4), server, operate))


def test_single_node_that_dies_at_each_step_and_is_restored(tmp_path: Path) -> None:
    server = ServerProcess(tmp_path, command=(sys.executable, "-m", dying_server.__name__))
    server.environment[dying_server.VARIABLE] = "split.stored:1"

    async def steps(operator: Operator) -> None:
        await operator.wait_for_programs()
        pinned = json.loads(await operator.run("snapshots", "create"))["name"]
        await operator.run("snapshots", "pin", pinned)
        assert "multiple of 8" in await operator.run(*_split(12), code=1)
        await operator.run(*_split(16), "--dry-run")
        command = operator.start(*_split(16))
        for following in ("split.staged:1", "split.committed:1", "split.emptied:1", ""):
            assert await asyncio.to_thread(server.wait_exit, _DEADLINE_SECONDS) == -signal.SIGKILL
            server.environment[dying_server.VARIABLE] = following
            server.start()
        assert json.loads(await operator.finish(command))["partitions"] == 16
        await operator.split(16)

        await operator.retire_node()
        key = "PERDURE_SNAPSHOTS__KEY_FILE"
        operator.environment[key] = server.environment[key]
        await operator.run(
            *("snapshots", "restore", "--destination", server.environment[_DESTINATION]),
            *("--base-dir", str(server.base_dir), "--node-name", "n1"),
        )
        server.start()
        await operator.run("cluster", "wait")
        assert await operator.count_partitions() == 16
        await operator.run("snapshots", "create")
        await operator.run("snapshots", "unpin", pinned)

    _run_node(tmp_path, server, steps)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can share ports")
@pytest.mark.parametrize("kind", ["azurite", "gcs-imitation"])
def test_single_node_is_split_and_restored_through_a_cloud_store(kind: str, tmp_path: Path) -> None:
    server = ServerProcess(tmp_path)

    async def steps(operator: Operator) -> None:
        await operator.wait_for_programs()
        await operator.split(16)
        await operator.retire_node()
        operator.environment |= server.environment
        where = ("--base-dir", str(server.base_dir), "--node-name", "n1")
        await operator.run("snapshots", "restore", *where)
        server.start()
        await operator.run("cluster", "wait")
        assert await operator.count_partitions() == 16

    with running_store(kind, tmp_path / "store") as destination:
        server.environment |= destination.settings
        _run_node(tmp_path, server, steps)


def test_machine_gets_more_engine_processes_and_then_more_partitions(tmp_path: Path) -> None:
    server = ServerProcess(tmp_path)

    async def steps(operator: Operator) -> None:
        await operator.wait_for_programs()
        await operator.retire_node()
        server.environment["PERDURE_CLUSTER__RESTORE_FROM"] = server.environment[_DESTINATION]
        server.command = [*server.command, "--engine-processes", "2"]
        server.start()
        await operator.run("cluster", "wait")
        await operator.wait_for_programs()

        key = json.loads(await operator.run("auth", "create", "operator", "--role", "admin"))
        operator.environment["PERDURE_AUTH_TOKEN"] = key["key"]
        await operator.run("auth", "close", "admin", "--yes")
        await operator.split(16)
        await operator.run("auth", "open", "admin", "--yes")
        await operator.take_snapshot()

    _run_node(tmp_path, server, steps)


async def _split_while_nodes_die(operator: Operator) -> None:
    first, _, last = operator.nodes
    await operator.wait_for_programs()

    # While a node is down, the split waits, and the operator cancels it.
    command = operator.start(*_split(16))
    await operator.wait_logged("node.restarting")
    last.kill()
    await operator.wait_logged("node.started", 5)
    assert "being split" in await operator.run("cluster", "wait", "--timeout", "0", code=1)
    await operator.run("cluster", "split", "--cancel")
    assert "was cancelled" in await operator.finish(command, code=1)
    await operator.wait_logged("node.started", 7)
    assert "start or remove n3" in await operator.run(*_split(16), code=1)
    last.start()
    await operator.run("cluster", "wait")
    await operator.wait_for_programs()

    # The command and the coordinator die in the middle of the switch.
    command = operator.start(*_split(16))
    await operator.wait_logged("phase=switching")
    command.kill()
    command.communicate()
    first.kill()
    first.start()
    await operator.run("cluster", "wait")
    assert await operator.count_partitions() == 16
    await operator.split(16)
    await operator.take_snapshot()


def _run_cluster(
    folder: Path, cluster: Cluster, steps: Callable[[Operator], Awaitable[None]]
) -> None:
    run = ClusterRun(folder, RunOptions(seed=81, kills=0, clients=4), cluster)

    async def main() -> None:
        await run.start()
        await load(run, SimpleNamespace(run=lambda: steps(Operator(run, cluster.nodes))))
        run.check(await run.read_cells())
        await run.attach_all()
        await run.resend_all()

    try:
        asyncio.run(main())
    finally:
        run.close()
    assert not run.violations


def test_cluster_on_s3_with_nodes_that_die(tmp_path: Path) -> None:
    with moto_server() as url:
        settings = CREDENTIALS | {
            "PERDURE_SNAPSHOTS__ENDPOINT_URL": url,
            "PERDURE_SNAPSHOTS__PATH_STYLE": "true",
            _DESTINATION: f"s3://{make_bucket(url).bucket}/perdure",
        }
        _run_cluster(tmp_path, Cluster(tmp_path, settings), _split_while_nodes_die)


def cluster_with_etcd(tmp_path: Path) -> None:
    async def steps(operator: Operator) -> None:
        await operator.wait_for_programs()
        await operator.split(16)
        await operator.run("cluster", "wait")

    etcd = EtcdCluster(tmp_path)
    try:
        for node in etcd.servers.nodes:
            node.environment[_DESTINATION] = f"file://{tmp_path}/snapshots"
        _run_cluster(tmp_path, etcd.servers, steps)
    finally:
        etcd.close()


if shutil.which("etcd") is not None:
    test_cluster_with_etcd = cluster_with_etcd
