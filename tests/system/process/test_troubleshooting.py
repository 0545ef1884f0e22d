"""Procedures of docs/troubleshooting.md and docs/nodes.md, in one cluster under load."""

import asyncio
import json
import re
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import request
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import until
from tests.support.ports import free_ports
from tests.support.table_damage import damage_branch_pages
from tests.system.process.counters import (
    SECONDS,
    Counters,
    check_tables_agree,
    run_on,
    succeed,
    under_load,
)

pytestmark = pytest.mark.long

_NAMES = ["n1", "n2", "n3"]
_SECRET = "PERDURE_CLUSTER__SECRET_FILE"
_HELD_RECORDS = re.compile(r'perdure_cluster_partition_held_records\{.*partition="0".*\} (\S+)')


async def _get(node: ClusterNode, path: str) -> Any:
    return (await request(node.admin_port, "GET", path)).json()


async def _grow_voters(node: ClusterNode) -> None:
    assert (await succeed(node, "cluster voters n1"))["voters"] == ["n1"]
    await succeed(node, "cluster voters --auto")
    await until(
        lambda: _get(node, "/perdure/metadata/voters"),
        lambda found: found.get("voters") == _NAMES and "following" not in found,
        timeout=SECONDS,
    )


async def _change_addresses(cluster: Cluster) -> None:
    """The voters have moved before, so the metadata contains their old addresses."""
    for node in cluster.nodes:
        node.kill()  # with SIGTERM, the last node would wait half a minute for a successor
    base = free_ports(2 * len(cluster.nodes))
    for index, node in enumerate(cluster.nodes):
        node.address = f"127.0.0.1:{base + 2 * index}"
    members = ", ".join(f"{node.node_name}={node.address}" for node in cluster.nodes)
    for node in cluster.nodes:
        node.environment["PERDURE_CLUSTER__BIND_ADDRESS"] = node.address
        node.environment["PERDURE_CLUSTER__MEMBERS"] = members
    cluster.start()
    await cluster.wait_healthy(SECONDS)
    first = cluster.nodes[0]
    await succeed(first, "cluster wait")
    before = await _get(first, "/perdure/metadata/voters")
    after = await succeed(first, "cluster voters n1 n2 n3 --auto")
    assert (after["quorum"], after["is_automatic"]) == (before["quorum"] + 1, True)
    assert (await succeed(first, "cluster voters n1 n2 n3 --auto")) == after


async def _reject_node(node: ClusterNode, ledger: Counters, folder: Path) -> None:
    """A node with the wrong secret is also the replica that delays trimming."""
    wrong, right = folder / "wrong", node.environment[_SECRET]
    wrong.write_text("the secret of another cluster")
    node.kill()
    node.environment[_SECRET] = str(wrong)
    node.start()
    await node.wait_logged("FAB0004", SECONDS)
    code, findings, _ = await run_on(node, "doctor")
    assert code == 1 and "the same cluster.secret-file" in json.dumps(findings), findings

    await ledger.wait_progress()
    await succeed(ledger.node, "snapshots create")
    replicas = (await succeed(ledger.node, "partitions describe 0"))["replicas"]
    assert min(replicas, key=lambda each: each["durable_lsn"])["node"] == node.node_name

    node.kill()
    node.environment[_SECRET] = right
    node.start()
    await succeed(ledger.node, "cluster wait")


async def _trim_log(nodes: list[ClusterNode]) -> None:
    first = nodes[0]

    async def committed_lsn() -> int:
        """Only the leader reports it, and any node may be the leader by now."""
        views = [await _get(node, "/perdure/partitions/0") for node in nodes]
        return max(view.get("committed_lsn", 0) for view in views)

    async def trimmed_lsn() -> float:
        committed = await committed_lsn()
        pages = [(await request(node.own_port, "GET", "/metrics")).body.decode() for node in nodes]
        held = _HELD_RECORDS.search("".join(pages))
        return committed - float(held[1]) if held else 0

    target = await until(committed_lsn, timeout=SECONDS)
    assert await trimmed_lsn() < target
    await succeed(first, "snapshots list")
    for _ in range(2):  # the number of retained snapshots
        await succeed(first, "snapshots create")
    await until(trimmed_lsn, lambda lsn: lsn >= target, timeout=SECONDS)


async def _crash_on_damage(node: ClusterNode) -> None:
    await asyncio.to_thread(node.terminate)
    damage_branch_pages(node.data / "partitions/1/data.mdb")
    node.start()
    assert await asyncio.to_thread(node.wait_exit) == -signal.SIGABRT
    node.start()
    await node.wait_healthy(SECONDS)
    await succeed(node, "cluster wait")
    assert [file.parent.name for file in node.data.glob("partitions/*/*.damaged")] == ["1"]
    assert (node.data / "CRASH").read_text() == ""
    await check_tables_agree(node, _NAMES)


async def _replace_lost_key(node: ClusterNode, other: ClusterNode) -> None:
    async def wait_status(key: str, expected: int) -> None:
        headers = {"authorization": f"Bearer {key}"} if key else {}
        await until(
            lambda: request(other.admin_port, "GET", "/services", headers=headers),
            lambda response: response.status == expected,
            timeout=SECONDS,
        )

    lost = (await succeed(node, "auth create admin --role admin"))["key"]
    await succeed(node, "auth close admin --yes")
    await wait_status("", 401)
    new = (await succeed(node, "auth create admin-2 --role admin"))["key"]
    await succeed(node, "auth remove admin --yes")
    await wait_status(new, 200)
    await wait_status(lost, 401)


def test_procedures_lose_no_call(tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_text("the secret of this cluster")
    settings = {
        _SECRET: str(secret),
        "PERDURE_SNAPSHOTS__DESTINATION": (tmp_path / "snapshots").as_uri(),
        "PERDURE_WORKER__PARTITION_COUNT": "2",
        "PERDURE_WORKER__TRIM_DELAY": "10s",
    }
    cluster = Cluster(tmp_path, settings)
    cluster.partition_count = 2
    for node in cluster.nodes:
        node.command = [
            sys.executable,
            "-m",
            "tests.system.process.hasty_server",
            *node.command[3:],
        ]
    n1, n2, n3 = cluster.nodes

    async def play() -> None:
        async with under_load(tmp_path, cluster, n1) as ledger:
            await _grow_voters(n1)
            await _change_addresses(cluster)
            await _reject_node(n3, ledger, tmp_path)
            await _trim_log(cluster.nodes)
            await _crash_on_damage(n2)
            await _replace_lost_key(n1, n3)

    asyncio.run(play())
