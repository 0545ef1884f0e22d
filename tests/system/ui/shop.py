"""A shop of several services in which things go wrong: what the browser tests look at.

``perdure run tests/system/ui/shop.py`` serves it; ``orders.py`` places the orders.
"""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

from perdure import (
    Object,
    PauseForPeople,
    Retry,
    Service,
    TerminalError,
    Workflow,
    awakeable,
    handler,
    mapping,
    promise,
    state,
    step,
    streams,
)


@dataclass
class Item:
    name: str
    count: int
    cents: int


@dataclass
class Order:
    customer: str
    items: list[Item]
    card: str
    note: str = ""


class SoldOut(TerminalError, code=409):
    item: str


gateway = {"is_up": False}


@step
async def authorize(card: str, cents: int) -> dict[str, int | str]:
    """Cards of the bank 4000 can't be charged: its gateway is down."""
    if card.startswith("4000") and not gateway["is_up"]:
        raise ConnectionRefusedError("connection refused: payments.internal:8443")
    return {"authorization": f"au_{card[-4:]}{cents}", "cents": cents}


@step
async def print_label(order: str, address: str) -> str:
    return f"https://labels.example/{order}.pdf"


@step
async def send_mail(to: str, subject: str) -> str:
    if to.endswith("@bounced.example"):
        raise PauseForPeople(f"the mail server rejects {to}: mailbox unavailable")
    if to.endswith("@full.example"):
        raise PauseForPeople(f"the mailbox of {to} is full")
    return "250 queued"


@step
async def look_up_rates(currency: str) -> dict[str, float]:
    return {"EUR": 1.0, "USD": 1.0834, "GBP": 0.8421}


class Stock(Object):
    """What is left of an item."""

    left = state(1000)
    reserved = mapping(int)

    @handler
    async def reserve(self, order: str, count: int) -> int:
        if count > self.left:
            raise SoldOut(f"only {self.left} left", item=self.key)
        self.left -= count
        return self.left

    @handler(shared=True)
    async def available(self) -> int:
        return self.left


payments = Service("Payments")


@payments.handler
async def charge(order: str, card: str, cents: int) -> dict[str, int | str]:
    return await authorize(card, cents)


@payments.handler
async def repair(is_up: bool) -> None:
    """Brings the gateway of the bank 4000 back, or takes it away."""
    gateway["is_up"] = is_up


mails = Service("Mails")


@mails.handler
async def confirm(customer: str, order: str) -> str:
    return await send_mail(customer, f"Your order {order}")


class Wallet(Object):
    """The credit of a customer. Two transfers in opposite directions block each other."""

    cents = state(5000)

    @handler
    async def transfer(self, to: str, cents: int) -> int:
        self.cents -= cents
        await asyncio.sleep(0.5)
        await Wallet(to).receive(cents)
        return self.cents

    @handler
    async def receive(self, cents: int) -> int:
        self.cents += cents
        return self.cents


class Parcel(Object):
    """A parcel waits until the warehouse has packed it."""

    label = state("")

    @handler
    async def pack(self, address: str) -> str:
        self.label = await print_label(self.key, address)
        packed = awakeable(str)
        return await packed


class Checkout(Workflow):
    """An order, from the cart to the parcel."""

    status = state("new")
    approved = promise(bool)

    @handler
    async def run(self, order: Order) -> dict[str, int | str]:
        total = sum(item.cents * item.count for item in order.items)
        self.status = "reserving"
        for item in order.items:
            await Stock(item.name).reserve(self.key, item.count)
        if total > 100_000:
            self.status = "needs approval"
            await self.approved
        self.status = "paying"
        payment = await charge(self.key, order.card, total)
        self.status = "packing"
        if "gift" in order.note:
            await asyncio.sleep(timedelta(days=3).total_seconds())
        if "parcel" in order.note:
            await Parcel(self.key).pack(order.customer)
        confirm.send(order.customer, self.key)
        self.status = "shipped"
        return {"order": self.key, "total": total, **payment}

    @handler
    async def approve(self) -> None:
        await self.approved.resolve(True)


reports = Service("Reports")


@reports.handler
async def nightly(day: str) -> dict[str, float]:
    return await look_up_rates("EUR")


@reports.handler
async def note(event: dict[str, object]) -> None:
    """Takes the events of hooks and webhooks."""


imports = Service("Imports")


@step(retry=Retry(tries=2, first=0.05))
async def import_row(number: int) -> int:
    return number * number


@imports.handler
async def catalogue(rows: int) -> int:
    """A long journal of equal steps."""
    total = 0
    for number in range(rows):
        total += await import_row(number)
    return total


assistant = Service("Assistant")


@step
async def write_answer(question: str) -> str:
    answer = f"You ask: {question} It is on its way."
    async with streams.open(piece="answer") as out:
        for word in answer.split():
            await asyncio.sleep(0.1)
            await out.send(f"{word} ")
    return answer


@assistant.handler
async def answer(question: str) -> str:
    """Publishes its answer while it writes it."""
    return await write_answer(question)
