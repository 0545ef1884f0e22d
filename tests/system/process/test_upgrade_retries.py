"""Upgrades a cluster from the previous release while failures are being retried.

Each group of orders fails on the previous release, and is retried through one node at one stage of
the upgrade. Continued orders then wait, so that they are in flight when the next node restarts.
"""

import asyncio
import json
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import post_json, request
from tests.support.child_process import ManagedProcess
from tests.support.cluster import Cluster, ClusterNode
from tests.support.command_line import run_perdure
from tests.support.polling import until
from tests.support.ports import free_port, is_listening
from tests.system.process.backups import UNFINISHED
from tests.system.process.previous_release import CURRENT
from tests.system.process.previous_release import previous as previous

pytestmark = pytest.mark.long

_PROGRAM = Path(__file__).with_name("retried_shop.py")
_ORDERS = 4
# At stage n, n nodes have been upgraded. Each node retries one group at each stage.
_GROUPS = [f"s{stage}n{node}" for stage in range(4) for node in range(3)]
# The job of one more group is running when each node is stopped.
_INTERRUPTED = [f"stop{node}" for node in range(3)]
_EFFECTS = ("charge", "pack", "ship", "close", "mail", "release", "reserve")


class Upgrade:
    """The operator's steps."""

    def __init__(self, folder: Path, cluster: Cluster, old: tuple[str, ...]) -> None:
        self._folder = folder
        self._cluster = cluster
        self._old = old
        self._orders: dict[str, list[str]] = {}
        self._sagas: dict[str, list[str]] = {}
        self._mails: dict[str, list[str]] = {}

    async def run(self, service_port: int) -> None:
        nodes = self._cluster.nodes
        await self._cluster.wait_healthy()
        await self._cluster.wait_balanced()  # A node needs a partition to run a job itself.
        await until(lambda: is_listening(service_port))
        await nodes[0].register(service_port)
        await nodes[0].wait_for_service("Shop")
        for group in (*_GROUPS, *_INTERRUPTED):
            await self._fail(group)
        for stage in range(len(nodes) + 1):
            warned = [await self._retry(f"s{stage}n{n}", stage, n) for n in range(len(nodes))]
            assert warned == [2 * _ORDERS] * len(nodes)
            if stage < len(nodes):
                await self._upgrade(stage)
                await self._command(nodes[stage], CURRENT, "log", "verify")
        for hold in self._folder.glob("hold-*"):
            hold.unlink()
        await self._wait_until_idle()
        await until(self._is_upgraded)
        await self._command(nodes[0], CURRENT, "log", "verify")

    async def _fail(self, group: str) -> None:
        (self._folder / f"down-{group}").touch()
        (self._folder / f"hold-{group}").touch()
        orders = [f"{group}.{number}" for number in range(_ORDERS)]
        known = await self._list("handler=notify")
        self._orders[group] = [await self._send("buy", order) for order in orders]
        self._sagas[group] = [await self._send("reserve", order) for order in orders]
        await self._wait_until_idle()
        self._mails[group] = [*{*await self._list("handler=notify")} - {*known}]
        assert len(self._mails[group]) == _ORDERS
        (self._folder / f"down-{group}").unlink()

    async def _retry(self, group: str, stage: int, number: int) -> int:
        """Retries a group through one node, and returns how many warnings mention a deadline."""
        node, warnings = self._cluster.nodes[number], []
        body = {"verb": "continue", "ids": self._orders[group], "dry_run": True}
        forecast = (await self._post(node, "/perdure/jobs", body))["retry"]
        assert (forecast["failed"], forecast["skipped"]) == (0, 0), forecast
        # Both releases' command lines have to work with both releases' nodes.
        release = CURRENT if (stage + number) % 2 else self._old
        continued = ("--from-failure", *self._orders[group], *self._mails[group])
        # The previous release starts over by default, and has no option for it.
        restarted = (*(("--start-over",) if release is CURRENT else ()), *self._sagas[group])
        for selection, count in ((continued, 2 * _ORDERS), (restarted, _ORDERS)):
            words = ("invocations", "retry", *selection)
            preview = await self._command(node, release, *words, "--dry-run")
            report = await self._command(node, release, *words)
            assert len(preview["selected"]) == len(report["succeeded"]) == count, report
            warnings += (each["code"] for each in report["warnings"])
        return warnings.count("drops_deadline")

    async def _upgrade(self, number: int) -> None:
        nodes, group = self._cluster.nodes, _INTERRUPTED[number]
        node, coordinator = nodes[number], nodes[(number + 1) % len(nodes)]
        ids = [*self._orders[group], *self._mails[group], *self._sagas[group]]
        body = {"verb": "continue", "ids": ids}
        job = await self._post(coordinator, "/perdure/jobs", body)
        assert await asyncio.to_thread(node.terminate) == 0
        node.command = [*CURRENT, *node.command[len(self._old) :]]
        node.start()
        await self._command(node, CURRENT, "cluster", "wait", "--timeout", "50s")
        await self._cluster.wait_balanced()
        await self._wait_for_job(coordinator, job["id"])
        # The restart may have cut the job short. Another one must do the rest, and nothing twice.
        job = await self._post(node, "/perdure/jobs", body)
        assert (await self._wait_for_job(node, job["id"]))["failed"] == 0

    async def _wait_for_job(self, node: ClusterNode, id: str) -> Any:
        async def read() -> Any:
            jobs = (await request(node.admin_port, "GET", "/perdure/jobs")).json()["jobs"]
            return next(job for job in jobs if job["id"] == id)

        return await until(read, lambda job: job["state"] != "running")

    async def _send(self, handler: str, order: str) -> str:
        port = self._cluster.nodes[0].ingress_port
        return (await post_json(port, f"/Shop/{handler}/send", order)).json()["invocationId"]

    async def _list(self, query: str) -> list[str]:
        path = f"/perdure/invocations?limit=500&{query}"
        response = await request(self._cluster.nodes[0].admin_port, "GET", path)
        return [each["id"] for each in response.json()["invocations"]]

    async def _wait_until_idle(self) -> None:
        await until(lambda: self._list(f"status={UNFINISHED}"), lambda ids: not ids)

    async def _is_upgraded(self) -> bool:
        port = self._cluster.nodes[0].admin_port
        return (await request(port, "GET", "/perdure/cluster/upgrade")).json()["is_complete"]

    async def _post(self, node: ClusterNode, path: str, body: object) -> Any:
        response = await post_json(node.admin_port, path, body)
        assert response.status in (200, 201), response
        return response.json()

    async def _command(self, node: ClusterNode, release: tuple[str, ...], *words: str) -> Any:
        where = ("--json", "--admin-url", node.admin_url)
        done = await asyncio.to_thread(run_perdure, *words, *where, command=release)
        return json.loads(done.stdout)


def test_rolling_upgrade_with_retries_in_flight(tmp_path: Path, previous: tuple[str, ...]) -> None:
    port = free_port()
    command = [*previous, "run", str(_PROGRAM), "--port", str(port)]
    worker = ManagedProcess("worker", command, tmp_path / "worker.log", cwd=tmp_path)
    with worker, closing(Cluster(tmp_path)) as cluster:
        for node in cluster.nodes:
            node.command = [*previous, *node.command[len(CURRENT) :]]
        worker.start()
        cluster.start()
        asyncio.run(Upgrade(tmp_path, cluster, previous).run(port))
    assert Counter((tmp_path / "ledger").read_text().splitlines()) == {
        f"{effect} {group}.{number}": 1
        for effect in _EFFECTS
        for group in (*_GROUPS, *_INTERRUPTED)
        for number in range(_ORDERS)
    }
