"""The example from the README: ``perdure dev examples/python/shop.py``.

curl localhost:8080/Shop/buy --json '{"item": "tea", "card": "4242"}'
"""

import asyncio

from perdure import Object, Service, handler, state, step


@step
async def charge(card: str, cents: int) -> str:  # a step: its result is recorded
    print(f"charging {cents} cents to {card}")
    return "payment 1"


class Stock(Object):  # one per item, handling one call at a time
    left = state(10)

    @handler
    async def reserve(self, count: int) -> int:
        self.left -= count
        return self.left


shop = Service("Shop")


@shop.handler
async def buy(item: str, card: str) -> str:
    left, payment = await asyncio.gather(Stock(item).reserve(1), charge(card, 990))
    await asyncio.sleep(10)  # could be a week
    return f"{payment}, {left} left"
