"""Runs the single-node procedures of docs/backup.md under load, with one encrypted destination.

Before each disk is lost, the node is made read-only and takes a last set. No restore may therefore
lose an acknowledged call or repeat a recorded step, and neither may a copy that runs alongside.
"""

import asyncio
import json
import shlex
import shutil
from base64 import b64encode
from pathlib import Path

import pytest
from tests.support.calls import post_json, request
from tests.support.polling import until
from tests.support.server_process import ServerProcess
from tests.system.process.backups import perdure
from tests.system.process.crash import run_round
from tests.system.process.driver import CrashRun, RunOptions

from perdure.cli import exit_codes

pytestmark = pytest.mark.long

_PROGRAMS = 8
_READ_ONLY = {"PERDURE_READ_ONLY": "true"}


class Drill:
    """Moves the load between a node and a second machine with the same settings."""

    def __init__(self, run: CrashRun, spare: ServerProcess, settings: dict[str, str]) -> None:
        self._run = run
        self._spare = spare
        self._settings = settings
        self._restore_from = {
            "PERDURE_CLUSTER__RESTORE_FROM": settings["PERDURE_SNAPSHOTS__DESTINATION"]
        }

    async def run(self) -> None:
        await self._back_up()
        await self._rehearse_beside_running_node()
        await self._restore_with_printed_command()
        await self._replace_node_from_older_set()
        await self._admin("erase", "--label", "customer=1", "--compact", "--yes")
        assert await self._generations() == {3}
        await self._restore_unattended()
        await self._continue_from_copied_directory()

    async def _rehearse_beside_running_node(self) -> None:
        copy = self._spare
        await self._command("snapshots", "verify")
        await _start(copy, self._restore_from | _READ_ONLY)
        listed = await self._command("invocations", "list", "--admin-url", _admin_url(copy))
        assert "inv_" in listed
        assert (await post_json(copy.admin_port, "/perdure/snapshots", {})).status == 409
        await self._back_up()
        assert await self._generations() == {1}
        await _stop(copy)
        assert "still running" in await _refusal(copy, {})
        shutil.rmtree(copy.base_dir)

    async def _restore_with_printed_command(self) -> None:
        node = self._run.server
        last = await self._take_last_set()
        _lose_disk(node)
        message = await _refusal(node, {})
        assert "DIR0007" in message
        printed = shlex.split(message.partition("`perdure ")[2].partition("`")[0])
        await asyncio.to_thread(perdure, *printed, "--dry-run")
        assert not (node.data / "MARKER").exists()
        await asyncio.to_thread(perdure, *printed)
        await _start(node, {})
        await self._back_up()
        assert await self._generations() == {1, 2}
        await self._command("snapshots", "verify", last)

    async def _replace_node_from_older_set(self) -> None:
        old, new = self._run.server, self._spare
        older = await self._take_last_set()
        await self._admin("snapshots", "create")
        outdated = self._restore_from | {"PERDURE_CLUSTER__RESTORE_SET": older}
        assert "SNAP0005" in await _refusal(new, outdated)
        where = ("--base-dir", str(new.base_dir), "--node-name", "n1")
        await self._command("snapshots", "restore", older, "--accept-data-loss", *where)
        await _start(new, {})
        fenced = await post_json(old.admin_port, "/perdure/snapshots", {})
        assert (fenced.status, "generation 3" in fenced.json()["message"]) == (409, True)
        self._run.server, self._spare = new, old
        old.kill()
        await self._back_up()
        assert await self._generations() == {1, 2, 3}

    async def _restore_unattended(self) -> None:
        node = self._run.server
        await self._take_last_set()
        _lose_disk(node)
        await _start(node, self._restore_from | _READ_ONLY)
        await _stop(node)
        await _start(node, self._restore_from)
        await self._back_up()
        assert await self._generations() == {3, 4}

    async def _continue_from_copied_directory(self) -> None:
        node = self._run.server
        await _stop(node)
        copy = node.base_dir.with_name("copied")
        await asyncio.to_thread(shutil.copytree, node.base_dir, copy)
        shutil.rmtree(node.base_dir)
        copy.rename(node.base_dir)
        await _start(node, {})
        await self._back_up()

    async def _back_up(self) -> str:
        """Waits for more calls, and returns the name of a new set."""
        count = len(self._run.submissions) + _PROGRAMS
        await until(lambda: len(self._run.submissions) >= count)
        return json.loads(await self._admin("snapshots", "create", "--json"))["name"]

    async def _take_last_set(self) -> str:
        await _stop(self._run.server)
        await _start(self._run.server, _READ_ONLY)
        return json.loads(await self._admin("snapshots", "create", "--final", "--json"))["name"]

    async def _generations(self) -> set[int]:
        listed = json.loads(await self._command("snapshots", "list", "--json"))
        return {row["generation"] for row in listed["sets"]}

    async def _admin(self, *arguments: str) -> str:
        return await self._command(*arguments, "--admin-url", _admin_url(self._run.server))

    async def _command(self, *arguments: str) -> str:
        return await asyncio.to_thread(perdure, *arguments, environment=self._settings)


def _admin_url(server: ServerProcess) -> str:
    return f"http://127.0.0.1:{server.admin_port}"


def _launch(server: ServerProcess, settings: dict[str, str]) -> None:
    """Starts a server with additional settings, which apply to this start only."""
    usual = server.environment
    server.environment = usual | settings
    server.start()
    server.environment = usual


async def _start(server: ServerProcess, settings: dict[str, str]) -> None:
    async def is_ready() -> bool:
        return (await request(server.ingress_port, "GET", "/ready")).status == 200

    _launch(server, settings)
    await server.wait_healthy()
    await until(is_ready, details=server.log_tail)


async def _stop(server: ServerProcess) -> None:
    assert await asyncio.to_thread(server.terminate) == 0, server.log_tail()


async def _refusal(server: ServerProcess, settings: dict[str, str]) -> str:
    """Returns the message with which a server refuses to start."""
    _launch(server, settings)
    code = await asyncio.to_thread(server.wait_exit)
    assert code in (exit_codes.START, exit_codes.FAILED), server.log_tail()
    return server.log_tail(4)


def _lose_disk(server: ServerProcess) -> None:
    server.kill()
    shutil.rmtree(server.base_dir)


def test_restores_share_one_destination(tmp_path: Path) -> None:
    key_file, bucket = tmp_path / "snapshots.key", tmp_path / "bucket"
    key_file.touch(0o600)
    key_file.write_bytes(b64encode(b"k" * 32))
    settings = {
        "PERDURE_SNAPSHOTS__DESTINATION": bucket.as_uri(),
        "PERDURE_SNAPSHOTS__KEY_FILE": str(key_file),
    }
    node, spare = servers = [ServerProcess(tmp_path / name) for name in "ab"]
    for server in servers:
        # Some clients wait for awakeables, which can't be resolved while a node stops.
        server.environment |= settings | {"PERDURE_SHUTDOWN_TIMEOUT": "100ms"}
    options = RunOptions(seed=47, kills=0, clients=2)
    try:
        asyncio.run(run_round(tmp_path, options, node, lambda run: Drill(run, spare, settings)))
    finally:
        for server in servers:
            server.close()
    assert not [path for path in (bucket / "p").rglob("*") if path.is_file()], "erasure left data"
