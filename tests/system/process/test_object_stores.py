"""Checks the stores with ``perdure doctor``, and backs up a cluster to a store that misbehaves."""

import asyncio
import json
import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest
from tests.storage.cloud_proxy import CloudProxy, Fate, cloud_proxy
from tests.storage.destination import Destination
from tests.storage.stores import running_store
from tests.support.cluster import Cluster
from tests.support.polling import until
from tests.system.process.backups import check_kept, create_cluster_snapshots, perdure
from tests.system.process.cluster_run import ClusterRun
from tests.system.process.counters import run_on
from tests.system.process.driver import RunOptions, Submission
from tests.system.process.ledger import LedgerReader

from perdure.core.timestamps import parse_time

pytestmark = pytest.mark.long

_SEED = 31
_CLIENTS = 2
_SAVED_MIN = 20


@pytest.mark.parametrize("kind", ["azurite", "gcs-imitation"])
def test_doctor_passes_a_store_and_reports_a_missing_bucket(kind: str, tmp_path: Path) -> None:
    with running_store(kind, tmp_path / "store") as destination:
        node = Cluster(tmp_path, destination.settings).nodes[0]

        def examine(url: str) -> dict:
            node.environment["PERDURE_SNAPSHOTS__DESTINATION"] = url
            _, report, _ = asyncio.run(run_on(node, "doctor --all"))
            (finding,) = [each for each in report["findings"] if each.get("where") == url]
            return finding

        assert examine(destination.url)["level"] == "ok"
        missing = examine(f"{destination.url.partition(':')[0]}://nowhere")
        assert missing["level"] == "critical" and "OBJ0002" in missing["what"]


async def _lose_cluster_under_load(
    run: ClusterRun, proxy: CloudProxy, destination: Destination
) -> tuple[list[Submission], dict[str, object]]:
    """Kills all nodes without waiting for the backup to catch up.

    Returns the calls that were acknowledged before the recovery point, and the outcomes that were
    known by then.
    """
    history: list[tuple[float, list[Submission], dict[str, object]]] = []

    async def read_saved() -> tuple[list[Submission], dict[str, object]]:
        acknowledged = [item for item in run.submissions if item.invocation]
        known = {item.invocation: item.outcome for item in acknowledged if item.outcome is not None}
        history.append((time.time() * 1000, acknowledged, known))
        command = ("snapshots", "list", "--json")
        listed = await asyncio.to_thread(perdure, *command, environment=destination.settings)
        point_ms = parse_time(json.loads(listed)["recovery_point"])
        return next((tuple(seen) for at, *seen in reversed(history) if at < point_ms), ([], {}))

    await run.start()
    tasks = [asyncio.create_task(run.client(number)) for number in range(_CLIENTS)]
    tasks.append(asyncio.create_task(run.resolve_awakeables(asyncio.Event())))
    await create_cluster_snapshots(run.cluster.nodes[0].admin_port)
    await until(lambda: all(map(proxy.count_conditional_writes, Fate)))
    # These calls follow the set, so only increments can save them.
    wanted = len(run.submissions) + _SAVED_MIN
    await until(read_saved, lambda saved: len(saved[0]) >= wanted)
    for node in run.cluster.nodes:
        node.kill()
        shutil.rmtree(node.base_dir)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    return await read_saved()


async def _lose_and_restore(run: ClusterRun, proxy: CloudProxy, destination: Destination) -> None:
    acknowledged, known = await _lose_cluster_under_load(run, proxy, destination)
    assert known
    with closing(LedgerReader(run.service.ledger_path)) as ledger:
        ledger.read_new()
        for node in run.cluster.nodes:
            node.environment["PERDURE_CLUSTER__RESTORE_FROM"] = destination.url
        run.cluster.start()
        await run.cluster.wait_healthy()
        await check_kept(run, acknowledged, known)
        assert not [line for line in ledger.read_new() if line.invocation in known]
    await create_cluster_snapshots(run.cluster.nodes[0].admin_port)
    for node in run.cluster.nodes:
        assert "snapshots.store.unsound" not in node.log_path.read_text()


# One store for each client library.
@pytest.mark.parametrize("kind", ["minio", "gcs-imitation"])
def test_cluster_is_restored_despite_delays_throttling_and_lost_answers(
    kind: str, tmp_path: Path
) -> None:
    with running_store(kind, tmp_path / "store") as destination:
        assert destination.endpoint_url is not None
        with cloud_proxy(destination.endpoint_url, _SEED) as proxy:
            cluster = Cluster(tmp_path, destination.through(proxy.url).settings)
            with closing(ClusterRun(tmp_path, RunOptions(seed=_SEED, kills=0), cluster)) as run:
                asyncio.run(_lose_and_restore(run, proxy, destination))
