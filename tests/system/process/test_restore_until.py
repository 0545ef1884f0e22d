"""An operator clears an object's state, goes back in time, and undoes that, with each store."""

import asyncio
import fcntl
import json
import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest
from tests.storage.stores import STORES, running_store
from tests.support.calls import post_json, request
from tests.support.polling import until
from tests.support.server_process import ServerProcess
from tests.system.process.backups import perdure, wait_backed_up

from perdure.core.timestamps import format_time, parse_time
from perdure.node.snapshots.destination.generations import read_generations
from perdure.node.snapshots.restore.restore import find_backup
from perdure.storage.object_store import DirectoryStore

pytestmark = pytest.mark.long

_PROGRAM = """
from perdure import Object, handler, state

class Cart(Object):
    items = state(factory=list[str])

    @handler
    async def add(self, item: str) -> list[str]:
        self.items.append(item)
        return self.items

    @handler
    async def share(self, item: str) -> None:
        for friend in "abcdef":
            await Cart(friend).add(item)
"""


async def _rewind_and_undo(node: ServerProcess, settings: dict[str, str]) -> None:
    async def now_ms() -> int:
        return time.time_ns() // 1_000_000

    async def status() -> dict:
        return (await request(node.admin_port, "GET", "/perdure/snapshots")).json()

    async def add(item: str) -> list[str]:
        return (await post_json(node.ingress_port, "/Cart/ann/add", item)).json()

    async def start() -> None:
        node.start()
        await node.wait_healthy()
        await node.wait_for_service("Cart")

    async def restore(until_ms: int | None, *names: str) -> dict:
        assert await asyncio.to_thread(node.terminate) == 0
        shutil.rmtree(node.base_dir)
        command = (
            *("snapshots", "restore", *names, "--until", format_time(until_ms or await now_ms())),
            *("--base-dir", str(node.base_dir), "--node-name", "n1"),
            *("--accept-data-loss", "--json"),
        )
        report = json.loads(await asyncio.to_thread(perdure, *command, environment=settings))
        await start()
        return report

    await start()
    await until(status, lambda found: found["sets"])
    assert await add("tea") == ["tea"]
    await until(status, lambda found: found["backup_lag_ms"] == 0)
    saved_ms = await now_ms()
    cleared_ms = await until(now_ms, lambda now: now > saved_ms + 1000)
    empty = {"object_key": "ann", "new_state": {}}
    assert (await post_json(node.admin_port, "/services/Cart/state", empty)).status == 202
    assert await add("milk") == ["milk"]

    report = await restore(cleared_ms - 1000)
    assert parse_time(report["recovery_point"]) <= cleared_ms - 1000
    assert await add("jam") == ["tea", "jam"]

    assert (await restore(None, report["name"]))["is_final"]
    assert await add("bread") == ["milk", "bread"]


@pytest.mark.parametrize("kind", STORES)
def test_cleared_state_is_restored_and_the_restore_is_undone(kind: str, tmp_path: Path) -> None:
    (program := tmp_path / "cart.py").write_text(_PROGRAM)
    with (
        running_store(kind, tmp_path / "store") as destination,
        closing(ServerProcess(tmp_path, flags=[str(program), "--processes", "1"])) as node,
    ):
        node.environment |= destination.settings
        asyncio.run(_rewind_and_undo(node, destination.settings))


async def _rewind_into_an_outage(node: ServerProcess, backup: Path) -> None:
    async def start() -> None:
        node.start()
        await node.wait_healthy()
        await node.wait_for_service("Cart")

    async def share(item: str) -> int:
        """Returns a time after the call, and before the next."""
        assert (await post_json(node.ingress_port, "/Cart/ann/share", item)).status == 200
        done_ms = await now_ms()
        await until(now_ms, lambda now: now > done_ms + 1_200)
        return done_ms + 10

    async def now_ms() -> int:
        return time.time_ns() // 1_000_000

    await start()
    await share("tea")
    await wait_backed_up(node.admin_port)
    with (backup / ".lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # The store hangs.
        *_, until_ms, _ = [await share(item) for item in ("jam", "rye", "egg", "mistake")]
    await wait_backed_up(node.admin_port)
    assert await asyncio.to_thread(node.terminate) == 0
    shutil.rmtree(node.base_dir)
    node.environment |= {
        "PERDURE_CLUSTER__RESTORE_FROM": backup.as_uri(),
        "PERDURE_CLUSTER__RESTORE_UNTIL": format_time(until_ms),
        "PERDURE_CLUSTER__RESTORE_DISCARD": find_backup(DirectoryStore(backup), None).document.name,
    }
    await start()
    for friend in "abcdef":
        items = (await post_json(node.ingress_port, f"/Cart/{friend}/add", "ham")).json()
        assert items == ["tea", "jam", "rye", "egg", "ham"]
    assert len(read_generations(DirectoryStore(backup))) == 2


def test_cluster_is_restored_to_a_time_within_an_outage(tmp_path: Path) -> None:
    (program := tmp_path / "cart.py").write_text(_PROGRAM)
    with closing(ServerProcess(tmp_path, flags=[str(program), "--processes", "2"])) as node:
        node.environment["PERDURE_SNAPSHOTS__DESTINATION"] = (tmp_path / "backup").as_uri()
        asyncio.run(_rewind_into_an_outage(node, tmp_path / "backup"))
