"""Moves a node and a cluster to more partitions under load, with ``perdure snapshots split``.

Clients keep running random programs and retry throughout. Afterwards, every acknowledged call must
have taken effect exactly once, in order, and no recorded step may have run again.
"""

import asyncio
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.storage.destination import Destination
from tests.storage.stores import open_client, running_store
from tests.support.calls import request
from tests.support.cluster import Cluster
from tests.support.polling import DEADLINE_SECONDS, until
from tests.support.server_process import ServerProcess
from tests.system.process.backups import perdure
from tests.system.process.cluster_run import ClusterRun
from tests.system.process.crash import load, run_round
from tests.system.process.driver import CrashRun, RunOptions
from tests.system.process.programs import CELL
from tests.system.process.stream_clients import Client, work, write

pytestmark = pytest.mark.long

_PARTITIONS = 24
_PROGRAMS = 30


class Migration:
    """Replaces the nodes with nodes that have more partitions, at the same ports."""

    def __init__(
        self, run: CrashRun, nodes: Sequence[ServerProcess], folder: Path, store: Destination
    ) -> None:
        self._run = run
        self._nodes = nodes
        self._folder = folder
        self._store = store

    async def run(self) -> None:
        await self._wait_for_programs()
        await self._take_final_set()
        for node in self._nodes:
            assert await asyncio.to_thread(node.terminate) == 0
            shutil.rmtree(node.base_dir)
            del node.environment["PERDURE_READ_ONLY"]
            node.environment["PERDURE_SNAPSHOTS__DESTINATION"] = self._store.below("new").url
        old, split = self._store.below("old").url, self._store.below("split").url
        await self._snapshots(
            *("split", "--destination", old, "--to", split),
            *("--partitions", str(_PARTITIONS), "--work-dir", str(self._folder)),
        )
        await self._restore(split)
        await self._wait_for_programs()
        status = await request(self._nodes[0].admin_port, "GET", "/perdure/partitions")
        assert len(status.json()["partitions"]) == _PARTITIONS

    async def _take_final_set(self) -> None:
        first = self._nodes[0]
        create = (
            "create",
            "--final",
            "--json",
            "--admin-url",
            f"http://127.0.0.1:{first.admin_port}",
        )
        for node in self._nodes:
            if node is self._nodes[-1]:
                with pytest.raises(AssertionError, match=rf"Restart [n\d, ]*n{len(self._nodes)} "):
                    await self._snapshots(*create)
            assert await asyncio.to_thread(node.terminate) == 0
            node.environment["PERDURE_READ_ONLY"] = "true"
            node.start()
            await node.wait_healthy()
        await until(self._writable_nodes, lambda nodes: not nodes)
        assert json.loads(await self._snapshots(*create))["name"]
        for key in "abcdef":
            refused = await request(first.ingress_port, "GET", f"/{CELL}/{key}/read")
            assert refused.status == 503 and b"read-only" in refused.body, refused

    async def _restore(self, source: str) -> None:
        if isinstance(self._run, ClusterRun):
            for node in self._nodes:
                node.environment["PERDURE_CLUSTER__RESTORE_FROM"] = source
                del node.environment["PERDURE_WORKER__PARTITION_COUNT"]
            self._run.cluster.partition_count = _PARTITIONS
            self._run.cluster.start()
            await self._run.cluster.wait_healthy()
            return
        (node,) = self._nodes
        folder = ("--base-dir", str(node.base_dir), "--node-name", "n1")
        await self._snapshots("restore", "--destination", source, *folder)
        node.start()
        await node.wait_healthy()

    async def _writable_nodes(self) -> list[str]:
        status = await request(self._nodes[0].admin_port, "GET", "/perdure/snapshots")
        return status.json()["writable_nodes"]

    async def _snapshots(self, *arguments: str) -> str:
        settings = self._nodes[0].environment
        key = {name: value for name, value in settings.items() if name.endswith("KEY_FILE")}
        environment = key | self._store.environment
        return await asyncio.to_thread(perdure, "snapshots", *arguments, environment=environment)

    async def _wait_for_programs(self) -> None:
        count = len(self._run.submissions) + _PROGRAMS
        await until(lambda: len(self._run.submissions) >= count)


def _settings(store: Destination) -> dict[str, str]:
    # Some clients wait for awakeables, which can't be resolved while a node stops.
    return store.below("old").settings | {"PERDURE_SHUTDOWN_TIMEOUT": "100ms"}


@pytest.mark.parametrize("kind", ["directory", "azurite", "gcs-imitation"])
def test_single_node_with_encrypted_snapshots(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key_file = tmp_path / "snapshots.key"
    key_file.touch(0o600)
    key_file.write_text("A" * 43 + "=\n")
    with running_store(kind, tmp_path / "store") as store:
        server = ServerProcess(tmp_path)
        server.environment |= _settings(store)
        server.environment["PERDURE_SNAPSHOTS__KEY_FILE"] = str(key_file)
        options = RunOptions(seed=45, kills=0)
        asyncio.run(
            run_round(
                tmp_path, options, server, lambda run: Migration(run, [server], tmp_path, store)
            )
        )
        client = open_client(store, monkeypatch)
        is_incremental = any("/packs/" in item.key for item in client.list("old/p/"))
        assert is_incremental, "the final set was incremental"
        claim = client.get("split/cluster.json")
        assert claim is not None and b"fingerprint" not in claim.content


def test_cluster(tmp_path: Path) -> None:
    store = Destination(tmp_path.as_uri())
    cluster = Cluster(tmp_path, _settings(store))
    run = ClusterRun(tmp_path, RunOptions(seed=46, kills=0), cluster)

    async def migrate() -> None:
        await run.start()
        await load(run, Migration(run, cluster.nodes, tmp_path, store))
        run.check(await run.read_cells())
        await run.attach_all()
        await run.resend_all()

    try:
        asyncio.run(migrate())
    finally:
        run.close()
    assert not run.violations


def test_stream_subscription_from_a_node_into_a_cluster(tmp_path: Path) -> None:
    old, split = f"file://{tmp_path}/old", f"file://{tmp_path}/split"
    # The set isn't a final one, so increments could follow it, which a split would refuse.
    flags = ("--set", f"snapshots.destination={old}", "--set", "snapshots.log-interval=never")
    server = ServerProcess(tmp_path, flags=flags)
    cluster = Cluster(tmp_path, {"PERDURE_CLUSTER__RESTORE_FROM": split})
    cluster.partition_count = _PARTITIONS  # the set decides, not the settings

    async def subscribe() -> None:
        await server.wait_healthy()
        client = Client(SimpleNamespace(nodes=[server]))
        await client.send("PUT", "/perdure/streams/wakes", [])
        wanted = {"type": "pull-wake", "pattern": "log/*", "wake_stream": "wakes"}
        made = await client.send("PUT", "/perdure/streams/__ds/subscriptions/all", wanted)
        assert made.status == 201, made
        await asyncio.gather(*(write(client, number) for number in range(3)))

    async def consume() -> None:
        await cluster.wait_healthy()
        client, seen = Client(cluster), set[str]()

        async def count() -> int:
            return len(seen)

        async with asyncio.timeout(DEADLINE_SECONDS), asyncio.TaskGroup() as group:
            group.create_task(work(client, seen))  # ends when it has read all six streams
            await until(count, lambda found: found == 90)
            for number in range(3, 6):
                group.create_task(write(client, number))

    try:
        server.start()
        asyncio.run(subscribe())
        perdure("snapshots", "create", "--admin-url", f"http://127.0.0.1:{server.admin_port}")
        server.kill()
        where = ("--destination", old, "--to", split, "--work-dir", str(tmp_path))
        # The subscription's background work may have continued after the set.
        perdure(
            "snapshots", "split", *where, "--partitions", str(_PARTITIONS), "--accept-data-loss"
        )
        cluster.start()
        asyncio.run(consume())
    finally:
        server.close()
        cluster.close()
