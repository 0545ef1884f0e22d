"""A single node restores from ``cluster.restore-from``, and runs nothing while it is read-only."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.calls import post_json, request
from tests.support.polling import until
from tests.support.server_process import ServerProcess

pytestmark = pytest.mark.long

_PROGRAM = """
import os
from pathlib import Path
from perdure import Schedule, Service, step

effects = Service("Effects")

@step
def touch(name: str) -> None:
    Path(os.environ["EFFECTS"], name).touch()

@effects.handler
async def delayed() -> None:
    await touch("delayed")

@effects.handler(schedule=Schedule(every="1s"))
async def scheduled() -> None:
    await touch("scheduled")
"""


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[list[ServerProcess]]:
    (tmp_path / "effects.py").write_text(_PROGRAM)
    flags = [str(tmp_path / "effects.py"), "--processes", "1"]
    found = [ServerProcess(tmp_path / name, flags=flags) for name in ("old", "new")]
    for server in found:
        server.environment["EFFECTS"] = str(effects := server.base_dir.with_name("effects"))
        effects.mkdir()
    yield found
    for server in found:
        server.close()


async def _start(server: ServerProcess) -> None:
    async def is_ready() -> bool:
        return (await request(server.ingress_port, "GET", "/ready")).status == 200

    server.start()
    await server.wait_healthy()
    await until(is_ready, details=server.log_tail)


def test_restored_node_has_no_effects_until_it_is_resumed(
    servers: list[ServerProcess], tmp_path: Path
) -> None:
    old, new = servers
    for server in servers:
        server.environment["PERDURE_SNAPSHOTS__DESTINATION"] = f"file://{tmp_path}/bucket"
    new.environment["PERDURE_CLUSTER__RESTORE_FROM"] = f"file://{tmp_path}/bucket"

    async def effects() -> set[str]:
        return {each.name for each in (tmp_path / "new" / "effects").iterdir()}

    async def work() -> None:
        await _start(old)
        sent = await request(old.ingress_port, "POST", "/Effects/delayed/send?delay=1h")
        id = sent.json()["invocationId"]
        assert (await post_json(old.admin_port, "/perdure/snapshots", {})).status == 200
        old.kill()

        new.environment["PERDURE_READ_ONLY"] = "true"
        await _start(new)
        found = await request(new.admin_port, "GET", f"/perdure/invocations/{id}")
        assert found.json()["status"] == "scheduled"
        assert (await request(new.ingress_port, "POST", "/Effects/delayed")).status == 503
        assert await asyncio.to_thread(new.terminate) == 0
        assert await effects() == set()
        assert not (tmp_path / "bucket" / "generations").exists()

        del new.environment["PERDURE_READ_ONLY"]
        await _start(new)
        await until(effects, {"scheduled"}.__eq__, details=new.log_tail)
        assert (tmp_path / "bucket" / "generations").exists()

    asyncio.run(work())
