"""Three server processes that store their metadata in an existing etcd.

The tests need ``etcd`` on the path (``apt-get install etcd-server``). Without it, they aren't
defined.
"""

import asyncio
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.calls import request
from tests.support.child_process import ManagedProcess
from tests.support.cluster import Cluster
from tests.support.command_line import run_perdure
from tests.system.process.commands import perdure
from tests.system.process.etcd_cluster import EtcdCluster


def cluster(tmp_path: Path) -> Iterator[EtcdCluster]:
    cluster = EtcdCluster(tmp_path)
    yield cluster
    cluster.close()


def cluster_with_etcd_and_takeover(cluster: EtcdCluster) -> None:
    async def main() -> None:
        servers = cluster.servers
        servers.start()
        await servers.wait_healthy()
        busiest = await servers.find_busiest()
        assert busiest.metadata_process() is None
        busiest.kill()
        left = [node for node in servers.nodes if node is not busiest]
        await servers.wait_led(left)
        busiest.start()
        await busiest.wait_healthy()
        document = await request(busiest.admin_port, "GET", "/perdure/cluster")
        nodes = document.json()["nodes"]
        assert sorted(row["name"] for row in nodes) == ["n1", "n2", "n3"]
        assert {row["metadata"] for row in nodes} == {"standby"}

    asyncio.run(main())


def metadata_moves_to_etcd(cluster: EtcdCluster, tmp_path: Path) -> None:
    """Kills nodes that stored the metadata themselves, and restores a copy of it in etcd."""
    servers = Cluster(tmp_path)

    async def form() -> None:
        servers.start()
        await servers.wait_healthy()

    async def continue_with_etcd() -> None:
        for node in servers.nodes:
            node.environment |= cluster.settings
        servers.start()
        await servers.wait_healthy()
        document = await request(servers.nodes[0].admin_port, "GET", "/perdure/metadata")
        assert document.json()["backend"] == "etcd"

    file = tmp_path / "copy"
    try:
        asyncio.run(form())
        code, output = perdure(servers.nodes[0], "metadata", "backup", str(file))
        assert code == 0, output
        for node in servers.nodes:
            node.kill()
        words = ("metadata", "restore", file, "--yes")
        done = run_perdure(*words, environment=cluster.settings, code=None)
        assert done.returncode == 0, done.stderr
        asyncio.run(continue_with_etcd())
    finally:
        for node in servers.nodes:
            ManagedProcess.close(node)


if shutil.which("etcd") is not None:
    cluster = pytest.fixture(cluster)
    test_cluster_with_etcd_and_takeover = pytest.mark.slow(cluster_with_etcd_and_takeover)
    test_metadata_moves_to_etcd = pytest.mark.slow(metadata_moves_to_etcd)
