"""A program that confirms an order under another reference than the one it has reserved."""

import asyncio

from perdure import Service, step

orders = Service("References")
settings = {"reference": "old"}


@step
async def reserve(reference: str) -> None:
    settings["reference"] = "new"  # stands for a deploy, so later replays agree with each other


@step
async def confirm(reference: str) -> None: ...


@orders.handler(inactivity_timeout=0.05)
async def order() -> None:
    reference = settings["reference"]
    await reserve(reference)
    for _ in range(2):
        await asyncio.sleep(0.5)  # long enough to suspend
    await confirm(reference)
