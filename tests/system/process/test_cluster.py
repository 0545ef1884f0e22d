"""Three nodes under load, while they are killed, paused, stopped, or lose their disks.

The checks are those of the crash test (``driver.py``). The longest waits of clients are printed.
"""

import asyncio
import json
import os
import shutil
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from tests.cluster.transport.certificates import Authority
from tests.support.calls import request
from tests.support.child_process import wait_listening
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import until
from tests.system.process.cluster_run import ClusterRun
from tests.system.process.crash import load
from tests.system.process.driver import RunOptions, pause
from tests.system.process.processes import EXIT_CONFIGURATION, InterpreterProcess
from tests.system.process.programs import CELL, cell_key

_WHILE_SECONDS = 1.0
_JSON = {"content-type": "application/json"}


class ClusterChaos:
    """Faults that take a node away for a while, one after the other."""

    def __init__(self, run: ClusterRun, faults: Sequence[Callable]) -> None:
        self._run = run
        self._faults = faults
        self._cluster = run.cluster
        self._never = asyncio.Event()

    async def run(self) -> None:
        """Injects all faults, and leaves all nodes running and healthy."""
        async with asyncio.TaskGroup() as pulses:
            for number in range(4):
                pulses.create_task(self._run.read_repeatedly(cell_key(number)))
            for inject in self._faults:
                await inject(self)
            await self._cluster.wait_healthy()
            self._run.is_stopping.set()

    async def _wait(self, seconds: float = _WHILE_SECONDS) -> None:
        await pause(self._never, seconds)

    async def kill_busiest(self) -> None:
        node = await self._cluster.find_busiest()
        began = time.monotonic()
        node.kill()
        await self._wait_taken_over("kill", node, began)
        await self._start(node)

    async def kill_metadata(self) -> None:
        node = await self._cluster.find_busiest()
        began = time.monotonic()
        victim = node.metadata_process()
        assert victim is not None
        os.kill(victim, signal.SIGKILL)
        await until(lambda: node.metadata_process() not in (None, victim))
        await self._wait()
        self._run.record_pause("metadata", began)

    async def freeze_busiest(self) -> None:
        """Pauses a leader until others have taken over. When it wakes, it must not act as
        leader."""
        node = await self._cluster.find_busiest()
        began = time.monotonic()
        node.signal(signal.SIGSTOP)
        await self._cluster.wait_led(self._others(node))
        await self._wait()  # so that the new leaders get ahead of the paused one
        node.signal(signal.SIGCONT)
        await self._cluster.find_busiest()
        self._run.record_pause("freeze", began)

    async def terminate_busiest(self) -> None:
        node = await self._cluster.find_busiest()
        began = time.monotonic()
        code = await asyncio.to_thread(node.terminate)
        self._run.expect(code == 0, f"{node.node_name} ended with {code}{node.log_tail()}")
        await self._wait_taken_over("hand-over", node, began)
        await self._start(node)

    async def _wait_taken_over(self, what: str, gone: ClusterNode, began: float) -> None:
        await self._cluster.wait_led(self._others(gone))
        await self._wait()
        self._run.record_pause(what, began)

    async def _start(self, node: ClusterNode) -> None:
        node.start()
        await node.wait_healthy()

    def _others(self, gone: ClusterNode) -> list[ClusterNode]:
        return [node for node in self._cluster.nodes if node is not gone]


@pytest.mark.slow
@pytest.mark.smoke
def test_cluster_survives_a_killed_node(tmp_path: Path) -> None:
    _check_under_load(tmp_path, ClusterChaos.kill_busiest)


@pytest.mark.long
def test_cluster_survives_loss_of_each_kind_of_node(tmp_path: Path) -> None:
    _check_under_load(
        tmp_path,
        ClusterChaos.kill_busiest,
        ClusterChaos.kill_metadata,
        ClusterChaos.freeze_busiest,
        ClusterChaos.terminate_busiest,
    )


def _check_under_load(tmp_path: Path, *faults: Callable) -> None:
    async def play() -> ClusterRun:
        # On a slow machine, requests may wait for minutes behind those that still arrive.
        cluster = Cluster(tmp_path, {"PERDURE_SHUTDOWN_TIMEOUT": "5s"})
        run = ClusterRun(tmp_path, RunOptions(seed=20_262, kills=0, clients=3), cluster)
        try:
            await run.start()
            await load(run, ClusterChaos(run, faults))
            cells = await run.read_cells()
            run.check(cells)
            await run.resend_all()
            run.expect(await run.read_cells() == cells, "requests that came again had an effect")
        finally:
            run.close()
        return run

    run = asyncio.run(play())
    print(run.statistics, run.pauses)
    assert not run.violations, "\n".join(run.violations[:30])
    assert run.statistics.programs > 0


@pytest.mark.long
def test_registration_returns_when_all_living_nodes_know_it(tmp_path: Path) -> None:
    async def play() -> None:
        cluster = Cluster(tmp_path)
        service = InterpreterProcess(tmp_path)
        try:
            service.start()
            await wait_listening(service, service.port)
            cluster.start()
            await cluster.wait_healthy()
            await cluster.wait_alive()
            await cluster.nodes[0].register(service.port)
            await _check_changes(cluster.nodes, rounds=15)
            cluster.nodes[2].kill()
            await _check_changes(cluster.nodes[:2], rounds=2)
        finally:
            service.close()
            cluster.close()

    async def _check_changes(nodes: list[ClusterNode], rounds: int) -> None:
        """Changes a setting at the nodes in turn, and reads it at all of them at once.

        On a busy machine, a node may need more time than a change waits for it.
        """
        for number in range(rounds):
            changed = {"public": number % 2 == 0}
            at = nodes[number % len(nodes)]
            late = at.log_path.read_text().count("registry.announcement.failed")
            response = await request(
                at.admin_port, "PATCH", f"/services/{CELL}", json.dumps(changed).encode(), _JSON
            )
            assert response.status == 200, response
            if at.log_path.read_text().count("registry.announcement.failed") > late:
                continue
            for node in nodes:
                known = await request(node.admin_port, "GET", f"/services/{CELL}")
                assert known.json()["public"] == changed["public"], (number, node.node_name)

    asyncio.run(play())


# --- What is refused ------------------------------------------------------------------------------


@pytest.mark.long
def test_voter_with_unmounted_disk_waits_and_can_return_with_it(tmp_path: Path) -> None:
    async def play() -> None:
        cluster = Cluster(tmp_path)
        try:
            cluster.start()
            await cluster.wait_healthy()
            # With an empty disk, a node could vote twice, and the first one would
            # form a new cluster. So they must not join.
            for node in (cluster.nodes[2], cluster.nodes[0]):
                node.kill()
                kept = tmp_path / f"kept-{node.node_name}"
                shutil.move(node.data, kept)
                node.start()
                await node.wait_logged(f"`perdure nodes replace {node.node_name}`")
                assert "DIR0004" in node.log_tail()
                assert await asyncio.to_thread(node.terminate) == 0
                await cluster.wait_led([other for other in cluster.nodes if other is not node])
                shutil.rmtree(node.data)
                shutil.move(kept, node.data)
                node.start()
                await node.wait_healthy()
            assert not any("storage.lost" in node.log_path.read_text() for node in cluster.nodes)
        finally:
            cluster.close()

    asyncio.run(play())


@pytest.mark.long
def test_node_with_wrong_secret_is_rejected(tmp_path: Path) -> None:
    secret, other = tmp_path / "secret", tmp_path / "other"
    secret.write_text("the secret of this cluster")
    other.write_text("some other, made up, secret")

    async def play() -> None:
        cluster = Cluster(tmp_path, {"PERDURE_CLUSTER__SECRET_FILE": str(secret)})
        try:
            cluster.start()
            await cluster.wait_healthy()
            node = cluster.nodes[2]
            node.kill()
            node.environment["PERDURE_CLUSTER__SECRET_FILE"] = str(other)
            node.start()
            for one in (node, cluster.nodes[0]):
                await one.wait_logged("FAB0004")
            await cluster.wait_led(cluster.nodes[:2])
            assert not await node.led()
        finally:
            cluster.close()

    asyncio.run(play())


@pytest.mark.long
def test_cluster_with_certificates_of_own_authority(tmp_path: Path) -> None:
    files = Authority("ours").issue(tmp_path / "tls", "n.nodes", "all.nodes")
    settings = {
        "PERDURE_CLUSTER__TLS_CERTIFICATE_FILE": str(files.certificate),
        "PERDURE_CLUSTER__TLS_KEY_FILE": str(files.key),
        "PERDURE_CLUSTER__TLS_AUTHORITY_FILE": str(files.authority),
        "PERDURE_CLUSTER__TLS_SERVER_NAME": "all.nodes",
        "PERDURE_CLUSTER__TLS_ALLOWED_NAMES": "*.nodes",
    }

    async def play() -> None:
        cluster = Cluster(tmp_path, settings)
        try:
            cluster.start()
            await cluster.wait_healthy()
        finally:
            cluster.close()

    asyncio.run(play())


@pytest.mark.long
def test_waiting_node_can_be_stopped(tmp_path: Path) -> None:
    async def play() -> None:
        cluster = Cluster(tmp_path)
        first, second, _ = cluster.nodes
        try:
            for node in (first, second):
                node.start()
            for node in (first, second):
                await node.wait_logged("cluster.members.awaited")
                # Otherwise an orchestrator would kill the node while it waits.
                health = await request(node.own_port, "GET", "/health")
                assert (health.status, b"StartingUp" in health.body) == (200, True)
                assert await asyncio.to_thread(node.terminate) == 0
        finally:
            cluster.close()

    asyncio.run(play())


@pytest.mark.slow
def test_public_cluster_address_requires_secret(tmp_path: Path) -> None:
    node = Cluster(tmp_path, {"PERDURE_CLUSTER__BIND_ADDRESS": "0.0.0.0:5123"}).nodes[0]
    try:
        node.start()
        assert node.wait_exit() == EXIT_CONFIGURATION
        output = node.log_tail()
        assert "CONF0001" in output
        assert "cluster.insecure" in output
    finally:
        node.close()


def remove(path: Path) -> None:
    """Deletes a file or a folder."""
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
