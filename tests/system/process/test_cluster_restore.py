"""Restores a cluster that lost all disks from its bucket alone.

Three nodes take a set and increments under load. Then all are killed, and their disks deleted.
Three new nodes that know only the bucket must form a new cluster with that state. All invocations
that were reported as backed up must be there, and unfinished ones must complete. Messages between
partitions must be neither lost nor repeated.
"""

import asyncio
import json
import shutil
from pathlib import Path

import pytest
from tests.storage.s3_bucket import CREDENTIALS, make_bucket, moto_server
from tests.support.calls import request
from tests.support.cluster import PARTITIONS, Cluster
from tests.support.polling import until
from tests.system.process.backups import (
    check_kept,
    create_cluster_snapshots,
    perdure,
    wait_backed_up,
)
from tests.system.process.cluster_run import ClusterRun
from tests.system.process.driver import RunOptions, Submission

pytestmark = pytest.mark.slow

_CLIENTS = 4
_ACKNOWLEDGED = 30


async def create_snapshots(run: ClusterRun) -> str:
    """Creates a set through a node that leads some of the partitions, and returns its name."""
    document = await create_cluster_snapshots(run.cluster.nodes[1].admin_port)
    assert [row["partition"] for row in document["partitions"]] == list(range(PARTITIONS))
    return str(document["name"])


async def run_and_kill(run: ClusterRun) -> tuple[str, list[Submission], dict[str, object]]:
    """Runs a load, creates a set during it, continues, and kills all nodes."""
    await run.start()
    is_done = asyncio.Event()
    tasks = [asyncio.ensure_future(run.client(number)) for number in range(_CLIENTS)]
    tasks.append(asyncio.ensure_future(run.resolve_awakeables(is_done)))
    await until(lambda: sum(bool(item.invocation) for item in run.submissions) >= _ACKNOWLEDGED)
    name = await create_snapshots(run)
    count = len(run.submissions)
    await until(lambda: len(run.submissions) >= count + 10)
    acknowledged = [item for item in run.submissions if item.invocation]
    known = {item.invocation: item.outcome for item in acknowledged if item.outcome is not None}
    await asyncio.gather(*(wait_backed_up(node.admin_port) for node in run.cluster.nodes))
    for node in run.cluster.nodes:
        node.kill()
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    return name, acknowledged, dict(known)


async def replace_first_disk(run: ClusterRun) -> None:
    """The node that ran the restore loses its disk again, and must not repeat the restore."""
    first, second = run.cluster.nodes[:2]
    first.kill()
    shutil.rmtree(first.base_dir)
    first.start()
    await first.wait_logged("`perdure nodes replace n1`")
    admin = ("--admin-url", f"http://127.0.0.1:{second.admin_port}")
    await asyncio.to_thread(perdure, "nodes", "replace", "n1", "--yes", *admin)
    await first.wait_healthy()


async def restore(
    run: ClusterRun, acknowledged: list[Submission], known: dict[str, object]
) -> dict[str, object]:
    """Starts the new cluster and checks that it is complete. Returns its status."""
    run.cluster.start()
    await run.cluster.wait_healthy()
    await check_kept(run, acknowledged, known)
    await create_snapshots(run)  # into the same destination
    status: dict[str, object] = (
        await request(run.cluster.nodes[0].admin_port, "GET", "/perdure/cluster")
    ).json()
    for node in run.cluster.nodes:
        # If the store is slow to respond, a node copies the tables from its peers instead.
        await node.wait_logged("partition.tables.copied")
    await replace_first_disk(run)
    await check_kept(run, acknowledged, known)
    for node in run.cluster.nodes:
        assert await asyncio.to_thread(node.terminate) == 0, node.log_tail()
    return status


def test_cluster_restored_from_bucket(tmp_path: Path) -> None:
    with moto_server() as url:
        options = make_bucket(url)
        store = {
            "PERDURE_SNAPSHOTS__ENDPOINT_URL": url,
            "PERDURE_SNAPSHOTS__PATH_STYLE": "true",
            **CREDENTIALS,
        }
        old = f"s3://{options.bucket}/perdure"
        cluster = Cluster(tmp_path, {**store, "PERDURE_SNAPSHOTS__DESTINATION": old})
        run = ClusterRun(tmp_path, RunOptions(seed=23, kills=0), cluster)
        try:
            with asyncio.Runner() as runner:
                name, acknowledged, known = runner.run(run_and_kill(run))
                assert known
                for node in cluster.nodes:
                    shutil.rmtree(node.base_dir)
                # Without the setting, the first node refuses to create an empty cluster.
                cluster.start()
                first, *others = cluster.nodes
                assert first.wait_exit() == 4, first.log_tail()
                assert "DIR0007" in first.log_tail()
                for node in others:
                    node.kill()
                for node in cluster.nodes:
                    node.environment["PERDURE_CLUSTER__RESTORE_FROM"] = old
                where = ("--destination", old, "--json")
                listed = json.loads(perdure("snapshots", "list", *where, environment=store))
                assert name in [row["name"] for row in listed["sets"]]
                status = runner.run(restore(run, acknowledged, known))
            after = json.loads(perdure("snapshots", "list", *where, environment=store))
            assert status["fingerprint"] == after["fingerprint"] != listed["fingerprint"]
            assert {row["generation"] for row in after["sets"]} == {1, 2}
            logs = [node.log_path.read_text() for node in cluster.nodes]
            assert sum(text.count("cluster.restored") for text in logs) == 1
            assert any("source=snapshot" in text for text in logs)
        finally:
            run.close()
