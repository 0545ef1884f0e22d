"""Tests for purchases.py, which need no server or bank and skip over long waits."""

import asyncio

import pytest
from database import Order, Status, sessions
from purchases import (
    NewOrder,
    Payment,
    Purchase,
    ask_for_payment,
    nightly,
    print_invoice,
    send_mail,
    write_invoice,
)
from sqlalchemy import select

from perdure.testing import Durable, Run

TEA = NewOrder("acme", "tea", 990)
CAR = NewOrder("acme", "car", 2_000_000)


def statuses() -> list[str]:
    async def read() -> list[str]:
        async with sessions() as db:
            return [*await db.scalars(select(Order.status))]

    return asyncio.run(read())


def save(id: str, order: NewOrder) -> None:
    async def write() -> None:
        async with sessions.begin() as db:
            await db.merge(Order(id=id, status="new", **vars(order)))

    asyncio.run(write())


def place(durable: Durable, id: str, order: NewOrder) -> Run[Status]:
    save(id, order)
    return durable.start(Purchase(id).run, order)


def test_order_is_paid(durable: Durable) -> None:
    durable.stub(ask_for_payment)
    run = place(durable, "1", TEA)
    assert statuses() == ["needs payment"]
    durable.run(Purchase("1").pay, Payment("1", "b-7"))
    assert (run.result, statuses()) == ("paid", ["paid"])


def test_expensive_order_is_approved_first(durable: Durable) -> None:
    asked = durable.stub(ask_for_payment)
    run = place(durable, "1", CAR)
    assert (statuses(), asked.calls) == (["needs approval"], [])
    durable.run(Purchase("1").approve, True)
    durable.run(Purchase("1").pay, Payment("1", "b-7"))
    assert run.result == "paid"


@pytest.mark.parametrize(("order", "days"), [(CAR, 2), (TEA, 9)])
def test_deadlines(order: NewOrder, days: int, durable: Durable) -> None:
    durable.stub(ask_for_payment)
    run = place(durable, "1", order)
    durable.advance(days=days - 1)
    assert statuses() != ["expired"]
    durable.advance(days=1)
    assert (run.result, statuses()) == ("expired", ["expired"])


@pytest.mark.long
def test_any_crash_leaves_one_paid_order(durable: Durable) -> None:
    asked = durable.stub(ask_for_payment)
    durable.stub(print_invoice, "invoice.pdf")

    def pay(run: Run[Status]) -> None:
        if asked.calls:
            durable.run(Purchase("1").pay, Payment("1", "b-7"))

    save("1", TEA)
    for run in durable.crashes(Purchase("1").run, TEA, meanwhile=pay):
        assert (run.result, statuses()) == ("paid", ["paid"])
        save("1", TEA)  # start the next run from scratch


def test_busy_tenant_does_not_delay_another(durable: Durable) -> None:
    three_started = asyncio.Event()

    async def print_slowly(id: str) -> str:
        if len(printed.calls) >= 3:
            three_started.set()
        await three_started.wait()
        return id

    printed = durable.stub(print_invoice, print_slowly)
    durable.client.send_many(write_invoice, [("acme", "a")] * 10 + [("globex", "g")])
    assert sorted(printed.calls[:3]) == [("a",), ("a",), ("g",)]


@pytest.mark.slow
def test_report_has_each_tenant(durable: Durable) -> None:
    durable.stub(ask_for_payment)
    mails = durable.stub(send_mail)
    for key in ("1", "2"):
        place(durable, key, TEA)
        durable.run(Purchase(key).pay, Payment(key, "b-7"))
    durable.run(nightly)
    assert mails.calls == [("acme: 19.80",)]
