"""An operator clears an object's state, goes back in time, and undoes that, with each store."""

import asyncio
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
from tests.system.process.backups import perdure

from perdure.core.timestamps import format_time, parse_time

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
