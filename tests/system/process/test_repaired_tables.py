"""A node repairs its damaged table file, however it finds the damage, and then serves calls."""

import asyncio
import base64
import random
import signal
from pathlib import Path

import pytest
from tests.support.calls import request
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import until
from tests.support.table_damage import damage_branch_pages, damage_header, damage_value
from tests.system.process.counters import SECONDS, Counters, run_on, succeed, under_load

pytestmark = pytest.mark.long

_TABLES = "partitions/0/data.mdb"
_KEY = {"idempotency-key": "timed"}  # retains the result
# Incompressible, and so large that key scans and changes to its neighbours skip it.
_LARGE = base64.b64encode(random.Random(0).randbytes(3_000))


async def _fill_tables(node: ClusterNode) -> None:
    """Stores enough rows for branch pages, and one that nothing but a verification reads."""
    dice = random.Random(1)
    paddings = [*(dice.randbytes(500).hex() for _ in range(60)), _LARGE.decode()]
    for key, padding in enumerate(paddings):
        headers = {"x-padding": padding}
        path = f"/Counter/later-{key}/add/send?delay=1d"
        assert (await request(node.ingress_port, "POST", path, headers=headers)).status == 202


async def _find_leader(node: ClusterNode) -> str | None:
    return (await request(node.admin_port, "GET", "/perdure/partitions/0")).json().get("leader")


async def _compare_tables(node: ClusterNode) -> bool:
    """Returns False if the node declines, as it does until it has heard from all of its peers."""
    code, document, _ = await run_on(node, "log verify")
    assert code == 1, document
    return "tables" in document["verifications"][0]


async def _find_at_startup(node: ClusterNode) -> None:
    damage_header(node.data / _TABLES)
    node.start()


async def _find_after_crash(node: ClusterNode) -> None:
    damage_branch_pages(node.data / _TABLES)
    node.start()
    assert await asyncio.to_thread(node.wait_exit) == -signal.SIGABRT
    node.start()


async def _find_while_following(node: ClusterNode) -> None:
    damage_value(node.data / _TABLES, _LARGE[100:116])
    node.start()
    await node.wait_healthy(SECONDS)
    await until(lambda: _compare_tables(node), timeout=SECONDS)
    await node.wait_logged("partition.halted", SECONDS)


async def _check_leads(node: ClusterNode, ledger: Counters) -> None:
    """Makes a node the leader. It must run calls, including one that waits for a timer."""
    lead = f"partitions lead 0 --to {node.node_name}"
    await until(lambda: run_on(node, lead), lambda done: done[0] == 0, timeout=SECONDS)
    await ledger.wait_progress()
    sent = await request(
        node.ingress_port, "POST", "/Counter/timed/add/send?delay=1s", headers=_KEY
    )
    output = f"/restate/invocation/{sent.json()['invocationId']}/output"
    await until(
        lambda: request(node.ingress_port, "GET", output),
        lambda response: response.status == 200,
        timeout=SECONDS,
    )
    assert await _find_leader(node) == node.node_name


@pytest.mark.parametrize("find", [_find_at_startup, _find_after_crash, _find_while_following])
def test_repaired_follower_runs_calls_as_leader(tmp_path: Path, find) -> None:
    cluster = Cluster(tmp_path, {"PERDURE_WORKER__PARTITION_COUNT": "1"})
    cluster.partition_count = 1
    first, *others = cluster.nodes

    async def play() -> None:
        async with under_load(tmp_path, cluster, first) as ledger:
            await _fill_tables(first)
            leader = await until(lambda: _find_leader(first), timeout=SECONDS)
            follower = next(node for node in others if node.node_name != leader)
            await succeed(first, "cluster wait")
            await asyncio.to_thread(follower.terminate)
            await find(follower)
            await follower.wait_healthy(SECONDS)
            await succeed(first, "cluster wait")
            assert (follower.data / f"{_TABLES}.damaged").exists()
            await _check_leads(follower, ledger)

    asyncio.run(play())
