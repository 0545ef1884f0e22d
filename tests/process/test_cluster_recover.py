"""``perdure cluster recover`` on real processes, while clients keep incrementing counters."""

import asyncio
import json
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from tests.ports import free_port
from tests.process.calls import NoResponse, request
from tests.process.cluster import ClusterNode, ClusterServers
from tests.process.processes import ROOT, ManagedProcess, clean_environment, wait_listening, watch
from tests.process.test_zone_loss import COUNTER_PROGRAM, TwoZones

pytestmark = pytest.mark.long

_SECONDS = 180.0
_KEYS = 12


class _Ledger:
    """One client per counter. A lost or repeated call makes a counter skip or repeat a value."""

    def __init__(self, node: ClusterNode) -> None:
        self.node = node
        self.acknowledged = [0] * _KEYS
        self.clients = [asyncio.create_task(self._count(key)) for key in range(_KEYS)]

    async def _count(self, key: int) -> None:
        while True:
            expected = self.acknowledged[key] + 1
            headers = {"idempotency-key": str(expected)}
            with suppress(NoResponse):
                path = f"/Counter/{key}/add"
                response = await request(self.node.ingress_port, "POST", path, headers=headers)
                if response.status == 200:
                    assert response.json() == expected, f"counter {key}"
                    self.acknowledged[key] = expected
            await asyncio.sleep(0.2)

    async def wait_progress(self) -> None:
        """Waits until each counter has acknowledged a call that started after now."""
        before = list(self.acknowledged)

        async def read() -> list[int]:
            for client in self.clients:
                if client.done():
                    client.result()
            return [now - then for now, then in zip(self.acknowledged, before, strict=True)]

        await watch(read, lambda new: min(new) > 1, _SECONDS, lambda _: self.node.log_tail())


@asynccontextmanager
async def _under_load(
    folder: Path, cluster: ClusterServers, node: ClusterNode
) -> AsyncGenerator[_Ledger]:
    (folder / "counter.py").write_text(COUNTER_PROGRAM)
    port = free_port()
    command = [sys.executable, "-m", "perdure", "run", str(folder / "counter.py")]
    service = ManagedProcess("service", [*command, "--port", str(port)], folder / "service.log")
    service.start()
    cluster.start()
    ledger = _Ledger(node)
    try:
        await wait_listening(service, port)
        await (
            cluster.wait_in_two_zones() if isinstance(cluster, TwoZones) else cluster.wait_healthy()
        )
        await node.register(port)
        await ledger.wait_progress()
        yield ledger
        await ledger.wait_progress()
    finally:
        for client in ledger.clients:
            client.cancel()
        cluster.close()
        service.close()


async def _run(node: ClusterNode, command: str) -> tuple[int, Any, str]:
    """Runs a command on a node's machine, without a key. Returns exit code, JSON and messages."""
    done = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-m", "perdure", *command.split(), "--json"],
        cwd=ROOT,
        env={**clean_environment(), **node.environment, "PERDURE_BASE_DIR": str(node.base_dir)},
        capture_output=True,
        text=True,
        timeout=2 * _SECONDS,
    )
    return done.returncode, json.loads(done.stdout or "null"), done.stderr


async def _succeed(node: ClusterNode, command: str) -> Any:
    code, document, messages = await _run(node, command)
    assert code == 0, f"{messages}{node.log_tail()}"
    return document


async def _bring_back(survivor: ClusterNode, lost: list[ClusterNode]) -> None:
    for node in lost:
        node.close()
        shutil.rmtree(node.data)
        node.start()
    for node in lost:
        await node.wait_healthy(_SECONDS)
    for node in lost:
        await _succeed(survivor, f"nodes replace {node.node_name} --yes")
    assert len((await _succeed(survivor, "cluster voters"))["voters"]) == 3


async def _lose_two_of_three(folder: Path) -> None:
    cluster = ClusterServers(folder)
    n1, n2, n3 = cluster.nodes
    async with _under_load(folder, cluster, n3) as ledger:
        n2.kill()
        await ledger.wait_progress()  # n3 now has a copy of everything that is acknowledged
        code, _, messages = await _run(n3, "cluster recover --lost n1,n2 --yes --accept-data-loss")
        assert code == 1 and "'n1' is not dead" in messages, messages
        n1.kill()
        n3.terminate(_SECONDS)
        n3.environment = {**n3.environment, "PERDURE_ADMIN__ACCESS": "closed"}
        n3.start()  # and waits for the metadata, without an admin API

        plan = await _succeed(n3, "cluster recover --lost n1,n2 --dry-run")
        assert plan["partitions_at_risk"] == list(range(cluster.partition_count))
        code, _, messages = await _run(n3, "cluster recover --lost n1,n2 --yes")
        assert code == 1 and "may be forgotten" in messages and "--accept-data-loss" in messages
        done = await _succeed(n3, "cluster recover --lost n1,n2 --yes --accept-data-loss")
        assert (done["removed"], done["replication"]) == (["n1", "n2"], 1)
        await ledger.wait_progress()
        assert (await _succeed(n3, "cluster recover --lost n1,n2"))["removed"] == []
        audit = json.dumps(await _succeed(n3, "audit show"))
        assert all(each in audit for each in ("recover_metadata", "recover_cluster", "lost=n1,n2"))

        n1.start()  # its disk wasn't lost after all
        await n1.wait_logged("[MEMB0002] n1 was removed", _SECONDS)
        await _bring_back(n3, [n1, n2])


async def _lose_one_of_two_zones(folder: Path) -> None:
    cluster = TwoZones(folder)
    n1, n2, n3, n4 = cluster.nodes
    async with _under_load(folder, cluster, n4) as ledger:
        for node in (n1, n2):  # their metadata members keep running
            node.signal(signal.SIGSTOP)
        done = await _succeed(n4, "cluster recover --lost n1,n2 --yes")
        assert (done["voter"], done["partitions_at_risk"]) == ("n3", [])
        await ledger.wait_progress()
        for node in (n1, n2):
            node.signal(signal.SIGCONT)
        for node in (n1, n2):
            await node.wait_logged("[MEMB0002]", _SECONDS)
        await _bring_back(n3, [n1, n2])
        await cluster.wait_in_two_zones()


def test_last_of_three_nodes_recovers_with_api_keys_on(tmp_path: Path) -> None:
    asyncio.run(_lose_two_of_three(tmp_path))


def test_running_zone_recovers_from_the_loss_of_the_majority_without_loss(tmp_path: Path) -> None:
    asyncio.run(_lose_one_of_two_zones(tmp_path))
