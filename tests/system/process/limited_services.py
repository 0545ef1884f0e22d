"""Services for test_limits.py, which count their own running handlers."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.running_handlers import RunningHandlers

from perdure import Service, step

shared = Service("Shared")
scoped = Service("Scoped")
witness = Service("Witness")
running = RunningHandlers()


@contextmanager
def counted(number: int, pool: str) -> Iterator[None]:
    attempt = object()
    running.begin(number, attempt, pool)
    try:
        yield
    finally:
        running.end(number, attempt)


@step
async def work() -> None:
    await asyncio.sleep(0.01)


@step
async def meet(pool: str, count: int) -> None:
    """Returns once so many handlers have run at the same time."""
    while True:
        if running.most[pool] >= count:
            return
        await asyncio.sleep(0.01)


async def do_all(number: int, pool: str) -> int:
    with counted(number, pool):
        await work()
        await asyncio.sleep(0.05)  # the attempt is suspended meanwhile
        await work()
        return number


@shared.handler(pools="@model/{input:/tenant}")
async def run(number: int, tenant: str) -> int:
    return await do_all(number, f"@model/{tenant}")


@scoped.handler(name="run")
async def run_in_scope(number: int) -> int:
    return await do_all(number, "acme")


@shared.handler(pools="@model/{input:/tenant}")
async def fill(number: int, tenant: str, count: int) -> None:
    with counted(number, f"@model/{tenant}"):
        await meet("@model", count)


@scoped.handler(name="fill")
async def fill_scope(number: int, count: int) -> None:
    with counted(number, "acme"):
        await meet("acme", count)


@witness.handler
async def most() -> dict[str, int]:
    """Returns how many handlers have run at the same time, and begins anew."""
    found = dict(running.most)
    running.most.clear()
    return found
