"""The main program of ``bench/ratios``."""

import asyncio
import os
import time
from pathlib import Path

from pydantic import BaseModel

from bench.apps.plain_service import Counter as Counter
from bench.apps.shapes_app import FINISHED, STARTED, mark, write_mark
from bench.apps.shapes_app import other as other
from bench.apps.shapes_app import work as work
from perdure import RetryLater, Service, TerminalError, step

_MONTH_SECONDS = 30 * 86_400
_OUTAGE = Path(os.environ["BENCH_MARKS"]).with_name("outage")

shop = Service("Shop")


class Item(BaseModel):
    article: str
    description: str
    quantity: int
    price_cents: int
    comment: str | None = None


class Basket(BaseModel):
    items: list[Item]


@step(thread=False)
def inline(number: int) -> int:
    return number


@step
async def awaited(number: int) -> int:
    return number


@step
async def review(basket: Basket) -> Basket:
    return basket


@step
async def mail(number: int) -> None:
    if _OUTAGE.exists():
        raise TerminalError("the mail server is down")


@shop.handler
async def plain(count: int) -> int:
    """Takes the cheapest kind of step, so that the engine's own cost dominates."""
    for number in range(count):
        await inline(number)
    return count


@shop.handler
async def steps(count: int) -> int:
    for number in range(count):
        await awaited(number)
    return count


@shop.handler
async def gather(width: int) -> None:
    await asyncio.gather(*map(awaited, range(width)))


@shop.handler
async def checkout(basket: Basket) -> Basket:
    return await review(basket)


@shop.handler
async def send_receipt(number: int) -> None:
    await mail(number)


@shop.handler
async def invoice(number: int) -> None:
    """During an outage, fails after its first step. Odd numbers fail inside a call."""
    await awaited(number)
    try:
        await (send_receipt if number % 2 else mail)(number)
    except TerminalError:
        write_mark(number, STARTED)  # not in a step, which would count as work after the failure
        raise
    await mark(number, FINISHED)


@shop.handler
async def rest(number: int) -> None:
    await mark(number, STARTED)
    await asyncio.sleep(_MONTH_SECONDS)


@shop.handler
async def pause(seconds: float) -> None:
    await asyncio.sleep(seconds)


@shop.handler
async def retry_at(due: float) -> None:
    if (seconds := due - time.time()) > 0.1:
        raise RetryLater(seconds)
