"""Mistakes that type checkers have to find: on each line with ``# wrong``, and on no other."""

import asyncio
import sqlite3

from perdure import Client, Object, Service, handler, state, step, sync


@step
async def charge(card: str) -> str:
    return card


class Stock(Object):
    left = state(10)

    @handler
    async def reserve(self, amount: int) -> int:
        self.left -= amount
        return self.left


def change(stock: Stock) -> None:
    stock.left = "many"  # wrong
    stock.lft = 5  # wrong


shop = Service("WrongShop")


@shop.handler
async def buy(item: str) -> str:
    await Stock(item).reserve("one")  # wrong
    await Stock(item).reserve()  # wrong
    await Stock(item).sell(1)  # wrong
    charge("4242")  # wrong
    asyncio.sleep(1)  # wrong
    Stock(item).reserve.send("one")  # wrong
    return await charge(4242)  # wrong


@sync.step
def count(words: list[str]) -> int:
    return len(words)


def add() -> str:
    return count(["tea"])  # wrong


async def call_from_elsewhere(client: Client) -> str:
    await client.call(buy, 1)  # wrong
    await client.send_many(buy, [1, 2])  # wrong
    return await client.call(Stock("tea").reserve, 1)  # wrong


def connect() -> sqlite3.Connection:
    return sqlite3.connect("shop.db")


@step(once=connect)
def book(db: sqlite3.Connection, item: str) -> int:
    return db.total_changes


@step(once=connect)  # wrong
def book_elsewhere(db: str, item: str) -> int:
    return len(db)


@shop.handler
async def order(item: str) -> int:
    return await book(connect(), item)  # wrong
