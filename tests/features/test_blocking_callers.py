"""A caller gives up its slot if, and only if, the call that it awaits is queued in its pool."""

import asyncio

import pytest

from perdure import Object, Pool, Service, handler
from perdure.sync import wait
from perdure.testing import Durable

family = Service("Family", elsewhere=True)
one_slot = Pool("family", concurrency=1)


@family.handler(pools=one_slot)
async def child() -> None:
    pass


@family.handler(pools=Pool("family/branch"))
async def nested_child() -> None:
    pass


@family.handler
async def relay(seconds: int) -> None:
    await asyncio.sleep(seconds)
    await child()


@family.handler(inactivity_timeout=0)
async def suspending_relay() -> None:
    await child()


class FamilyAccount(Object, elsewhere=True):
    @handler(pools=one_slot)
    async def write(self) -> None:
        pass

    @handler
    async def read(self) -> None:
        pass


async def call_behind_lock() -> None:
    FamilyAccount("a").write.send()
    await FamilyAccount("a").read()


async def send_and_sleep() -> None:
    child.send()
    await asyncio.sleep(20)


BLOCKING = {
    "call": child,
    "nested pool": nested_child,
    "gather": lambda: asyncio.gather(*(child() for _ in range(8))),
    "timeout": lambda: asyncio.wait_for(child(), 30),
    "attach": lambda: child.send().result(),
    "grandchild": lambda: relay(2),
    "suspended child": suspending_relay,
    "lock": call_behind_lock,
}
HARMLESS = {"timer": send_and_sleep, "other call": lambda: relay(20)}


@family.handler(pools=one_slot)
async def parent(kind: str) -> None:
    await (BLOCKING | HARMLESS)[kind]()


@family.handler(pools=one_slot)
def sync_parent() -> None:
    wait(child())


@family.handler
async def descend(depth: int) -> None:
    if depth:
        await descend.using(scope="acme")(depth - 1)


@pytest.fixture(autouse=True)
def served(durable: Durable) -> None:
    durable.serve(family, FamilyAccount)


@pytest.mark.parametrize("kind", BLOCKING)
def test_caller_makes_way_for_the_call_that_it_awaits(durable: Durable, kind: str) -> None:
    run = durable.start(parent, kind)
    durable.advance(seconds=4)
    assert run.has_ended and run.result is None


def test_synchronous_caller_makes_way(durable: Durable) -> None:
    run = durable.start(sync_parent)
    durable.advance(seconds=2)
    assert run.has_ended and run.result is None


def test_caller_makes_way_in_a_scope(durable: Durable) -> None:
    durable.set_limit("acme", concurrency=1)
    run = durable.start(descend, 3)
    durable.advance(seconds=3)
    assert run.has_ended and run.result is None


@pytest.mark.parametrize("kind", HARMLESS)
def test_caller_keeps_its_slot_during_other_waits(durable: Durable, kind: str) -> None:
    durable.start(parent, kind)
    other = durable.start(child)
    durable.advance(seconds=15)
    assert not other.has_ended
    durable.advance(seconds=8)
    assert other.has_ended
