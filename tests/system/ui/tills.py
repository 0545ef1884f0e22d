"""Objects, workflows and handlers with typed values that an operator may edit or supply."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal

from perdure import (
    Gather,
    Object,
    Service,
    Workflow,
    awakeable,
    handler,
    promise,
    signal,
    state,
)


class Till(Object):
    total = state(0)
    note = state("")

    @handler
    async def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @handler
    async def add_later(self) -> int:
        self.total += await signal("amount", int)
        return self.total


class Approval(Workflow):
    approved = promise(bool)

    @handler
    async def run(self) -> bool:
        return await self.approved


@dataclass
class Stay:
    arrival: datetime
    length: timedelta
    price: Decimal


desk = Service("Desk")


@desk.handler
async def book(stays: list[Stay], at: datetime, guests: int = 2) -> str:
    return f"{guests} guests"


@desk.handler
async def greet(name: str = "world") -> str:
    return f"hello {name}"


@desk.handler(gather=Gather(within="100ms"))
async def tally(amounts: list[int]) -> int:
    return sum(amounts)


@desk.handler
async def ask_twice() -> list[bool]:
    return [await awakeable(bool), await signal("again", bool)]
