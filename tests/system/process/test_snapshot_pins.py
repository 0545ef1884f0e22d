"""Pins sets and rotates the snapshot key under load, as docs/backup.md describes it.

A cluster of the previous release is upgraded and gets a new key. The previous release then restores
the automatically pinned set, and the new key alone restores the newest one.
"""

import asyncio
import json
from base64 import b64encode
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import request
from tests.support.cluster import Cluster
from tests.support.command_line import PERDURE, run_perdure
from tests.support.polling import until
from tests.support.server_process import ServerProcess
from tests.system.process.backups import create_snapshots
from tests.system.process.cluster_run import ClusterRun
from tests.system.process.crash import load, run_round
from tests.system.process.driver import CrashRun, RunOptions
from tests.system.process.previous_release import previous
from tests.system.process.programs import CELL

__all__ = ["previous"]

pytestmark = pytest.mark.long

_OLD_KEY, _NEW_KEY = (b64encode(bytes([number]) * 32) for number in (1, 2))
_ERASE = ("erase", "--label", "customer=1", "--compact", "--yes")


def _settings(folder: Path) -> dict[str, str]:
    (folder / "keys").write_bytes(_OLD_KEY)
    return {
        "PERDURE_SNAPSHOTS__DESTINATION": f"file://{folder}/snapshots",
        "PERDURE_SNAPSHOTS__KEY_FILE": str(folder / "keys"),
        "PERDURE_SNAPSHOTS__INTERVAL": "never",  # Only then do requested sets retire the others.
        # Some clients wait for awakeables, which can't be resolved while a single node stops.
        "PERDURE_SHUTDOWN_TIMEOUT": "100ms",
    }


def _install(node: ServerProcess, release: Sequence[str]) -> None:
    node.command = [*release, *node.command[node.command.index("server") :]]


class Operator:
    """Runs commands and restarts nodes, while the clients of ``run`` keep calling."""

    def __init__(
        self, folder: Path, run: CrashRun, nodes: Sequence[ServerProcess], old: Sequence[str]
    ) -> None:
        self.folder = folder
        self.load = run
        self.nodes = nodes
        self.old = old
        self.settings = {k: v for k, v in nodes[0].environment.items() if "SNAPSHOTS" in k}

    async def command(
        self, *arguments: str, code: int = 0, release: Sequence[str] = PERDURE
    ) -> Any:
        """Returns the command's JSON output. ``code``: the expected exit code."""
        admin = {"PERDURE_ADMIN_URL": f"http://127.0.0.1:{self.nodes[-1].admin_port}"}
        run = partial(run_perdure, command=release, environment=self.settings | admin, code=None)
        done = await asyncio.to_thread(run, *arguments, "--json")
        assert done.returncode == code, (arguments, done.stdout, done.stderr)
        return json.loads(done.stdout)

    async def pins(self) -> dict[str, str]:
        sets = (await self.command("snapshots", "list"))["sets"]
        return {row["name"]: row["pin"] for row in sets if "pin" in row}

    async def back_up(self, count: int = 1) -> str:
        """Takes sets, each after further calls, and returns the name of the last."""
        names: list[str] = []
        for _ in range(count):
            await self.wait_for_calls()
            names.append(await create_snapshots(self.nodes[0]))
        return names[-1]

    async def restart_all(self, release: Sequence[str], *keys: bytes) -> None:
        (self.folder / "keys").write_bytes(b"\n".join(keys))
        for node in self.nodes:
            assert await asyncio.to_thread(node.terminate) == 0
            _install(node, release)
            node.start()
            await node.wait_healthy()
            if len(self.nodes) > 1:
                await self.command("cluster", "wait")

    async def wait_for_calls(self) -> None:
        count = len(self.load.submissions) + 5
        await until(lambda: len(self.load.submissions) >= count)


class Rotation(Operator):
    """``before_upgrade``: the invocations that the last set of the previous release must have."""

    before_upgrade: Sequence[str] = ()

    async def run(self) -> None:
        await self.back_up()
        self.before_upgrade = [each.invocation for each in self.load.submissions if each.invocation]
        requested = await create_snapshots(self.nodes[0])
        await self.restart_all(PERDURE, _OLD_KEY, _NEW_KEY)
        await self.back_up(2)
        kept = (await self.command("snapshots", "pin"))["name"]

        await self.restart_all(PERDURE, _NEW_KEY, _OLD_KEY)
        await self.back_up(2)
        # Each new controller takes a set, so either step of the upgrade can follow a later one.
        pins = await self.pins()
        last = min(pins)
        assert last >= requested
        assert pins[kept] == "manual"
        assert sorted(pins.values()) in (["manual", "upgrade"], ["manual", "upgrade", "upgrade"])
        assert sorted(await self._old_key_users()) == [f"set {name}" for name in sorted(pins)]
        target = ("--base-dir", str(self.folder / "rolled-back/data"), "--node-name", "n1")
        await self.command(
            "snapshots", "restore", last, *target, "--accept-data-loss", release=self.old
        )

        await self._erase(kept)
        assert not await self._old_key_users()
        await self.restart_all(PERDURE, _NEW_KEY)
        await self.back_up()

    async def _old_key_users(self) -> list[str]:
        return (await self.command("snapshots", "keys"))["keys"][1]["needed_by"]

    async def _erase(self, kept: str) -> None:
        async def pending() -> list[str]:
            status = await request(self.nodes[0].admin_port, "GET", "/perdure/erasure")
            return list(status.json()["pending"])

        assert (await self.command(*_ERASE, code=1))["files"]["pinned_sets"] == [kept]
        await until(self.pins, lambda pins: pins == {kept: "manual"})
        await self.command("snapshots", "verify", kept)
        assert (await self.command("erase", "--status", code=1))["pinned_sets"] == [kept]
        await self.command("snapshots", "unpin", kept)
        await until(pending, lambda places: not places)
        await self.command("erase", "--status")


async def _start_restored(run: CrashRun, server: ServerProcess, known: Sequence[str]) -> None:
    server.start()
    await server.wait_healthy()
    assert known
    for id in known:
        found = await run.request_until_done(
            lambda id=id: request(server.admin_port, "GET", f"/perdure/invocations/{id}")
        )
        assert found.status == 200, found
    assert (await request(server.ingress_port, "GET", f"/{CELL}/new/read")).status == 200


def test_upgrade_and_key_rotation_leave_restorable_backups(
    tmp_path: Path, previous: tuple[str, ...]
) -> None:
    cluster = Cluster(tmp_path, _settings(tmp_path))
    for node in cluster.nodes:
        _install(node, previous)
    run = ClusterRun(tmp_path, RunOptions(seed=73, kills=0, clients=2), cluster)
    operator = Rotation(tmp_path, run, cluster.nodes, previous)
    restored = ServerProcess(tmp_path / "restored")
    rolled_back = ServerProcess(tmp_path / "rolled-back", command=previous)

    async def main() -> None:
        await run.start()
        await load(run, operator)
        run.check(await run.read_cells())
        await run.attach_all()
        await create_snapshots(cluster.nodes[0])
        cluster.close()

        target = ("--base-dir", str(restored.base_dir), "--node-name", "n1")
        await operator.command("snapshots", "restore", *target)
        await _start_restored(run, restored, [each.invocation for each in run.submissions])
        await _start_restored(run, rolled_back, operator.before_upgrade)

    try:
        asyncio.run(main())
    finally:
        for each in (restored, rolled_back, run):
            each.close()
    assert not run.violations


class RollbackInPlace(Operator):
    async def run(self) -> None:
        last = await self.back_up()
        self.nodes[0].environment["PERDURE_HOLD_UPGRADE"] = "true"
        await self.restart_all(PERDURE, _OLD_KEY)
        await self.back_up()
        del self.nodes[0].environment["PERDURE_HOLD_UPGRADE"]
        await self.restart_all(self.old, _OLD_KEY)
        await self.back_up(2)
        assert await self.pins() == {last: "upgrade"}
        await self.command("snapshots", "verify", last)

        unpin = ("snapshots", "unpin", last, "--destination", (self.folder / "snapshots").as_uri())
        await self.command(*unpin, "--dry-run")
        assert await self.pins() == {last: "upgrade"}
        await self.command(*unpin)
        assert await self.pins() == {}
        await self.command(*_ERASE, release=self.old)


def test_previous_release_keeps_pins_until_they_are_removed(
    tmp_path: Path, previous: tuple[str, ...]
) -> None:
    server = ServerProcess(tmp_path, command=previous)
    server.environment |= _settings(tmp_path)
    asyncio.run(
        run_round(
            tmp_path,
            RunOptions(seed=74, kills=0, clients=2),
            server,
            lambda run: RollbackInPlace(tmp_path, run, [server], previous),
        )
    )
