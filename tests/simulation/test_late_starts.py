"""A rate limit holds for new calls that have had to wait for a worker, and starves none of them."""

import asyncio
import random
import sys
from functools import partial
from itertools import pairwise

import pytest
from tests.simulation.harness.product.cluster import Cluster
from tests.simulation.harness.product.manifests import restarted
from tests.simulation.harness.product.single_node import SingleNode

from perdure import App, Object, Pool, Service, TerminalError, handler, step
from perdure.engine.pools import late_starts
from perdure.node.invoker.session.start_checks import ANSWER_MS_MAX

pytestmark = pytest.mark.slow

on_each_backend = pytest.mark.parametrize(
    "make_backend",
    [
        pytest.param(SingleNode, id="node"),
        pytest.param(
            partial(Cluster, is_upgrading=False),
            id="cluster",
            marks=[
                pytest.mark.long,
                pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's socket options"),
            ],
        ),
    ],
)


def now():
    return asyncio.get_running_loop().time()


class Provider:
    """An application that notes when each of its rate-limited requests starts."""

    def __init__(self, *pools, concurrency=None):
        self.starts = {}
        api, other = Service("Api", concurrency=concurrency), Service("Other")

        @step
        async def request(number: int, seconds: float) -> None:
            assert number not in self.starts
            self.starts[number] = now()
            await asyncio.sleep(seconds)

        @step
        async def compute(seconds: float) -> None:
            await asyncio.sleep(seconds)

        @api.handler(pools=pools)
        async def fetch(number: int, seconds: float = 0) -> None:
            await request(number, seconds)

        @api.handler
        async def occupy(seconds: float) -> None:
            await compute(seconds)

        @other.handler(pools=pools)
        async def compete() -> None: ...

        class Account(Object, elsewhere=True):
            @handler(pools=pools)
            async def sync(self, number: int) -> None:
                await request(number, 0)

        self.fetch, self.occupy, self.compete, self.account = fetch, occupy, compete, Account
        self.app = App(api, other, Account)

    def busiest_second(self):
        times = self.starts.values()
        return max(sum(first <= each < first + 1 for each in times) for first in times)


def play(provider, scenario, make_backend=SingleNode):
    backend = make_backend(random.Random(1), 4000)

    async def main():
        await backend.start(provider.app)
        async with asyncio.timeout(1000):
            await scenario(backend, backend.client())
        await backend.stop()

    backend.run(main())


async def finish(runs):
    for run in runs:
        await run.result()


async def send_during_outage(backend, seconds, send):
    """Sends calls while the workers are down, and returns them once the workers are back."""
    outage = asyncio.create_task(backend.stop_workers(seconds))
    await asyncio.sleep(1)
    runs = await asyncio.gather(*send())
    await outage
    return runs


@on_each_backend
def test_backlog_starts_at_the_rate_after_each_of_two_outages(make_backend):
    provider = Provider(Pool("provider", rate="2/s"))

    async def scenario(backend, client):
        runs = await send_during_outage(
            backend, 30, lambda: [client.send(provider.fetch, n) for n in range(60)]
        )
        await asyncio.sleep(5)
        await backend.stop_workers(15)
        returned_at, remaining = now(), 60 - len(provider.starts)
        await finish(runs)
        assert now() - returned_at < remaining / 2 + 2

    play(provider, scenario, make_backend)
    assert len(provider.starts) == 60
    assert provider.busiest_second() <= 4


@on_each_backend
def test_backlog_starts_at_the_rate_after_a_busy_worker(make_backend):
    provider = Provider(Pool("provider", rate="2/s"), concurrency=1)

    async def scenario(backend, client):
        for _ in range(2):  # a cluster can have two workers
            await client.send(provider.occupy, 10)
        await asyncio.sleep(1)
        await finish([await client.send(provider.fetch, n) for n in range(40)])

    play(provider, scenario, make_backend)
    # Each of a cluster's nodes sends calls to the worker until it learns that the worker is full.
    assert provider.busiest_second() <= (4 if make_backend is SingleNode else 10)


@pytest.mark.parametrize("is_replaced", [False, True], ids=["recovers", "is replaced"])
def test_backlog_starts_at_the_rate_after_a_silent_worker(is_replaced):
    provider = Provider(Pool("provider", rate="2/s"))

    async def scenario(backend, client):
        await client.call(provider.occupy, 0)
        backend.sockets.cut.add("worker-0")
        runs = [await client.send(provider.fetch, n) for n in range(24)]
        await asyncio.sleep(12)
        if is_replaced:
            backend.kill_workers()
            await backend.deploy(restarted(provider.app), "second")
        else:
            backend.sockets.reconnect("worker-0")
        await finish(runs)

    play(provider, scenario)
    assert provider.busiest_second() <= 5


@pytest.mark.parametrize("kind", ["shared", "two pools", "scope", "object"])
def test_slow_limit_keeps_its_spacing(kind):
    slow, fast = Pool("slow", rate="1/5s"), Pool("fast", rate="10/s")
    provider = Provider(*{"two pools": [fast, slow], "scope": []}.get(kind, [slow]))

    async def scenario(backend, client):
        if kind == "scope":
            await backend.admin("PUT", "/perdure/limits", {"pattern": "acme", "rate": "1/5s"})
            client = client.using(scope="acme")
        accounts = [provider.account(str(n % 2)).sync for n in range(5)]
        targets = accounts if kind == "object" else [provider.fetch] * 5
        await finish(
            await send_during_outage(
                backend, 40, lambda: [client.send(targets[n], n) for n in range(5)]
            )
        )

    play(provider, scenario)
    gaps = [later - earlier for earlier, later in pairwise(provider.starts.values())]
    assert gaps == pytest.approx([5] * 4, abs=0.2)


@on_each_backend
@pytest.mark.parametrize("outage_s", [3, 59, 200])
def test_calls_within_the_burst_start_when_a_worker_returns(make_backend, outage_s):
    provider = Provider(Pool("provider", rate="1/1m", burst=3))

    async def scenario(backend, client):
        runs = await send_during_outage(
            backend, outage_s, lambda: [client.send(provider.fetch, n) for n in range(3)]
        )
        returned_at = now()
        await finish(runs)
        assert max(provider.starts.values()) < returned_at + 1

    play(provider, scenario, make_backend)


def test_call_gets_its_turn_although_both_the_worker_and_the_limit_stay_saturated():
    provider = Provider(Pool("provider", rate="1/s"), concurrency=1)

    async def scenario(backend, client):
        for _ in range(20):
            await client.send(provider.occupy, 5)
        for _ in range(100):
            await client.send(provider.compete)
        sent_at = now()
        await finish([await client.send(provider.fetch, n) for n in range(3)])
        assert now() - sent_at < 25

    play(provider, scenario)


def test_slow_worker_under_a_generous_limit_keeps_its_order_and_throughput():
    provider = Provider(Pool("provider", rate="100/s"), concurrency=1)

    async def scenario(backend, client):
        began_at = now()
        await finish([await client.send(provider.fetch, n, 1) for n in range(30)])
        assert now() - began_at < 32

    play(provider, scenario)
    assert [*provider.starts] == [*range(30)]


@pytest.mark.parametrize("verb", ["cancel", "kill", "pause", None])
def test_slot_is_released_if_the_pool_does_not_answer(monkeypatch, verb):
    provider = Provider(Pool("provider", rate="1/s"), concurrency=1)

    async def scenario(backend, client):
        monkeypatch.setattr(late_starts, "charge_start", lambda *_: None)
        (run,) = await send_during_outage(backend, 5, lambda: [client.send(provider.fetch, 1)])
        await asyncio.sleep(1)
        if verb is not None:
            await backend.admin("PATCH", f"/invocations/{run.id}/{verb}")
        began_at = now()
        await client.call(provider.occupy, 0)
        assert now() - began_at < (1 if verb else ANSWER_MS_MAX / 1000)
        if verb in ("cancel", "kill"):
            with pytest.raises(TerminalError):
                await run.result()
        elif verb is None:
            await run.result()
        assert len(provider.starts) == (verb is None)

    play(provider, scenario)
