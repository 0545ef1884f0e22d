"""After a restore, repeated steps keep their keys, and different steps never share one.

An order passes through a chain of calls and runs, and ends in a payment. The node then returns to
a copy of its disk from before the chain, and the order is played again.
"""

import asyncio
import copy
import random
import sqlite3
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from tests.simulation.harness.product.single_node import SingleNode
from tests.simulation.harness.seeds import chosen, repeatable

from perdure import (
    App,
    Object,
    RetryLater,
    Service,
    Workflow,
    awakeable,
    continue_as_new,
    create_step_table,
    current_step,
    handler,
    now,
    promise,
    signal,
    state,
    step,
)
from perdure.sdk.serving import connecting
from perdure.sdk.steps.step_call import Runner

pytestmark = pytest.mark.slow
HOPS = ("call", "send", "keyed", "unique", "object", "workflow", "continue", "sleep")
OLD_SDK = "perdure-sdk-python/0.7.0"
keys: list[str] = []  # of each attempt to pay
awakeables: list[str] = []
prices: list[int] = []


def connect() -> sqlite3.Connection:
    return sqlite3.connect("file:step-keys?mode=memory&cache=shared", uri=True)


@step(once=connect)
def book(db: sqlite3.Connection, amounts: list[int]) -> None:
    db.execute("insert into bookings values (?)", amounts[-1:])


book.runner = Runner.INLINE  # the simulator has no threads for steps


@step
async def pay() -> None:
    keys.append(current_step().idempotency_key)
    await asyncio.sleep(0.05)


@step
async def fail_to_pay() -> None:
    keys.append(current_step().idempotency_key)
    raise RetryLater(after=5)


@step
async def quote() -> int:
    return prices[-1]


@step
async def publish(id: str) -> None:
    awakeables.append(id)


async def follow(hops: list[str], amount: int) -> None:
    if not hops:
        await book([*range(100), amount])  # too long for a fingerprint to notice the amount
        await pay()
        return None
    hop, *rest = hops
    key = str(len(rest))
    match hop:
        case "call":
            return await relay(rest, amount)
        case "send":
            relay.send(rest, amount)
            return None
        case "keyed":
            return await relay.using(idempotency_key=key)(rest, amount)
        case "unique":
            return await relay.using(unique=key)(rest, amount)
        case "object":
            return await Account(key).relay(rest, amount)
        case "workflow":
            return await Approval(key).run(rest, amount)
        case "continue":
            continue_as_new(rest, amount)
        case "state":
            return await Account("state").relay(rest, amount)
        case "promise":
            return await Approval("promise").run(rest, amount)
        case "sleep":
            await asyncio.sleep(0.1)
        case "start":
            await signal("start", str)
        case "awakeable":
            reply = awakeable(int)
            await publish(reply.id)
            await reply
        case "result":
            amount = await quote()
        case "outage":
            await fail_to_pay()
        case "clock":
            amount = round(now().timestamp() * 1000)
    return await follow(rest, amount)


shop = Service("Shop", elsewhere=True)


@shop.handler
async def relay(hops: list[str], amount: int) -> None:
    await follow(hops, amount)


class Account(Object, elsewhere=True):
    fee = state(0)

    @handler
    async def set_fee(self, fee: int) -> None:
        self.fee = fee

    @handler
    async def relay(self, hops: list[str], amount: int) -> None:
        await follow(hops, amount + self.fee)


class Approval(Workflow, elsewhere=True):
    approver = promise(int)

    @handler
    async def run(self, hops: list[str], amount: int) -> None:
        if self.key == "promise":
            await self.approver
        await follow(hops, amount)

    @handler(shared=True)
    async def approve(self, approver: int) -> None:
        await self.approver.resolve(approver)


class TopUp(Workflow, retention=0, elsewhere=True):
    @handler
    async def run(self, hops: list[str], amount: int) -> None:
        await follow(hops, amount)


class RestorableNode(SingleNode):
    async def back_up(self) -> None:
        await asyncio.sleep(1)
        self._backup = copy.deepcopy(self._storage)

    async def restore(self) -> None:
        await self._crash_node()
        self._storage = copy.deepcopy(self._backup)
        await self._boot()

    async def play(self, order: Any, value: int, start: str = "") -> str:
        """Starts the order, answers all of its questions with ``value``, and returns its key."""
        client = self.client()
        prices[:] = [value]
        await client.call(Account("state").set_fee, value)
        await client.call(Approval("promise").approve, value)
        await order.signal("start", start)
        await asyncio.sleep(self._dice.random() * 0.1)
        await self.disrupt()
        await asyncio.sleep(20)
        while awakeables:
            await self.client().resolve(awakeables.pop(), value)
        return await self.take_key()

    async def take_key(self) -> str:
        await asyncio.sleep(20)
        (key,) = set(keys)  # retries never change it
        keys.clear()
        return key


@pytest.fixture(autouse=True)
def database() -> Iterator[None]:
    keys.clear()
    with closing(connect()) as db:  # the database lasts as long as this connection
        db.execute("create table bookings (amount)")
        create_step_table(connect)
        yield


def count_bookings() -> int:
    with closing(connect()) as db:
        return len(db.execute("select * from bookings").fetchall())


def simulate(seed: int, hops: list[str], story: Callable[..., Awaitable[None]]) -> None:
    async def main() -> None:
        await node.start(App(shop, Account, Approval, TopUp))
        try:
            order = await node.client().send(relay, ["start", *hops], 0)
            await node.back_up()
            await story(node, order)
        finally:
            await node.stop()

    node = RestorableNode(random.Random(seed), retention_s=3600)
    with repeatable(seed):
        node.run(main())


@pytest.mark.parametrize("seed", chosen(share=32))
@pytest.mark.parametrize("source", ["awakeable", "promise", "state", "result"])
def test_only_the_same_work_has_the_same_key(source: str, seed: int) -> None:
    async def story(node: RestorableNode, order: Any) -> None:
        seen = []
        for value in (1, 1, 2, 2):
            seen.append(await node.play(order, value))
            assert count_bookings() == len(set(seen)) == value, hops
            await node.restore()

    dice = random.Random(f"{source} {seed}")
    hops = dice.sample(HOPS, 4)
    hops.insert(dice.choice((4, dice.randrange(4))), source)
    simulate(seed, hops, story)


@pytest.mark.parametrize("hops", [[], ["call"], ["send"], ["continue"]], ids=str)
def test_another_signal_commits_again(hops: list[str]) -> None:
    async def story(node: RestorableNode, order: Any) -> None:
        for start, count in (("a", 1), ("a", 1), ("b", 2)):
            await node.play(order, 1, start)
            assert count_bookings() == count
            await node.restore()

    simulate(0, hops, story)


def test_child_that_reads_the_clock_gets_new_keys() -> None:
    async def story(node: RestorableNode, order: Any) -> None:
        first = await node.play(order, 1)
        await node.restore()
        assert await node.play(order, 1) != first
        assert count_bookings() == 2

    simulate(0, ["call", "clock"], story)


def test_reruns_and_lost_calls_get_new_keys() -> None:
    async def story(node: RestorableNode, order: Any) -> None:
        await node.client().call(Approval("rerun").run, ["call"], 0)
        seen = {await node.take_key()}
        await node.back_up()
        for _ in range(2):
            await node.restore()
            await (await node.client().lookup(Approval("rerun").run)).rerun()
            seen.add(await node.take_key())
            await node.client().using(idempotency_key="lost").call(relay, ["call"], 0)
            seen.add(await node.take_key())
        assert count_bookings() == len(seen) == 5

    simulate(0, [], story)


@pytest.mark.parametrize("seed", chosen(share=32))
@pytest.mark.parametrize("restores", [False, True])
def test_reused_id_gets_new_keys_after_the_clock_steps_back(restores: bool, seed: int) -> None:
    async def story(node: RestorableNode, order: Any) -> None:
        node.clock.offset_ms -= dice.randrange(30_000, 55_000)
        for count in range(1, 4):
            if restores:
                await node.restore()
            await asyncio.wait_for(node.client().call(TopUp("ada").run, hops, 0), 10)
            await asyncio.sleep(1)
            assert count_bookings() == len(set(keys)) == count, hops

    dice = random.Random(seed)
    hops = dice.sample(("call", "send", "unique", "object", "continue"), dice.randrange(4))
    simulate(seed, [], story)


@pytest.mark.parametrize("hop", ["call", "continue"])
def test_run_that_reads_a_late_clock_gets_new_keys(hop: str) -> None:
    async def story(node: RestorableNode, order: Any) -> None:
        node.clock.offset_ms -= 50_000
        for count in (1, 2):
            await node.restore()
            await order.signal("start", "")
            await asyncio.sleep(10)
            assert len(set(keys)) == count

    simulate(0, [hop, "clock"], story)


def _register_with_old_sdk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the node store a deployment with an old SDK, as an earlier release did."""
    monkeypatch.setattr(connecting, "SERVER", OLD_SDK)
    for module in ("runtime.service_registration", "ingress.connect"):
        monkeypatch.setattr(f"perdure.node.{module}.LIVE_VERSION_MIN", 1)


@pytest.mark.parametrize("hop", ["call", "continue"])
def test_rollback_of_the_code_keeps_keys(hop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(node: RestorableNode, order: Any) -> None:
        app = App(shop, Account, Approval)
        await node.deploy(app, "old")
        await asyncio.sleep(5)
        monkeypatch.undo()
        await node.deploy(app, "new")
        await asyncio.sleep(5)
        await order.signal("start", "")
        first = await node.take_key()
        await node.deploy(app, "old")
        assert await node.take_key() == first

    _register_with_old_sdk(monkeypatch)
    simulate(0, [hop, "outage"], story)


def test_deployment_that_may_have_old_workers_gets_fresh_seeds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(node: RestorableNode, order: Any) -> None:
        first = await node.play(order, 1)
        await node.restore()
        assert await node.play(order, 1) != first

    _register_with_old_sdk(monkeypatch)
    simulate(0, ["continue"], story)
