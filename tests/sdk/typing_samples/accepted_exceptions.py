"""Options that list exceptions accept one class, as well as a tuple."""

import sqlite3
from typing import assert_type

from perdure import Object, Retry, Service, Workflow, handler, step, sync


class CardDeclined(Exception): ...


def connect() -> sqlite3.Connection:
    return sqlite3.connect(":memory:")


@step(retry=Retry(on=OSError), final=CardDeclined)
async def charge(cents: int) -> str:
    return str(cents)


@step(once=connect, final=CardDeclined)
def book(connection: sqlite3.Connection, cents: int) -> str:
    return str(cents)


@sync.step(retry=Retry(on=(OSError, KeyError)), final=CardDeclined)
def refund(cents: int) -> str:
    return str(cents)


@sync.step(once=connect, final=CardDeclined)
def reverse(connection: sqlite3.Connection, cents: int) -> str:
    return str(cents)


billing = Service("DecliningBilling")
refunds = sync.Service("DecliningRefunds")


@billing.handler(final=CardDeclined)
async def collect(cents: int) -> str:
    assert_type(await book(cents), str)
    return assert_type(await charge(cents), str)


@billing.handler(final=(CardDeclined, ValueError))
async def collect_again(cents: int) -> str:
    return assert_type(await collect(cents), str)


@refunds.handler(final=CardDeclined)
def repay(cents: int) -> str:
    assert_type(reverse(cents), str)
    return assert_type(refund(cents), str)


class Wallet(Object):
    @handler(final=CardDeclined)
    async def fill(self, cents: int) -> str:
        return await charge(cents)

    @sync.handler(shared=True, final=CardDeclined)
    def empty(self, cents: int) -> str:
        return refund(cents)


class Payment(Workflow):
    @handler(final=CardDeclined)
    async def run(self, cents: int) -> str:
        return assert_type(await Wallet("ada").fill(cents), str)
