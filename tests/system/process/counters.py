"""A light load whose results reveal lost calls, and the commands that an operator runs under it."""

import asyncio
import json
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from tests.support.calls import NoResponse, request
from tests.support.child_process import ManagedProcess, wait_listening
from tests.support.cluster import Cluster, ClusterNode
from tests.support.command_line import run_perdure
from tests.support.polling import until
from tests.support.ports import free_port
from tests.system.process.two_zones import COUNTER_PROGRAM, TwoZones

SECONDS = 180.0
KEYS = 12


class Counters:
    """One client per counter. A lost or repeated call makes a counter skip or repeat a value."""

    def __init__(self, node: ClusterNode) -> None:
        self.node = node
        self.acknowledged = [0] * KEYS
        self.clients: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self.clients = [asyncio.create_task(self._count(key)) for key in range(KEYS)]

    def stop(self) -> None:
        for client in self.clients:
            client.cancel()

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

        await until(read, lambda new: min(new) > 1, details=self.node.log_tail, timeout=SECONDS)


@asynccontextmanager
async def under_load(folder: Path, cluster: Cluster, node: ClusterNode) -> AsyncGenerator[Counters]:
    (folder / "counter.py").write_text(COUNTER_PROGRAM)
    port = free_port()
    command = [sys.executable, "-m", "perdure", "run", str(folder / "counter.py")]
    service = ManagedProcess("service", [*command, "--port", str(port)], folder / "service.log")
    service.start()
    cluster.start()
    ledger = Counters(node)
    ledger.start()
    try:
        await wait_listening(service, port)
        await (
            cluster.wait_in_two_zones() if isinstance(cluster, TwoZones) else cluster.wait_healthy()
        )
        await _wait_for_replicas(node)
        await node.register(port)
        await ledger.wait_progress()
        yield ledger
        await ledger.wait_progress()
    finally:
        ledger.stop()
        cluster.close()
        service.close()


async def _wait_for_replicas(node: ClusterNode) -> None:
    """Waits for three replicas of each partition. A late node is healthy before it has any."""

    async def count() -> list[int]:
        rows = (await request(node.admin_port, "GET", "/perdure/partitions")).json()["partitions"]
        return [sum(not each["is_coming"] for each in row["replicas"]) for row in rows]

    await until(count, lambda counts: min(counts) >= 3, timeout=SECONDS)


async def run_on(node: ClusterNode, command: str) -> tuple[int, Any, str]:
    """Runs a command on a node's machine, without a key. Returns exit code, JSON and messages."""
    words = (*command.split(), "--json")
    local = {**node.environment, "PERDURE_BASE_DIR": str(node.base_dir)}
    done = await asyncio.to_thread(
        run_perdure, *words, environment=local, code=None, timeout=2 * SECONDS
    )
    return done.returncode, json.loads(done.stdout or "null"), done.stderr


async def succeed(node: ClusterNode, command: str) -> Any:
    code, document, messages = await run_on(node, command)
    assert code == 0, f"{messages}{node.log_tail()}"
    return document


async def check_tables_agree(node: ClusterNode, names: list[str]) -> None:
    """Waits until ``log verify`` has compared the tables on these nodes, which must not differ."""

    async def compare() -> list[set[str]]:
        _, document, _ = await run_on(node, "log verify")
        tables = [each["tables"] or {} for each in (document or {}).get("verifications", [])]
        assert not any(each.get("wrong") for each in tables), tables
        return [set(each.get("right", ())) for each in tables]

    await until(compare, lambda found: found and found == [{*names}] * len(found), timeout=SECONDS)
