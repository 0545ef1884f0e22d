"""Code that type checkers have to accept, with the types that they have to find."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import datetime
from typing import Self, assert_type

from perdure import (
    Client,
    Object,
    Retry,
    Service,
    State,
    SyncClient,
    TerminalError,
    Workflow,
    awakeable,
    create_step_table,
    handler,
    mapping,
    now,
    promise,
    resource,
    signal,
    state,
    step,
)


@dataclass
class Item:
    name: str


class SoldOut(TerminalError, code=409):
    left: int


@step
async def charge(card: str, cents: int = 0) -> str:
    return card


@step(retry=Retry(tries=3), timeout=10, final=(ValueError,))
def count(words: list[str]) -> int:
    return len(words)


@resource
async def http() -> AsyncIterator[Item]:
    yield Item("client")


@resource
def engine() -> Iterator[Item]:
    yield Item("engine")


@step
async def use_resources() -> None:
    assert_type(await http(), Item)
    assert_type(engine(), Item)


class Stock(Object):
    left = state(10)
    owner: State[str | None] = state(None)
    items = state(factory=list[Item])
    parts = mapping(Item)

    @handler
    async def reserve(self, amount: int) -> int:
        assert_type(self.left, int)
        assert_type(self.owner, str | None)
        assert_type(self.items, list[Item])
        assert_type(await self.parts.get("wheel"), Item | None)
        self.left -= amount
        self.owner = "ada"
        self.items.append(Item("tea"))
        return await self.look()

    @handler(shared=True)
    async def look(self) -> int:
        return self.left


class Signup(Workflow):
    approved = promise(bool)

    @handler
    async def run(self, email: str) -> bool:
        assert_type(await self.approved.peek(), bool | None)
        return await self.approved


shop = Service("TypedShop")


@shop.handler
async def buy(item: str, card: str = "4242") -> str:
    left, payment = await asyncio.gather(Stock(item).reserve(1), charge(card, 990))
    assert_type(left, int)
    assert_type(payment, str)
    assert_type(await count(["tea"]), int)
    async with asyncio.TaskGroup() as group:
        reserved = group.create_task(Stock(item).reserve(1))
        charged = group.create_task(charge(card))
    assert_type(reserved.result(), int)
    assert_type(charged.result(), str)
    assert_type(await asyncio.wait_for(Stock(item).look(), 10), int)
    sent = Stock(item).reserve.using(delay=60).send(1)
    assert_type(await sent.result(), int)
    hook = awakeable(Item)
    assert_type(hook.id, str)
    assert_type(await hook, Item)
    assert_type(await signal("paid", int), int)
    assert_type(now(), datetime)
    return payment


@shop.handler
def plain(item: str) -> int:
    return len(item)


@shop.handler
async def ship(item: str, amount: int) -> bool:
    return True


async def call_from_elsewhere(client: Client, blocking: SyncClient) -> None:
    assert_type(await client.call(buy, "tea"), str)
    assert_type(await client.call(Stock("tea").reserve, 1), int)
    assert_type(await client.call(plain, "tea"), int)
    assert_type(blocking.call(Signup("1").run, "a@b.c"), bool)
    assert_type(await (await client.send(buy, "tea")).result(), str)
    assert_type(await client.invocation(Stock("tea").reserve, "inv_1").result(), int)
    assert_type(await client.invocation(Stock.reserve, "inv_1").result(), int)
    assert_type(await (await client.send_many(buy, ["tea", "pot"]))[0].result(), str)
    assert_type(await (await client.send_many(ship, [("tea", 2)]))[0].result(), bool)
    assert_type(blocking.using(delay=60).send_many(Stock("tea").reserve, range(3))[0].result(), int)
    assert_type(blocking.send_many(plain, (item for item in "ab"))[0].result(), int)
    assert_type(blocking.invocation(buy, "inv_1").result(), str)
    assert_type(blocking.invocation(Stock.reserve, "inv_1").result(), int)


def connect() -> sqlite3.Connection:
    return sqlite3.connect("shop.db")


class Session:
    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None: ...


def atomic() -> AbstractContextManager[None]:
    return nullcontext()


@step(once=connect, timeout=10)
def book(db: sqlite3.Connection, item: str) -> int:
    return db.total_changes


@step(once=Session)
async def book_in_session(db: Session, item: str) -> int:
    return len(item)


@step(once=atomic)
def book_with_models(item: str) -> int:
    return len(item)


@shop.handler
async def order(item: str) -> None:
    assert_type(await book(item), int)
    assert_type(await book_in_session(item), int)
    assert_type(await book_with_models(item), int)
    assert_type(await create_step_table(Session), None)
