"""Two of three nodes lose their metadata for good under load, and it is restored from a backup.

The backup is restored on one node. The others follow it, with their existing logs and tables. The
checks are those of the crash test. Then the lost storage returns: a majority of the old quorum,
which must not become active.
"""

import asyncio
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import request
from tests.support.cluster import PARTITIONS, Cluster, ClusterNode
from tests.support.polling import until
from tests.system.process.cluster_run import ClusterRun
from tests.system.process.commands import perdure, perdure_here
from tests.system.process.crash import load
from tests.system.process.driver import RunOptions
from tests.system.process.programs import RUNNER, Program, Sleep, Step

from perdure.cluster.metadata.raft.member_storage import decode_backup

pytestmark = pytest.mark.long

_FIRST_QUORUM = "metadata-member"


class Disaster:
    """The loss and its recovery, while clients send requests."""

    def __init__(self, run: ClusterRun, folder: Path) -> None:
        self._run = run
        self._nodes = run.cluster.nodes
        self._copy = folder / "copy"
        self._old_storage = folder / "attic"

    async def run(self) -> None:
        """Runs the whole scenario, and leaves three voters running and healthy."""
        one, two, three = self._nodes
        cluster = self._run.cluster
        sleeper = await self._run.send(_sleeper())
        copied = await self._copy_and_kill()
        for node in self._nodes:
            shutil.copytree(
                node.data / _FIRST_QUORUM,
                self._old_storage / node.node_name,
                ignore=shutil.ignore_patterns("socket"),
            )
        for node in (one, two):
            shutil.rmtree(node.data / _FIRST_QUORUM)
        await self._restore(two)
        for node in (one, three):
            node.log_path.write_text("")
            node.start()
        # One node has the old metadata alone, one has none. Neither may form a quorum.
        await three.wait_logged("metadata.member.started")
        two.start()
        await cluster.wait_healthy()
        await self._run.attach(sleeper)
        self._check_versions(copied, await _registers(one))
        await self._restore_old_storage((one, three))
        await cluster.wait_alive()
        await self._command(two, "cluster", "voters", "n1", "n2", "n3")
        await _wait_voters(one, ["n1", "n2", "n3"])

    async def _copy_and_kill(self) -> dict[str, int]:
        """Backs up the metadata and kills all nodes. Returns the registers' versions in the backup.

        Leaders are frozen before, so that no partition changes between the two.
        """
        for partition in range(PARTITIONS):
            path = f"/perdure/partitions/{partition}/freeze"
            response = await request(self._nodes[0].admin_port, "PATCH", path)
            assert response.status == 200, response
        await self._run.cluster.wait_led(self._nodes)
        await self._command(self._nodes[0], "metadata", "backup", str(self._copy))
        for node in self._nodes:  # at one moment, else the last ones take over from the first
            node.signal(signal.SIGSTOP)
        for node in self._nodes:
            node.kill()
        _, registers = decode_backup(self._copy.read_bytes())
        return {key: register.version for key, register in registers.items()}

    async def _restore(self, node: ClusterNode) -> None:
        words = ("metadata", "restore", str(self._copy), "--yes")
        code, output = await asyncio.to_thread(perdure_here, node, *words)
        assert code == 0, output

    async def _restore_old_storage(self, nodes: tuple[ClusterNode, ...]) -> None:
        """Gives nodes their storage of the old quorum back, and deletes what they know about the
        new one."""
        for node in nodes:
            node.kill()
            (node.data / "quorum").unlink()
            shutil.copytree(self._old_storage / node.node_name, node.data / _FIRST_QUORUM)
            node.log_path.write_text("")
        for node in nodes:
            node.start()
        await self._run.cluster.wait_healthy()
        for node in nodes:
            assert node.metadata_process() is None
            assert "metadata.member.started" not in node.log_path.read_text()
            await _wait_voters(node, ["n2"])

    async def _command(self, node: ClusterNode, *arguments: str) -> None:
        code, output = await asyncio.to_thread(perdure, node, *arguments)
        assert code == 0, output

    def _check_versions(self, before: dict[str, int], after: dict[str, int]) -> None:
        assert before.keys() <= after.keys()
        behind = {key: at for key, at in before.items() if after[key] < at}
        assert not behind


def _sleeper() -> Program:
    ops = (Step(is_flaky=False), Sleep(duration_ms=5_000), Step(is_flaky=False))
    return Program(name="sleeper", service=RUNNER, key="", ops=ops)


async def _registers(node: ClusterNode) -> dict[str, int]:
    response = await request(node.admin_port, "GET", "/perdure/metadata/registers")
    return {row["key"]: row["version"] for row in response.json()["registers"]}


async def _wait_voters(node: ClusterNode, names: list[str]) -> None:
    async def read() -> Any:
        return (await request(node.admin_port, "GET", "/perdure/metadata/voters")).json()

    await until(
        read,
        lambda seen: seen.get("voters") == names and "following" not in seen,
        details=node.log_tail,
    )


def test_cluster_continues_after_metadata_restore(tmp_path: Path) -> None:
    async def play() -> ClusterRun:
        cluster = Cluster(tmp_path)
        run = ClusterRun(tmp_path, RunOptions(seed=20_281, kills=0, clients=2), cluster)
        try:
            await run.start()
            await load(run, Disaster(run, tmp_path))
            run.check(await run.read_cells())
        finally:
            run.close()
        return run

    run = asyncio.run(play())
    print(run.statistics)
    assert not run.violations, "\n".join(run.violations[:30])
    assert run.statistics.programs > 0
