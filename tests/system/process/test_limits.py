"""Limits hold while nodes of a cluster are killed, as the service sees it.

Calls of a shared pool and of a scope reach three nodes. Their service counts the handlers that run.
In the end, all places can still be taken at the same time.
"""

import asyncio
import random
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from tests.support.calls import NoResponse, Response, post_json, request
from tests.support.child_process import ManagedProcess, wait_listening
from tests.support.cluster import Cluster
from tests.support.polling import DEADLINE_SECONDS, until
from tests.support.ports import free_port

pytestmark = pytest.mark.long

_LIMITS = {"@model": 4, "@model/a": 2, "@model/b": 2, "@model/c": 2, "acme": 2}
_RULES = (
    {"pattern": "@model", "concurrency": 4},
    {"pattern": "@model/*", "concurrency": 2, "idle": "10ms"},
    {"pattern": "acme", "concurrency": 2, "idle": "10ms"},
)
_CLIENTS = 16
_KILLS = 2


class _Run:
    def __init__(self, folder: Path) -> None:
        self.port = free_port()
        program = Path(__file__).with_name("limited_services.py")
        command = [sys.executable, "-m", "perdure", "run", "--port", str(self.port), str(program)]
        self.service = ManagedProcess("service", command, folder / "service.log")
        self.cluster = Cluster(folder)
        self.chance = random.Random(1)

    async def start(self) -> None:
        self.service.start()
        self.cluster.start()
        await wait_listening(self.service, self.port)
        await self.cluster.wait_healthy()
        await self.cluster.nodes[0].register(self.port)
        for rule in _RULES:
            await self._set_rule(rule)

    async def _set_rule(self, rule: dict[str, object]) -> None:
        async def put() -> Response:
            admin = self.cluster.nodes[0].admin_port
            body, typed = str(rule).replace("'", '"').encode(), {"content-type": "application/json"}
            return await request(admin, "PUT", "/perdure/limits", body, typed)

        # Right after the start, nodes don't know yet that all of them have this release.
        await until(put, lambda response: response.status == 200)

    async def call(self, path: str, number: int, **more: object) -> Response:
        """Repeats a request at any node until it has an answer."""
        headers = {"idempotency-key": str(number)}
        body = {"number": number, **more} if more else number
        while True:
            port = self.chance.choice(self.cluster.nodes).ingress_port
            try:
                response = await post_json(port, path, body, headers)
            except NoResponse:
                response = None
            if response is not None and response.status == 200:
                return response
            assert response is None or response.status == 503, response
            await asyncio.sleep(0.05)  # the node is being restarted

    async def call_on(self, numbers: Iterator[int], killing: "asyncio.Task[None]") -> None:
        """Makes one call after the other until all nodes were killed."""
        while not killing.done():
            number = next(numbers)
            tenant = self.chance.choice("abcs")
            if tenant == "s":
                response = await self.call("/restate/scope/acme/call/Scoped/run", number)
            else:
                response = await self.call("/Shared/run", number, tenant=tenant)
            assert response.json() == number

    async def kill_nodes(self) -> None:
        for _ in range(_KILLS):
            node = await self.cluster.find_busiest()
            node.kill()
            await self.cluster.wait_led([each for each in self.cluster.nodes if each is not node])
            node.start()
            await node.wait_healthy()

    async def most(self) -> dict[str, int]:
        response = await request(self.cluster.nodes[0].ingress_port, "POST", "/Witness/most")
        found: dict[str, int] = response.json()
        return found

    async def fill(self) -> None:
        """Returns once all places of the pools are taken at the same time."""
        scope = "/restate/scope/acme/call/Scoped/fill"
        await asyncio.gather(
            *(
                self.call("/Shared/fill", -1 - number, tenant=tenant, count=4)
                for number, tenant in enumerate("aabb")
            ),
            *(self.call(scope, -10 - number, count=2) for number in range(2)),
        )

    def close(self) -> None:
        self.cluster.close()
        self.service.close()


def test_service_sees_limits_hold(tmp_path: Path) -> None:
    async def play() -> None:
        run = _Run(tmp_path)
        try:
            await run.start()
            killing, numbers = asyncio.create_task(run.kill_nodes()), count()
            await asyncio.gather(killing, *(run.call_on(numbers, killing) for _ in range(_CLIENTS)))
            assert await run.most() == _LIMITS
            async with asyncio.timeout(DEADLINE_SECONDS):
                await run.fill()
            expected = {pool: places for pool, places in _LIMITS.items() if pool != "@model/c"}
            assert await run.most() == expected
        finally:
            run.close()

    asyncio.run(play())
