"""A handler with many children, some of which fail."""

import asyncio

from perdure import Retry, Service, TerminalError, Unique, signal, step

rows = Service("Rows")
HOSTILE = "<img src=x onerror=alert(1)>\u202e" + "long" * 200


@step(retry=Retry(first=3600))
async def add_up(number: int) -> None:
    raise KeyError("total")


@rows.handler
async def row(number: int) -> None:
    if number in (1, 777):
        await add_up(number)
    if number % 10 == 2 and number < 100:
        raise TerminalError(f"row {number} has no price")
    if number == 3:
        raise TerminalError(HOSTILE)
    if number == 13:
        raise TerminalError("[encoded TerminalError: /1BFMXNlY3JldA==]")
    if number % 2 == 0:
        await signal("go", bool)


@rows.handler(unique=Unique())
async def index(number: int) -> None:
    await signal("go", bool)


@rows.handler
async def sheet(count: int) -> None:
    row.send(12)
    await asyncio.gather(*map(row, range(count)), index(count), return_exceptions=True)


@rows.handler
async def strict() -> None:
    await asyncio.gather(row(5), row(2))
