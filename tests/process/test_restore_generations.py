"""A node with encrypted snapshots loses its disk repeatedly, and keeps one destination."""

import asyncio
import json
import shlex
import shutil
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.process.calls import post_json, request
from tests.process.processes import ServerProcess, watch
from tests.process.test_restore import create_snapshots, perdure

from perdure.cli import exit_codes

pytestmark = pytest.mark.long

_DEADLINE_SECONDS = 90.0
_PROGRAM = """
from perdure import Service

jobs = Service("Jobs")

@jobs.handler
async def run() -> None:
    pass
"""


class Drill:
    """The node, a second machine with the same settings, and the calls that must survive."""

    def __init__(self, folder: Path) -> None:
        (folder / "jobs.py").write_text(_PROGRAM)
        (folder / "keys").write_bytes(b64encode(b"k" * 32))
        self.bucket = folder / "bucket"
        self.settings = {
            "PERDURE_SNAPSHOTS__DESTINATION": f"file://{self.bucket}",
            "PERDURE_SNAPSHOTS__KEY_FILE": str(folder / "keys"),
        }
        flags = [str(folder / "jobs.py"), "--processes", "1"]
        self.node, self.copy = (ServerProcess(folder / name, flags=flags) for name in "ab")
        for server in (self.node, self.copy):
            server.base_dir.parent.mkdir(exist_ok=True)
            server.environment |= self.settings
        self.acknowledged: list[str] = []

    async def start(self, server: ServerProcess) -> None:
        """Starts a server, and checks that it has every call."""

        async def is_ready() -> bool:
            return (await request(server.ingress_port, "GET", "/ready")).status == 200

        server.start()
        await server.wait_healthy(_DEADLINE_SECONDS)
        await watch(is_ready, bool, _DEADLINE_SECONDS, lambda _: server.log_tail())
        for id in self.acknowledged:
            found = await request(server.admin_port, "GET", f"/perdure/invocations/{id}")
            assert found.status == 200, found

    async def back_up(self, server: ServerProcess) -> str:
        """Makes a call and returns the name of a set that contains it."""
        sent = await request(server.ingress_port, "POST", "/Jobs/run/send?delay=1h")
        self.acknowledged.append(sent.json()["invocationId"])
        return await create_snapshots(server)

    def refusal(self, server: ServerProcess) -> str:
        server.start()
        assert server.wait_exit(_DEADLINE_SECONDS) in (exit_codes.START, exit_codes.FAILED)
        return server.log_tail(4)

    def command(self, *arguments: str) -> str:
        return perdure(*arguments, environment=self.settings)

    def generations(self) -> set[int]:
        listed = json.loads(self.command("snapshots", "list", "--json"))
        return {row["generation"] for row in listed["sets"]}


def lose_disk(server: ServerProcess) -> None:
    server.close()
    shutil.rmtree(server.base_dir)


@pytest.fixture
def drill(tmp_path: Path) -> Iterator[Drill]:
    drill = Drill(tmp_path)
    yield drill
    drill.node.close()
    drill.copy.close()


async def restore_with_printed_command(drill: Drill) -> None:
    lose_disk(drill.node)
    message = drill.refusal(drill.node)
    assert "DIR0007" in message
    printed = shlex.split(message.partition("`perdure ")[2].partition("`")[0])
    perdure(*printed, "--dry-run")
    assert not (drill.node.data / "MARKER").exists()
    perdure(*printed)
    await drill.start(drill.node)
    await drill.back_up(drill.node)
    assert drill.generations() == {1, 2}


async def rehearse_beside_running_node(drill: Drill) -> None:
    copy = drill.copy
    copy.environment["PERDURE_CLUSTER__RESTORE_FROM"] = f"file://{drill.bucket}"
    copy.environment["PERDURE_READ_ONLY"] = "true"
    await drill.start(copy)
    assert (await post_json(copy.admin_port, "/perdure/snapshots", {})).status == 409
    await drill.back_up(drill.node)
    assert copy.terminate(_DEADLINE_SECONDS) == 0
    del copy.environment["PERDURE_READ_ONLY"]
    assert "still running" in drill.refusal(copy)
    lose_disk(copy)


async def replace_running_node(drill: Drill, outdated: str) -> None:
    copy = drill.copy
    copy.environment["PERDURE_CLUSTER__RESTORE_SET"] = outdated
    assert "SNAP0005" in drill.refusal(copy)
    del copy.environment["PERDURE_CLUSTER__RESTORE_SET"]
    await drill.start(copy)
    fenced = await post_json(drill.node.admin_port, "/perdure/snapshots", {})
    assert (fenced.status, "generation 3" in fenced.json()["message"]) == (409, True)
    drill.node.close()
    await drill.back_up(copy)
    assert drill.generations() == {1, 2, 3}


def test_restores_share_one_destination(drill: Drill) -> None:
    async def work() -> None:
        await drill.start(drill.node)
        first = await drill.back_up(drill.node)
        await restore_with_printed_command(drill)
        drill.command("snapshots", "verify", first)
        await rehearse_beside_running_node(drill)
        await replace_running_node(drill, first)
        admin = ("--admin-url", f"http://127.0.0.1:{drill.copy.admin_port}")
        drill.command("erase", "--label", "customer=1", "--compact", "--yes", *admin)
        assert drill.generations() == {3}
        assert len({path.parents[4] for path in drill.bucket.rglob("manifest.json")}) == 1
        lose_disk(drill.copy)
        await drill.start(drill.copy)

    asyncio.run(work())
