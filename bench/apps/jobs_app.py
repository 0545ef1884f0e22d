"""The program of ``bench/shapes/jobs.py``: handlers that take the size of their job as input."""

import asyncio
from collections.abc import Iterator
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

from bench.apps.shapes_app import FINISHED, STARTED, mark, ping, write_mark
from bench.apps.shapes_app import other as other
from perdure import Attempt, RetryLater, Service, handler_middleware, step, sync

_CAMPAIGN_STEPS = 100
_FAN_OUT_WIDTH = 10
_POLL_SECONDS = 2

jobs = Service("Jobs")
limited = Service("Limited", concurrency=10)
_attempts = 0


@handler_middleware
def count_attempts(attempt: Attempt) -> Iterator[None]:
    global _attempts
    _attempts += attempt.handler == "back_off"
    yield


@step
async def echo(number: int) -> int:
    return number


@step
async def deliver() -> None:
    await asyncio.sleep(0.001)


@step
async def fetch_rows(count: int) -> list[dict[str, Any]]:
    now = datetime.now(UTC)
    return [{"id": number, "price": Decimal(number), "at": now} for number in range(count)]


@step
async def fail() -> None:
    raise RetryLater(3600)


@sync.step
def store() -> None: ...


@sync.step
def report_poll(number: int) -> None:
    write_mark(number, STARTED)


@jobs.handler
async def attempts() -> int:
    return _attempts


@jobs.handler
async def overlap_steps(count: int) -> None:
    async def overlap(number: int) -> None:
        first, second = echo(await echo(number)), echo(number)
        await second
        await first

    await asyncio.gather(*map(overlap, range(count)))


@jobs.handler
async def leave_tasks(count: int) -> None:
    async def work(number: int) -> None:
        await echo(await echo(number))

    tasks = [asyncio.create_task(asyncio.sleep(3600)) for _ in range(count)]
    tasks += [asyncio.create_task(work(number)) for number in range(count)]
    await asyncio.sleep(0)


@jobs.handler
async def count_rows(count: int) -> int:
    return len(await fetch_rows(count))


@jobs.handler
async def gather_calls(count: int) -> None:
    await asyncio.gather(*(ping(number) for number in range(count)))


@jobs.handler
async def gather_with_timeouts(count: int) -> None:
    await asyncio.gather(*(asyncio.wait_for(echo(number), 3600) for number in range(count)))


@jobs.handler
async def replay(count: int) -> None:
    """Sleeps for so long that it is suspended. Cancelling it causes a replay."""
    for number in range(count):
        await echo(number)
    await mark(0, STARTED)
    try:
        await asyncio.sleep(86_400)
    finally:
        await mark(0, FINISHED)


@jobs.handler
async def back_off(count: int) -> None:
    async def call_each(numbers: range) -> None:
        for number in numbers:
            await ping(number)

    async def call_all() -> None:
        shares = (range(first, count, _FAN_OUT_WIDTH) for first in range(_FAN_OUT_WIDTH))
        await asyncio.gather(*map(call_each, shares))
        await mark(0, FINISHED)

    await asyncio.gather(fail(), call_all())


@jobs.handler
def poll(count: int, polls: int) -> None:
    for _ in range(count):
        store()
    for number in range(polls):
        report_poll(number)
        sync.sleep(_POLL_SECONDS)


@limited.handler
async def campaign(number: int) -> None:
    await asyncio.sleep(1)  # lets the other campaigns start before the slots are taken
    await asyncio.gather(*(deliver() for _ in range(_CAMPAIGN_STEPS)))
