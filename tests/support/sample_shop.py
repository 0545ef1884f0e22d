"""A small shop with a service, an object and steps, for tests that need a program to run."""

import asyncio
import weakref
from contextvars import ContextVar

from perdure import Object, Service, TerminalError, handler, state, step

shop = Service("Shop", elsewhere=True)


class Stock(Object, elsewhere=True):
    left = state(10)

    @handler
    async def reserve(self, count: int) -> int:
        if count > self.left:
            raise TerminalError("sold out", code=409)
        self.left -= count
        return self.left


@step
async def charge(card: str) -> str:
    return f"charged {card}"


@shop.handler
async def nap(seconds: float) -> None:
    await asyncio.sleep(seconds)


@shop.handler
async def buy(item: str, card: str) -> str:
    left, payment = await asyncio.gather(Stock(item).reserve(1), charge(card))
    await asyncio.sleep(0.01)
    return f"{payment}, {left} left"


loops = list[weakref.ref[asyncio.AbstractEventLoop]]()


@shop.handler
async def remember_loop() -> None:
    loops.append(weakref.ref(asyncio.get_running_loop()))


user = ContextVar("_user", default="nobody")


@step
async def see_user() -> str:
    return user.get()


@shop.handler
async def see_users() -> list[str]:
    return [user.get(), await see_user()]
