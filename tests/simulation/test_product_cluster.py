"""The cluster backend of the whole-product simulation serves real clients through its faults."""

import asyncio
import random
import sys
from collections.abc import Awaitable, Callable
from math import inf
from types import SimpleNamespace

import pytest
from tests.simulation.harness.product.cluster import NODE_FAULTS, WORKER_FAULTS, Cluster
from tests.simulation.harness.product.effects import stories, tree
from tests.simulation.harness.product.effects.history import History
from tests.simulation.harness.product.effects.world import Run, World

from perdure import App, Pool, Service, TerminalError, step, streams
from perdure.engine.commands.apply_version import APPLY_VERSION

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the sockets have Linux's options"),
]

RETENTION_S = 400


class Shop:
    """An application whose steps record when they start and finish."""

    def __init__(self, release: str = "first") -> None:
        self.events: list[tuple[float, str, int]] = []
        self.is_broken = False
        service = Service("Shop")

        @step
        async def pack(order: int, seconds: float) -> None:
            now = asyncio.get_running_loop().time
            self.events.append((now(), "start", order))
            if self.is_broken:
                raise TerminalError("out of boxes")
            async with streams.open(piece="progress") as writer:
                await asyncio.sleep(seconds)
                await writer.send(order)
            self.events.append((now(), "finish", order))

        @service.handler(labels={"shop": "tea"})
        async def buy(order: int, seconds: float) -> str:
            await pack(order, seconds)
            return release

        @service.handler(pools=Pool("counter", concurrency=1))
        async def queue(order: int) -> None:
            await pack(order, 1)

        @service.handler(pools=Pool("counter", concurrency=1))
        async def delegate(order: int) -> None:
            await queue.using(idempotency_key=str(order))(order)  # the key picks the partition

        self.delegate = delegate
        self.buy, self.queue, self.app = buy, queue, App(service)


def make_backend(*, is_upgrading: bool = False) -> Cluster:
    return Cluster(random.Random(1), RETENTION_S, is_upgrading=is_upgrading)


def play(backend: Cluster, shop: Shop, scenario: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        await backend.start(shop.app)
        await scenario()
        await backend.stop()

    backend.run(main())


def test_operations_reach_all_partitions() -> None:
    backend, shop = make_backend(), Shop()

    async def scenario() -> None:
        client = backend.client()
        shop.is_broken = True
        orders = [await client.send(shop.buy, order, 1) for order in range(24)]
        await asyncio.sleep(5)
        assert [len(life.host.plane.leaderships.led()) for life in backend._lives()] == [1, 1, 1]
        assert all(store.invocations.scan(b"", 1) for store in backend.stores())
        assert len(await client.list(status="failed", labels={"shop": "tea"})) == 24
        shop.is_broken = False
        rerun = await orders[0].rerun(from_step="pack")
        assert await rerun.result() == "first"
        assert (await client.list(status="failed").retry(from_failure=False)).done == 23
        slow = [await client.send(shop.buy, order, 100) for order in range(24, 30)]
        await asyncio.sleep(5)
        assert (await client.list(status="running").cancel()).done == len(slow)
        streaming = await client.send(shop.buy, 30, 1)
        assert [message async for message in streaming.stream()] == [30]
        await client.erase(labels={"shop": "tea"})
        assert not await client.list()
        assert (await backend.admin("GET", "/services/Unknown"))[0] == 404

    play(backend, shop, scenario)


def test_callers_make_way_for_children_on_other_nodes() -> None:
    backend, shop = make_backend(), Shop()

    async def scenario() -> None:
        calls = (backend.client().call(shop.delegate, order) for order in range(6))
        await asyncio.wait_for(asyncio.gather(*calls), 15)

    play(backend, shop, scenario)


def test_declared_pools_apply() -> None:
    backend, shop = make_backend(), Shop()

    async def scenario() -> None:
        await asyncio.gather(*(backend.client().call(shop.queue, order) for order in range(4)))

    play(backend, shop, scenario)
    assert [kind for _, kind, _ in shop.events] == ["start", "finish"] * 4


def test_a_deployment_gets_new_calls_while_old_steps_finish() -> None:
    backend, shop = make_backend(), Shop()

    async def scenario() -> None:
        client = backend.client()
        running = await client.send(shop.buy, 1, 20)
        await asyncio.sleep(1)
        await backend.deploy(Shop("second").app, "2")
        assert await client.call(shop.buy, 2, 0) == "second"
        await running.result()

    play(backend, shop, scenario)
    assert [kind for _, kind, _ in shop.events] == ["start", "finish"]


@pytest.mark.parametrize("kind", NODE_FAULTS + WORKER_FAULTS)
def test_calls_complete_despite_a_fault(kind: str) -> None:
    backend, shop = make_backend(), Shop()

    async def scenario() -> None:
        client = backend.client()
        await backend.heal()  # The fault then has to restore the normal pace of heartbeats.
        orders = [await client.send(shop.buy, order, 5) for order in range(6)]
        await asyncio.sleep(1)
        await backend.disrupt(kind)
        assert [await order.result() for order in orders] == ["first"] * 6

    play(backend, shop, scenario)
    assert kind in {fault.kind for fault in backend.faults}
    assert all(fault.end < inf for fault in backend.faults)
    if kind == "kill worker":
        assert sum(event == "start" for _, event, _ in shop.events) > 6
        assert sum(event == "finish" for _, event, _ in shop.events) == 6


def test_a_replaced_run_that_begins_late_is_not_taken_for_the_latest() -> None:
    world = World(SimpleNamespace(now_ms=lambda: 0))
    world.has_faults = True
    rerun = world.add_run("rerun", Run("id", "1", 0, began=1, number=1))
    thawed = world.add_run("original", Run("id", "1", 0, began=2))
    history = History(stories.Scenario((stories.Story(tree.Call(1)),)), world)
    assert (history.successor(thawed), history.successor(rerun)) == (rerun, None)


def test_partitions_are_upgraded_with_work_in_flight() -> None:
    backend, shop = make_backend(is_upgrading=True), Shop()

    async def scenario() -> None:
        order = await backend.client().send(shop.buy, 1, 60)
        assert {store.apply_version for store in backend.stores()} == {APPLY_VERSION - 1}
        assert backend.upgraded_at is None
        await asyncio.sleep(50)
        assert {store.apply_version for store in backend.stores()} == {APPLY_VERSION}
        assert backend.upgraded_at is not None
        await order.result()

    play(backend, shop, scenario)


def test_waiting_for_retention_needs_few_timers() -> None:
    backend, shop = make_backend(), Shop()

    async def scenario() -> None:
        await backend.client().call(shop.buy, 1, 0)
        await backend.heal()
        timers_before = backend._loop._timers_made
        await asyncio.sleep(RETENTION_S + 30)
        assert backend._loop._timers_made - timers_before < 5_400
        assert not any(store.invocations.scan(b"", 1) for store in backend.stores())
        assert not backend.faults

    play(backend, shop, scenario)


@pytest.mark.long
def test_a_seed_always_gives_the_same_history() -> None:
    def record_history() -> object:
        backend, shop = make_backend(is_upgrading=True), Shop()
        ids = []

        async def scenario() -> None:
            for order in range(4):
                ids.append((await backend.client().send(shop.buy, order, 5)).id)
                await backend.disrupt()
                await asyncio.sleep(5)

        play(backend, shop, scenario)
        return ids, shop.events, backend.faults, backend.clock.monotonic()

    assert record_history() == record_history()
