"""Backup and restore of a single node that lost its disk.

The node is killed while random programs call and send across partitions. All invocations that were
acknowledged before the snapshots were requested must be in the restored node, and must complete. If
the partitions' snapshots weren't consistent, messages would be lost, or a gap in their numbers
would halt a partition.
"""

import asyncio
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.storage.s3_bucket import CREDENTIALS, make_bucket, moto_server
from tests.support.calls import post_json, request
from tests.support.polling import until
from tests.support.server_process import ServerProcess
from tests.system.process.backups import check_kept, create_snapshots, perdure
from tests.system.process.driver import CrashRun, RunOptions, Submission

pytestmark = pytest.mark.long

_CLIENTS = 6


def destination_flags(destination: str) -> list[str]:
    return ["--set", f"snapshots.destination={destination}"]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[CrashRun]:
    flags = destination_flags(f"file://{tmp_path}/bucket")
    run = CrashRun(tmp_path, RunOptions(seed=11, kills=0), ServerProcess(tmp_path, flags=flags))
    yield run
    run.close()


def test_node_restored_from_directory(run: CrashRun, tmp_path: Path) -> None:
    async def before() -> tuple[str, list[Submission], dict[str, object]]:
        await run.start()
        over = asyncio.Event()
        tasks = [asyncio.ensure_future(run.client(number)) for number in range(_CLIENTS)]
        tasks.append(asyncio.ensure_future(run.resolve_awakeables(over)))
        await until(lambda: sum(bool(item.invocation) for item in run.submissions) >= 40)
        acknowledged = [item for item in run.submissions if item.invocation]
        known = {item.invocation: item.outcome for item in acknowledged if item.outcome is not None}
        name = await create_snapshots(run.server)
        count = len(run.submissions)
        await until(lambda: len(run.submissions) >= count + 20)
        run.server.kill()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        return name, acknowledged, dict(known)

    async def after(acknowledged: list[Submission], known: dict[str, object]) -> None:
        run.server.start()
        await run.server.wait_healthy()
        await check_kept(run, acknowledged, known)
        assert (await request(run.server.admin_port, "GET", "/health")).status == 200
        await create_snapshots(run.server)  # into the same destination
        assert run.server.terminate() == 0

    where = ("--base-dir", str(run.server.base_dir), "--node-name", "n1")
    destination = ("--destination", f"file://{tmp_path}/bucket")
    with asyncio.Runner() as runner:
        name, acknowledged, known = runner.run(before())
        assert known
        shutil.rmtree(run.server.base_dir)
        listed = json.loads(perdure("snapshots", "list", *destination, "--json"))
        assert name in [row["name"] for row in listed["sets"]]
        perdure("snapshots", "verify", name, *destination)
        perdure("snapshots", "restore", name, "--accept-data-loss", *destination, *where)
        runner.run(after(acknowledged, known))


def test_restored_node_knows_its_callers(run: CrashRun, tmp_path: Path) -> None:
    """API keys come back, and closed ports stay closed."""

    async def statuses(key: str) -> list[int]:
        """Returns the answers of both ports with the key, and without one."""
        ports, headers = run.server, {"authorization": f"Bearer {key}"}
        return [
            (await request(port, "GET", path, headers=each)).status
            for port, path in ((ports.admin_port, "/services"), (ports.ingress_port, "/S/h"))
            for each in (headers, None)
        ]

    async def before() -> tuple[str, list[int]]:
        run.server.start()
        await run.server.wait_healthy()
        body = {"name": "root", "role": "admin"}
        made = await post_json(run.server.admin_port, "/perdure/keys", body)
        key = str(made.json()["key"])
        closed = json.dumps({"ingress": "closed", "admin": "closed"}).encode()
        headers = {"content-type": "application/json"}
        port = run.server.admin_port
        await request(port, "PATCH", "/perdure/access", closed, headers)
        headers["authorization"] = f"Bearer {key}"
        taken = await request(port, "POST", "/perdure/snapshots", b"{}", headers)
        assert taken.status == 200, taken
        found = await statuses(key)
        assert run.server.terminate() == 0
        return key, found

    async def after(key: str) -> list[int]:
        run.server.start()
        await run.server.wait_healthy()
        return await statuses(key)

    key, found = asyncio.run(before())
    assert found == [200, 401, 404, 401]
    shutil.rmtree(run.server.base_dir)
    where = ("--base-dir", str(run.server.base_dir), "--node-name", "n1")
    perdure("snapshots", "restore", "--destination", f"file://{tmp_path}/bucket", *where)
    assert asyncio.run(after(key)) == found


def test_node_restored_from_s3(tmp_path: Path) -> None:
    with moto_server() as url:
        options = make_bucket(url)
        flags = [
            *destination_flags(f"s3://{options.bucket}/perdure/one"),
            *("--set", f"snapshots.endpoint-url={url}", "--set", "snapshots.path-style=true"),
            *("--set", "snapshots.records=5"),
        ]
        run = CrashRun(tmp_path, RunOptions(seed=3, kills=0), ServerProcess(tmp_path, flags=flags))
        run.server.environment |= CREDENTIALS
        try:
            _restore_from_s3(run, [*flags[:6], "--json"])
        finally:
            run.close()


def _restore_from_s3(run: CrashRun, flags: list[str]) -> None:
    async def before() -> dict[str, object]:
        await run.start()
        generator = asyncio.ensure_future(run.client(1))
        over = asyncio.Event()
        waking = asyncio.ensure_future(run.resolve_awakeables(over))
        # Snapshots are created automatically because of the number of records.
        await until(status, lambda found: len(found["sets"]) >= 2)
        run.is_stopping.set()
        await generator
        await run.wait_quiet()
        over.set()
        await waking
        cells = await run.read_cells()
        admin = ("--admin-url", f"http://127.0.0.1:{run.server.admin_port}")
        created = await asyncio.to_thread(perdure, "snapshots", "create", *admin, "--json")
        sets = (await status())["sets"]
        assert sets[0]["name"] == json.loads(created)["name"]
        assert len(sets) in (2, 3)  # The request counts as scheduled only if a set was due.
        run.server.kill()
        return dict(cells)

    async def status() -> dict[str, list[dict[str, object]]]:
        response = await request(run.server.admin_port, "GET", "/perdure/snapshots")
        found: dict[str, list[dict[str, object]]] = response.json()
        return found

    async def after() -> dict[str, object]:
        run.server.start()
        await run.server.wait_healthy()
        await run.attach_all()
        return dict(await run.read_cells())

    cells = asyncio.run(before())
    assert any(cell for cell in cells.values())
    shutil.rmtree(run.server.base_dir)
    where = ("--base-dir", str(run.server.base_dir), "--node-name", "n1")
    environment = CREDENTIALS
    listed = json.loads(perdure("snapshots", "list", *flags, environment=environment))
    assert len(listed["sets"]) in (2, 3)
    perdure("snapshots", "restore", *flags, *where, environment=environment)
    assert asyncio.run(after()) == cells
    assert not run.violations
