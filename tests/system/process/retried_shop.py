"""A program whose calls and sends fail during an outage, and record their side effects.

It runs in a folder with the file ``ledger``, and the file ``down-GROUP`` for each outage.
"""

import asyncio
from pathlib import Path

from perdure import Saga, Service, TerminalError, Workflow, handler, step

shop = Service("Shop")


@step
def perform(action: str, order: str, may_fail: bool = False) -> None:
    if may_fail and Path(f"down-{order.partition('.')[0]}").exists():
        raise TerminalError("the provider is down")
    with Path("ledger").open("a") as ledger:
        ledger.write(f"{action} {order}\n")


class Shipment(Workflow):
    """Its key usually puts it in another partition than its caller."""

    @handler
    async def run(self, order: str) -> None:
        await perform("pack", order)
        await perform("ship", order, may_fail=True)
        while not await is_released(order):  # noqa: ASYNC110 - this sleep is durable
            await asyncio.sleep(0.5)


@step
def is_released(order: str) -> bool:
    return not Path(f"hold-{order.partition('.')[0]}").exists()


@shop.handler(deadline=3600)
async def buy(order: str) -> None:
    await perform("charge", order)
    notify.using(idempotency_key=order).send(order)
    await Shipment(order).run(order)
    await perform("close", order)


@shop.handler
async def notify(order: str) -> None:
    await perform("mail", order, may_fail=True)


@shop.handler(deadline=3600)
async def reserve(order: str) -> None:
    async with Saga() as saga:
        saga.undo(perform, "release", order, may_fail=True)
        await perform("reserve", order, may_fail=True)


class Reminder(Workflow):
    @handler
    async def run(self) -> None:
        await perform("mail", self.key, may_fail=True)
