"""A program that confirms an order under another reference than the one it has reserved."""

import asyncio
import uuid

from perdure import Service, step

orders = Service("References")


@step
async def reserve(reference: str) -> None: ...


@step
async def confirm(reference: str) -> None: ...


@orders.handler(inactivity_timeout=0.05)
async def order() -> None:
    reference = str(uuid.uuid4())
    await reserve(reference)
    for _ in range(2):
        await asyncio.sleep(0.5)  # long enough to suspend
    await confirm(reference)
