"""The procedures for monitoring and troubleshooting, on three server processes under load."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import request
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import until
from tests.system.process.cluster_run import ClusterRun
from tests.system.process.commands import perdure
from tests.system.process.crash import load
from tests.system.process.driver import RunOptions

pytestmark = pytest.mark.long

_HEADER_BYTES = 8192


async def command(node: ClusterNode, *words: str) -> Any:
    code, output = await asyncio.to_thread(perdure, node, *words)
    assert code == 0, (words, output, node.log_tail())
    return output


async def problems(node: ClusterNode) -> list[Any]:
    return (await request(node.admin_port, "GET", "/perdure/cluster")).json()["problems"]


class Operator:
    def __init__(self, cluster: Cluster) -> None:
        self._nodes = cluster.nodes

    async def run(self) -> None:
        first, second, third = self._nodes
        await command(first, "cluster", "wait")
        await self._move_leaders()
        await self._stop_node(third)
        await self._damage(third, 1, from_byte=0)
        await asyncio.to_thread(second.terminate)
        await self._damage(second, 2, from_byte=_HEADER_BYTES)
        await command(first, "log", "seal", "0", "--yes")
        await command(first, "cluster", "wait")
        await command(first, "log", "verify")

    async def _move_leaders(self) -> None:
        first = self._nodes[0]
        for name in ("n2", "n3", "n1"):
            words = ("partitions", "lead", "0", "--to", name)
            moving = asyncio.create_task(asyncio.to_thread(perdure, first, *words))
            while not moving.done():
                assert not [p for p in await problems(first) if p["severity"] == "critical"]

    async def _stop_node(self, node: ClusterNode) -> None:
        others = [each for each in self._nodes if each is not node]
        node.kill()
        code, answer = await asyncio.to_thread(
            perdure, others[0], "cluster", "wait", "--timeout", "0"
        )
        assert (code, answer["is_safe"]) == (1, False)

        def agree_on_cause(lists) -> bool:
            # Until the failure is detected, the only warning is that the node didn't respond.
            dead = f"{node.node_name} is dead"
            found = [(each["severity"], each["what"].startswith(dead)) for each in lists[0]]
            return lists[0] == lists[1] and found == [("warning", True)]

        await until(lambda: asyncio.gather(*map(problems, others)), agree_on_cause)

    async def _damage(self, node: ClusterNode, partition: int, from_byte: int) -> None:
        """Overwrites a stopped node's table file. With its header intact, it still opens."""
        file = node.data / f"partitions/{partition}/data.mdb"
        content = file.read_bytes()
        file.write_bytes(content[:from_byte].ljust(len(content), b"\0"))
        node.start()
        await command(node, "cluster", "wait")
        for each in self._nodes:
            (note,) = [p for p in await problems(each) if "damaged" in p["what"]]
            assert f"partition {partition} were damaged on {node.node_name}" in note["what"]
        file.with_suffix(".mdb.damaged").unlink()
        assert "damaged" not in str(await problems(node))


def test_status_can_be_trusted_through_restarts_and_damage(tmp_path: Path) -> None:
    async def play() -> None:
        await run.start()
        await load(run, Operator(cluster))
        run.check(await run.read_cells())

    cluster = Cluster(tmp_path, {"PERDURE_SHUTDOWN_TIMEOUT": "5s"})
    run = ClusterRun(tmp_path, RunOptions(seed=61, kills=0, clients=2), cluster)
    try:
        asyncio.run(play())
        assert not run.violations, "\n".join(run.violations[:30])

        node = cluster.nodes[2]
        node.terminate()
        with min((node.data / "wal").glob("*.log")).open("r+b") as log:
            log.write(b"\xff" * _HEADER_BYTES)
        node.start()
        assert node.wait_exit() != 0
        assert "perdure nodes replace n3" in node.log_tail(5)
    finally:
        run.close()
