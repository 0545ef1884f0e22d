"""A program with planted bugs, for the browser tests of an invocation's page."""

import asyncio
import os
import sqlite3
from pathlib import Path

from perdure import Service, TerminalError, Workflow, create_step_table, handler, promise, step

DATABASE = Path(os.environ["BOOKINGS_FOLDER"]) / "bookings.db"
trips = Service("Trips")


def connect() -> sqlite3.Connection:
    return sqlite3.connect(DATABASE)


@step
async def quote(city: str, nights: int) -> dict[str, int]:
    await asyncio.sleep(0.02 * nights)
    return {"cents": 9000 * nights}


@step
async def note(text: str) -> None: ...


@step
async def process_id() -> int:
    return os.getpid()


@step(once=connect)
def reserve(database: sqlite3.Connection, guest: str) -> str:
    return f"room for {guest[:20]}"


@step
async def charge(price: dict[str, int]) -> int:
    if "total" not in price:
        raise TerminalError("the price has no total")
    return price["total"]


class Approval(Workflow):
    approved = promise(bool)

    @handler
    async def run(self, guest: str) -> bool:
        await note(f"ask about {guest}")
        return await self.approved  # <b>nobody</b> answers


@trips.handler
async def book(guest: str) -> int:
    prices = [await quote(city, nights) for city, nights in (("Oslo", 2), ("Rome", 3))]
    await reserve(guest)
    await note(guest)
    return await charge(prices[0])


@trips.handler
async def request(guest: str) -> bool:
    return await Approval(guest).run(guest)


@trips.handler
async def count(rows: int) -> None:
    for row in range(rows):
        await note(f"row {row}")


@count.previous
async def count_in_words(rows: str) -> None:
    await note(f"{rows} rows")


@trips.handler
async def drift() -> None:
    """Takes another path when it is replayed in another process."""
    is_later = await process_id() != os.getpid()
    await note("evening" if is_later else "morning")
    await (quote("Bergen", 1) if is_later else note("done"))


create_step_table(connect)
