"""A backup survives a held upgrade, a restart and a rollback.

A single node resumes its chain of increments at each start, so both releases must be able to
continue a chain that the other has written. In a cluster, neither may continue the other's.
"""

import asyncio
import json
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest
from tests.support.cluster import Cluster
from tests.support.command_line import run_perdure
from tests.support.server_process import ServerProcess
from tests.system.process.backups import wait_backed_up
from tests.system.process.previous_release import CURRENT
from tests.system.process.previous_release import previous as previous

pytestmark = pytest.mark.long

_PROGRAM = """
from perdure import Object, handler, state

class Cart(Object):
    items = state(factory=list[str])

    @handler
    async def add(self, item: str) -> list[str]:
        self.items.append(item)
        return self.items
"""


def _start(node: ServerProcess, release: Sequence[str], *, holds: bool = False) -> None:
    node.command = [*release, *node.command[node.command.index("server") :]]
    node.environment["PERDURE_HOLD_UPGRADE"] = str(holds).lower()
    node.start_and_wait()
    asyncio.run(node.wait_for_service("Cart"))


def test_rollback_after_a_restart_still_backs_up(tmp_path: Path, previous: tuple[str, ...]) -> None:
    (program := tmp_path / "cart.py").write_text(_PROGRAM)
    settings = {"PERDURE_SNAPSHOTS__DESTINATION": (tmp_path / "snapshots").as_uri()}
    runs = {"before": previous, "upgraded": CURRENT, "restarted": CURRENT, "rolled back": previous}
    flags = [str(program), "--processes", "1"]
    with closing(ServerProcess(tmp_path, flags=flags, settings=settings)) as node:
        for name, release in runs.items():
            _start(node, release, holds=release is CURRENT)
            # Once the run has its set, only an increment can hold the next call.
            asyncio.run(wait_backed_up(node.admin_port))
            node.call("Cart/ann/add", name)
            assert node.terminate() == 0

        shutil.rmtree(node.base_dir)
        target = ("--base-dir", str(node.base_dir), "--node-name", node.node_name)
        restore = run_perdure(
            "snapshots", "restore", *target, "--json", command=previous, environment=settings
        )
        assert json.loads(restore.stdout)["is_final"]
        _start(node, previous)
        assert node.call("Cart/ann/add", "restored") == [*runs, "restored"]


def _restore(folder: Path, release: Sequence[str], flags: list[str]) -> list[str]:
    """Restores a copy of the backup to a single node, and returns the cart."""
    copy = Path(tempfile.mkdtemp(dir=folder))
    shutil.copytree(folder / "snapshots", copy / "snapshots")
    url = (copy / "snapshots").as_uri()
    settings = {"PERDURE_SNAPSHOTS__DESTINATION": url, "PERDURE_CLUSTER__RESTORE_FROM": url}
    with closing(ServerProcess(copy, flags=flags, settings=settings)) as node:
        _start(node, release)
        return node.call("Cart/ann/add", "restored")[:-1]


def test_cluster_restores_after_a_rolling_upgrade_and_its_rollback(
    tmp_path: Path, previous: tuple[str, ...]
) -> None:
    (program := tmp_path / "cart.py").write_text(_PROGRAM)
    settings = {"PERDURE_SNAPSHOTS__DESTINATION": (tmp_path / "snapshots").as_uri()}
    flags, items = [str(program), "--processes", "1"], list[str]()
    cluster = Cluster(tmp_path, settings, flags=flags, partition_count=2)
    first, second, third = cluster.nodes

    def install(node: ServerProcess, release: Sequence[str]) -> None:
        node.command = [*release, *node.command[node.command.index("server") :]]
        node.environment["PERDURE_HOLD_UPGRADE"] = str(release is CURRENT).lower()
        node.start()

    def add_item() -> None:
        asyncio.run(cluster.wait_healthy(120))
        asyncio.run(third.wait_for_service("Cart"))
        for _ in range(2):  # Once any set has been saved, only an increment can hold the call.
            items.append(str(len(items)))
            third.call("Cart/ann/add", items[-1])
            for node in cluster.nodes:
                asyncio.run(wait_backed_up(node.admin_port))

    def roll(release: Sequence[str], *nodes: ServerProcess) -> None:
        for node in nodes:
            assert node.terminate() == 0, node.log_tail()
            install(node, release)
            add_item()

    with closing(first), closing(second), closing(third):
        for node in cluster.nodes:
            install(node, previous)
        add_item()
        roll(CURRENT, first, second, third, first)
        assert "snapshots.backup.resumed" in first.log_path.read_text()
        assert _restore(tmp_path, CURRENT, flags) == items
        assert _restore(tmp_path, previous, flags) == items
        roll(previous, first, second, third)
        assert _restore(tmp_path, previous, flags) == items
