"""Waiting calls obey their handler's current pools, on a simulated node and cluster."""

import asyncio
import random
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import pairwise

import pytest
from tests.simulation.harness.product.backend import Backend
from tests.simulation.harness.product.cluster import NODE_FAULTS, Cluster
from tests.simulation.harness.product.single_node import SingleNode

from perdure import App, Pool, Service, step

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the sockets have Linux's options"),
]

OLD, NEW = Pool("old", concurrency=2), Pool("new", concurrency=2)
COUNT = 24
STEP_S = 600  # No step ends while a test is counting them.


class Provider:
    """Records the calls of every release of a program."""

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.starts: dict[int, float] = {}

    def app(self, *pools: Pool) -> App:
        service = Service("Provider")

        @step
        async def ask(number: int) -> None:
            self.starts.setdefault(number, asyncio.get_running_loop().time())
            await asyncio.sleep(STEP_S)

        @service.handler(pools=pools)
        async def complete(number: int, tenant: str, user: str, nap: int) -> None:
            if nap:
                await asyncio.sleep(nap)
            await ask(number)

        self.complete = complete
        return App(service)

    async def send(self, *, nap: int = 0, delay: int = 0) -> None:
        for number in range(COUNT):
            client = self.backend.client().using(idempotency_key=str(number), delay=delay or None)
            await client.send(self.complete, number, "acme", f"user{number % 3}", nap)
        await asyncio.sleep(2)

    async def deploy(self, *pools: Pool, version: str = "2") -> None:
        await self.backend.deploy(self.app(*pools), version)

    async def count_after(self, seconds: float) -> int:
        await asyncio.sleep(seconds)
        return len(self.starts)

    def waiting(self) -> Counter[str]:
        """Returns the number of waiting calls in each top-level pool."""
        rows = {
            key: row for store in self.backend.stores() for key, row in store.pools.scan(b"", 99)
        }
        return +Counter({key.decode(): row.waiting for key, row in rows.items() if b"/" not in key})


def play(backend: Backend, pools: list[Pool], scenario: Callable[[Provider], Awaitable[None]]):
    async def main() -> None:
        provider = Provider(backend)
        await backend.start(provider.app(*pools), "1")
        await scenario(provider)
        await backend.stop()

    backend.run(main())


@pytest.fixture(params=[SingleNode, partial(Cluster, is_upgrading=False)], ids=["node", "cluster"])
def backend(request: pytest.FixtureRequest) -> Backend:
    return request.param(random.Random(1), 400)


def test_backlog_follows_a_rename_and_its_rollback(backend: Backend) -> None:
    async def scenario(provider: Provider) -> None:
        await provider.send()
        await provider.deploy(NEW)
        assert await provider.count_after(20) <= 4
        assert set(provider.waiting()) == {"@new"}
        assert all(set(store.ruleset.rules) == {"@new"} for store in backend.stores())
        await provider.deploy(OLD, version="1")
        assert await provider.count_after(20) <= 6
        assert set(provider.waiting()) == {"@old"}

    play(backend, [OLD], scenario)


def test_backlog_follows_new_placeholders(backend: Backend) -> None:
    async def scenario(provider: Provider) -> None:
        await provider.send()
        await provider.deploy(Pool("api/{input:/user}", concurrency=1))
        await asyncio.sleep(20)
        assert {number % 3 for number in provider.starts} == {0, 1, 2}
        assert len(provider.starts) <= 4

    play(backend, [Pool("api/{input:/tenant}", concurrency=1)], scenario)


def test_delayed_calls_obey_a_new_rate_limit(backend: Backend) -> None:
    async def scenario(provider: Provider) -> None:
        await provider.send(delay=100)
        await provider.deploy(Pool("new", rate="6/1m"))
        assert await provider.count_after(150) > 2
        assert min(b - a for a, b in pairwise(sorted(provider.starts.values()))) > 9

    play(backend, [], scenario)


def test_sleeping_invocations_resume_in_a_new_pool(backend: Backend) -> None:
    async def scenario(provider: Provider) -> None:
        await provider.send(nap=200)
        await provider.deploy(NEW)
        assert await provider.count_after(220) == 2

    play(backend, [], scenario)


def test_operator_moves_a_backlog_out_of_a_closed_pool(backend: Backend) -> None:
    async def scenario(provider: Provider) -> None:
        await provider.send()
        for pool, is_disabled in ("@new", False), ("@old", True):
            member = {"handlers": "Provider/*", "pool": pool, "disabled": is_disabled}
            assert (await backend.admin("PUT", "/perdure/limits/members", member))[0] == 200
        assert await provider.count_after(20) == COUNT

    play(backend, [OLD], scenario)


@pytest.mark.parametrize("kind", NODE_FAULTS)
def test_rename_survives_a_fault(kind: str) -> None:
    backend = Cluster(random.Random(1), 400, is_upgrading=False)

    async def scenario(provider: Provider) -> None:
        await provider.send()
        await asyncio.gather(provider.deploy(NEW), backend.disrupt(kind))
        await backend.heal()
        assert await provider.count_after(30) <= 4
        assert set(provider.waiting()) == {"@new"}

    play(backend, [OLD], scenario)


def test_calls_move_once_the_upgrade_is_complete() -> None:
    backend = Cluster(random.Random(1), 400, is_upgrading=True)

    async def scenario(provider: Provider) -> None:
        await provider.send(delay=100)
        await provider.deploy(NEW)
        assert backend.is_on_old_version
        assert await provider.count_after(120) == 2

    play(backend, [], scenario)


def test_old_limit_holds_while_calls_cannot_move() -> None:
    backend = Cluster(random.Random(1), 400, is_upgrading=True)

    async def scenario(provider: Provider) -> None:
        await provider.send()
        await provider.deploy(NEW)
        assert backend.is_on_old_version
        assert await provider.count_after(120) <= 4
        assert set(provider.waiting()) == {"@new"}

    play(backend, [OLD], scenario)
