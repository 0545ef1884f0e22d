"""The handlers of the full node's workload. ``bench/volume/history.py`` imitates their journals."""

import asyncio

from bench.volume.documents import ENVELOPE_ORDERS, STEP_MS, STEP_ORDERS, STEPS, Documents
from perdure import Object, Service, Workflow, handler, state, step

bench = Service("Bench")
_results, _outputs = Documents(STEP_ORDERS), Documents(ENVELOPE_ORDERS)


@step
async def fetch(number: int) -> bytes:
    await asyncio.sleep(STEP_MS / 1e3)
    return _results.make()


async def work() -> bytes:
    for number in range(STEPS):
        await fetch(number)
    return _outputs.make()


@bench.handler
async def steps(orders: bytes) -> bytes:
    return await work()


class Flow(Workflow):
    @handler
    async def run(self, orders: bytes) -> bytes:
        return await work()


class Cart(Object):
    visits = state(0)

    @handler
    async def add(self, orders: bytes) -> bytes:
        self.visits += 1
        return await work()
