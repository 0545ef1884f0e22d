"""Data directories and snapshots of earlier commits are served by today's code.

Each archive in ``data`` was made by the commit that it is named after (``upgrade_data``). It holds
invocations in every state, of a node that was killed. Their recorded steps must not run again.
"""

import asyncio
import json
import tarfile
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import post_json, request
from tests.support.child_process import wait_listening
from tests.support.polling import until
from tests.support.server_process import ServerProcess
from tests.system.process.backups import perdure
from tests.system.process.upgrade_data import (
    UpgradeServices,
    cluster_settings,
    continue_from_failure,
)

pytestmark = pytest.mark.long

_DEADLINE_SECONDS = 90.0
ARCHIVES = sorted((Path(__file__).parent / "data").glob("*.tar.xz"))
_RELEASES = {path: [int(n) for n in path.name.split(".") if n.isdecimal()] for path in ARCHIVES}
_NEWEST = max(ARCHIVES, key=_RELEASES.get)


def _kinds(archive: Path) -> list[str]:
    chain = ["chain"] if _RELEASES[archive] >= [0, 8] else []
    chain += ["cluster-chain"] if _RELEASES[archive] >= [0, 10] else []
    return ["node", "cluster", "sets", *chain, *(["split", "held"] if archive == _NEWEST else [])]


@pytest.mark.parametrize(
    ("archive", "kind"),
    [
        pytest.param(
            archive,
            kind,
            marks=pytest.mark.smoke if (archive, kind) == (_NEWEST, "node") else (),
            id=f"{archive.name}-{kind}",
        )
        for archive in ARCHIVES
        for kind in _kinds(archive)
    ],
)
def test_stored_invocations_go_on(tmp_path: Path, archive: Path, kind: str) -> None:
    with tarfile.open(archive) as found:
        found.extraction_filter = getattr(tarfile, "data_filter", None)  # not in Debian's 3.11
        found.extractall(tmp_path / "old")
    bucket = tmp_path / "old" / (kind if kind.endswith("chain") else "sets")
    flags = ("--set", f"snapshots.destination=file://{bucket}", "--set", "retry.interval-max=1s")
    server = ServerProcess(tmp_path, flags=flags)
    server.base_dir.mkdir()
    # A split drops the increments after the set. These come only from restarts of the idle node.
    loss = ["--accept-data-loss"] if kind == "split" else []
    if kind == "split":
        old, bucket = bucket, tmp_path / "split"
        where = ("--destination", f"file://{old}", "--to", f"file://{bucket}", *loss)
        perdure("snapshots", "split", *where, "--partitions", "24", "--work-dir", str(tmp_path))
    if kind == "held":
        server.environment["PERDURE_HOLD_UPGRADE"] = "true"
        kind = "node"
    if kind not in ("node", "cluster"):  # the restored node takes over the old destination
        folder = ("--base-dir", str(server.base_dir), "--node-name", "n1", *loss)
        perdure("snapshots", "restore", "--destination", f"file://{bucket}", *folder, *flags[:2])
        # Such sets don't say which ports were open, so both are closed.
        settings = ("ingress.access=open", "admin.access=open")
        server.command += [word for each in settings for word in ("--set", each)]
    else:
        (tmp_path / "old" / kind).rename(server.data)
    if kind == "cluster":
        server.environment.update(cluster_settings(tmp_path))
    services = UpgradeServices(tmp_path)
    try:
        asyncio.run(asyncio.wait_for(_go_on(server, services), _DEADLINE_SECONDS))
    finally:
        server.close()
        services.close()


async def _go_on(server: ServerProcess, services: UpgradeServices) -> None:
    (services.steps_file.parent / "audited").touch()
    services.start()
    server.start()
    await wait_listening(services, services.port)
    await server.wait_healthy()
    ingress, admin = server.ingress_port, server.admin_port
    await _move_deployment(admin, services.port)
    rows = await _invocations(admin)
    assert (rows["Bank/audit"]["status"], rows["Stock/milk/add"]["status"]) == ("paused", "pending")

    key = {"idempotency-key": "first", "content-type": "application/json"}
    assert (await request(ingress, "POST", "/Stock/tea/add", b"10", key)).json() == 10
    state = (await request(admin, "GET", "/perdure/state/Stock/milk")).json()["entries"]
    (awakeable,) = (json.loads(each["value"]) for each in state if each["name"] == "awakeable")
    await post_json(ingress, f"/restate/awakeables/{awakeable}/resolve", "now")
    await post_json(ingress, "/Order/o1/ship", "parcel 7")
    await request(admin, "PATCH", f"/invocations/{rows['Bank/audit']['id']}/resume")

    async def result(target: str) -> Any:
        return (
            await request(ingress, "GET", f"/restate/invocation/{rows[target]['id']}/attach")
        ).json()

    assert await result("Order/o1/place") == "paid o1, parcel 7, confirmed o1, 9 left"
    assert await result("Stock/milk/hold") == 3
    assert await result("Stock/milk/add") == 4
    assert await result("Bank/audit") == "audited 1999"
    assert await result("Bank/transfer") == "transfer begun, transfer done"
    steps = ["confirmed o1", "transfer done"]
    if "Claim/appeal" in rows:
        assert await result("Claim/appeal") == "heard, decided"
        (services.steps_file.parent / "approved").touch()
        assert await _continue_again(server) == "filed, read, approved"
        steps += ["approved", "decided"]
    if "Refund/r1/pay" in rows:
        assert rows["Refund/r1/pay"]["is_archived"]
        assert (await request(ingress, "GET", "/restate/workflow/Refund/r1/output")).status == 404
        (services.steps_file.parent / "refunded").touch()
        await continue_from_failure(admin, [rows["Refund/r1/pay"]["id"]])
        await until(lambda: "refunded" in services.steps)
        assert await result("Refund/r1/pay") == "checked, refunded 40"
        steps += ["refunded"]
    rows = await _invocations(admin)
    unfinished = [target for target, row in rows.items() if row["status"] != "completed"]
    assert unfinished == ["Stock/tea/add"]  # scheduled for later
    assert sorted(services.steps) == sorted(steps)
    # A recorded directory may be older than its recorded backup, which it then can't continue.
    assert server.terminate() == int("[SNAP0002]" in server.log_tail(1000))


async def _continue_again(server: ServerProcess) -> Any:
    """Continues a caller that has failed twice along with its call, and returns its result."""
    response = await request(server.admin_port, "GET", "/perdure/invocations?handler=file")
    (latest,) = (row["id"] for row in response.json()["invocations"] if not row.get("rerun_as"))
    (run,) = await continue_from_failure(server.admin_port, [latest])
    assert run == latest
    return (await request(server.ingress_port, "GET", f"/restate/invocation/{run}/attach")).json()


async def _move_deployment(port: int, service_port: int) -> None:
    (deployment,) = (await request(port, "GET", "/deployments")).json()["deployments"]
    body = json.dumps({"uri": f"http://127.0.0.1:{service_port}"}).encode()
    headers = {"content-type": "application/json"}
    response = await request(port, "PATCH", f"/deployments/{deployment['id']}", body, headers)
    assert response.status == 200, response


async def _invocations(port: int) -> dict[str, dict[str, Any]]:
    """Returns an invocation for each target, preferring unfinished ones, and then reruns."""
    response = await request(port, "GET", "/perdure/invocations?limit=100")
    assert response.status == 200, response
    rows = response.json()["invocations"]
    rows.sort(key=lambda row: (row["status"] != "completed", not row.get("rerun_as")))
    return {row["target"]: row for row in rows}


def test_restored_node_that_refuses_a_hold_leaves_the_backup_alone(tmp_path: Path) -> None:
    with tarfile.open(Path(__file__).parent / "data" / "0.12.0.tar.xz") as found:
        found.extraction_filter = getattr(tarfile, "data_filter", None)  # not in Debian's 3.11
        found.extractall(tmp_path / "old")
    bucket = tmp_path / "old" / "chain"
    flags = ("--set", f"snapshots.destination=file://{bucket}")
    server = ServerProcess(tmp_path, flags=flags, settings={"PERDURE_HOLD_UPGRADE": "true"})
    folder = ("--base-dir", str(server.base_dir), "--node-name", "n1")
    perdure("snapshots", "restore", "--destination", f"file://{bucket}", *folder, *flags)
    before = sorted(bucket.rglob("*"))
    try:
        server.start()
        assert server.wait_exit() != 0
    finally:
        server.close()
    assert "can't be held" in server.log_path.read_text()
    assert sorted(bucket.rglob("*")) == before
