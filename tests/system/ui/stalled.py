"""Handlers that never finish."""

import asyncio

from perdure import Object, Retry, Service, handler, signal, step

stalled = Service("Stalled")


@step(retry=Retry(first=0.05))
async def price(number: int) -> None:
    raise KeyError("total")


@stalled.handler
async def child(number: int) -> None:
    if number == 7:
        await price(number)


@stalled.handler
async def parent(count: int) -> None:
    await asyncio.gather(*map(child, range(count)))


@stalled.handler
async def release() -> None:
    await signal("<b>cleared</b>", bool)


class Loop(Object):
    @handler
    async def enter(self, other: str) -> None:
        await asyncio.sleep(1)
        await Loop(other).leave()

    @handler
    async def leave(self) -> None: ...
