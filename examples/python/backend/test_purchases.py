"""Tests for purchases.py, which need no server or bank and skip over long waits."""

import asyncio

import pytest
from database import Order, sessions
from purchases import (
    NewOrder,
    Payment,
    Purchase,
    ask_for_payment,
    nightly,
    send_mail,
)
from sqlalchemy import delete, select

from perdure.testing import Durable, Run

TEA = NewOrder("acme", "tea", 990)
CAR = NewOrder("acme", "car", 2_000_000)


def statuses() -> list[str]:
    async def read() -> list[str]:
        async with sessions() as db:
            return [*await db.scalars(select(Order.status))]

    return asyncio.run(read())


async def delete_orders() -> None:
    async with sessions.begin() as db:
        await db.execute(delete(Order))


def test_order_is_paid(durable: Durable) -> None:
    durable.stub(ask_for_payment)
    run = durable.start(Purchase("1").run, TEA)
    assert statuses() == ["needs payment"]
    durable.run(Purchase("1").pay, Payment("1", "b-7"))
    assert (run.result, statuses()) == ("paid", ["paid"])


def test_expensive_order_is_approved_first(durable: Durable) -> None:
    asked = durable.stub(ask_for_payment)
    run = durable.start(Purchase("1").run, CAR)
    assert (statuses(), asked.calls) == (["needs approval"], [])
    durable.run(Purchase("1").approve, True)
    durable.run(Purchase("1").pay, Payment("1", "b-7"))
    assert run.result == "paid"


@pytest.mark.parametrize(("order", "days"), [(CAR, 2), (TEA, 9)])
def test_deadlines(order: NewOrder, days: int, durable: Durable) -> None:
    durable.stub(ask_for_payment)
    run = durable.start(Purchase("1").run, order)
    durable.advance(days=days - 1)
    assert statuses() != ["expired"]
    durable.advance(days=1)
    assert (run.result, statuses()) == ("expired", ["expired"])


@pytest.mark.slow
def test_any_crash_leaves_one_paid_order(durable: Durable) -> None:
    asked = durable.stub(ask_for_payment)

    def pay(run: Run[str]) -> None:
        if asked.calls:
            durable.run(Purchase("1").pay, Payment("1", "b-7"))

    for run in durable.crashes(Purchase("1").run, TEA, meanwhile=pay):
        assert (run.result, statuses()) == ("paid", ["paid"])
        asyncio.run(delete_orders())  # start the next run from scratch


def test_report_has_each_tenant(durable: Durable) -> None:
    durable.stub(ask_for_payment)
    mails = durable.stub(send_mail)
    for key in ("1", "2"):
        durable.start(Purchase(key).run, TEA)
        durable.run(Purchase(key).pay, Payment(key, "b-7"))
    durable.run(nightly)
    assert mails.calls == [("acme: 19.80",)]
