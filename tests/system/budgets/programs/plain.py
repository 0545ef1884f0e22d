"""The handlers of the workloads that need nothing but perdure."""

import asyncio

from perdure import Object, Service, handler, state, step

work = Service("Work")


@step(thread=False)
def inline_step(number: int) -> int:
    return number


@step
async def async_step(number: int) -> int:
    return number


@work.handler
async def steps(count: int) -> int:
    for number in range(count):
        await inline_step(number)
    return count


@work.handler
async def task(number: int) -> int:
    return await async_step(number)


@work.handler
async def nap(seconds: int) -> None:
    await async_step(1)
    await asyncio.sleep(seconds)


class Counter(Object):
    total = state(0)

    @handler
    async def add(self, amount: int) -> int:
        self.total += amount
        return self.total
