"""Erasure in a cluster of three nodes, one of which is killed."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import request
from tests.support.child_process import wait_listening
from tests.support.cluster import Cluster, ClusterNode
from tests.support.command_line import run_perdure
from tests.support.planted_text import files_with
from tests.support.polling import until
from tests.system.process.processes import InterpreterProcess
from tests.system.process.programs import CELL

_STREET, _CUSTOMER = "17 Example Street", "cust-4711"
_JSON = {"content-type": "application/json"}
_AT = "/perdure/erasure"


async def admin(node: ClusterNode, method: str, path: str, body: object = None) -> Any:
    content = json.dumps(body).encode() if body is not None else b""
    response = await request(node.admin_port, method, path, content, _JSON)
    assert response.status in (200, 201), response
    return response.json()


async def send(node: ClusterNode, key: str, customer: str, text: str) -> None:
    headers = {**_JSON, "x-perdure-labels": f"customer={customer}"}
    path, body = f"/{CELL}/{key}/run/send?delay=1h", json.dumps({"text": text}).encode()
    response = await request(node.ingress_port, "POST", path, body, headers)
    assert response.status == 202, response


async def play(cluster: Cluster, folders: list[Path], has_snapshots: bool) -> None:
    first, _, third = cluster.nodes
    for number in range(24):
        await send(first, f"a{number}", _CUSTOMER, _STREET)
        await send(first, f"b{number}", "other", "1 Other Road")
    await admin(
        third,
        "POST",
        "/perdure/jobs",
        {"verb": "purge", "filter": {"service": CELL, "key": _CUSTOMER}},
    )
    if has_snapshots:
        await admin(first, "POST", "/perdure/snapshots")
    assert all(files_with(_STREET, folder) for folder in folders)

    third.kill()
    body = {"label": f"customer={_CUSTOMER}", "compact": True}
    report = await admin(first, "POST", _AT, body)
    assert report["invocations"] == 24
    assert report["failures"] == []
    assert [node["node"] for node in report["files"]["nodes"] if node["problems"]] == ["n3"]
    assert report["files"]["pending"]["tables"] is None

    third.start()
    await cluster.wait_healthy()
    await until(
        lambda: admin(first, "GET", _AT),
        lambda found: not found["pending"],
        details=lambda: "".join(node.log_tail(15) for node in cluster.nodes),
        timeout=180,
    )
    assert files_with(_STREET, *folders) == []
    assert not [node for node in cluster.nodes if "another snapshot" in node.log_path.read_text()]
    assert files_with(_CUSTOMER, *folders) == []
    listed = await admin(third, "GET", "/perdure/invocations?limit=100")
    assert len(listed["invocations"]) == 24


async def play_drained(cluster: Cluster, folders: list[Path]) -> None:
    first, _, third = cluster.nodes
    for number in range(24):
        await send(first, f"a{number}", _CUSTOMER, _STREET)
        await send(first, f"b{number}", "other", "1 Other Road")

    async def read_tables() -> list[str]:
        return files_with(_STREET, third.data / "partitions")

    await until(read_tables)
    await admin(first, "PATCH", "/perdure/nodes/n3/drain")
    await until(
        lambda: admin(first, "GET", "/perdure/partitions"),
        lambda found: all(r["node"] != "n3" for p in found["partitions"] for r in p["replicas"]),
    )
    report = await admin(first, "POST", _AT, {"label": f"customer={_CUSTOMER}", "compact": True})
    assert (report["invocations"], report["failures"]) == (24, [])
    await until(lambda: admin(first, "GET", _AT), lambda found: not found["pending"])
    assert files_with(_STREET, *folders) == []

    await admin(first, "PATCH", "/perdure/nodes/n3/undrain")

    async def read_others() -> list[str]:
        return files_with("1 Other Road", third.data / "partitions")

    await until(read_others, details=third.log_tail)
    listed = await admin(third, "GET", "/perdure/invocations?limit=100")
    assert len(listed["invocations"]) == 24


async def play_moved(cluster: Cluster, folders: list[Path]) -> None:
    first, old = cluster.nodes[0], folders[-1]
    await send(first, "a", _CUSTOMER, _STREET)
    await admin(first, "POST", "/perdure/snapshots")
    for node in cluster.nodes:
        node.kill()
        node.environment["PERDURE_SNAPSHOTS__DESTINATION"] = old.with_name("new").as_uri()
    cluster.start()
    await cluster.wait_healthy()
    kept = sorted(old.rglob("*"))

    async def erase(node: ClusterNode, *words: str) -> tuple[int, str]:
        options = "--yes", "--admin-url", f"http://127.0.0.1:{node.admin_port}"
        done = await asyncio.to_thread(run_perdure, "erase", *words, *options, code=None)
        return done.returncode, done.stderr

    code, text = await erase(first, "--label", f"customer={_CUSTOMER}", "--compact")
    assert code == 1 and f"--forget-destination {old.as_uri()}" in text
    assert (await erase(cluster.nodes[1], "--forget-destination", old.as_uri()))[0] == 0
    await until(lambda: admin(first, "GET", _AT), lambda found: not found["pending"])
    assert sorted(old.rglob("*")) == kept


def run_cluster(
    tmp_path: Path,
    play: Callable[[Cluster, list[Path]], Awaitable[None]],
    has_snapshots: bool,
) -> None:
    async def run() -> None:
        store = tmp_path / "snapshots"
        settings = {"PERDURE_SNAPSHOTS__DESTINATION": store.as_uri()} if has_snapshots else {}
        if has_snapshots:  # A scheduled set could collide with the requested ones.
            settings["PERDURE_SNAPSHOTS__INTERVAL"] = "never"
        cluster, service = Cluster(tmp_path, settings), InterpreterProcess(tmp_path)
        try:
            service.start()
            await wait_listening(service, service.port)
            cluster.start()
            await cluster.wait_healthy()
            await cluster.nodes[0].register(service.port)
            await play(cluster, [node.data for node in cluster.nodes] + [store] * has_snapshots)
        finally:
            cluster.close()
            service.close()

    asyncio.run(run())


@pytest.mark.long
@pytest.mark.parametrize("has_snapshots", [True, False])
def test_erased_text_leaves_all_nodes(tmp_path: Path, has_snapshots: bool) -> None:
    run_cluster(tmp_path, partial(play, has_snapshots=has_snapshots), has_snapshots)


@pytest.mark.long
def test_erased_text_leaves_a_former_replica(tmp_path: Path) -> None:
    run_cluster(tmp_path, play_drained, has_snapshots=False)


@pytest.mark.long
def test_erasure_waits_for_a_former_destination(tmp_path: Path) -> None:
    run_cluster(tmp_path, play_moved, has_snapshots=True)
