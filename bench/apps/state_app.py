"""The handlers of ``bench/shapes/state.py`` that need no agent framework."""

import asyncio

from perdure import Service, Workflow, handler, state, step

other = Service("Other")


@other.handler
async def ping(number: int) -> int:
    return number


@step
async def bill(customer: int) -> None:
    """Does nothing, so that only the cost of a step is measured."""


class Billing(Workflow):
    items = state(factory=list[dict[str, int]])

    @handler
    async def run(self, count: int, is_stored: bool) -> None:
        items = [{"id": number, "plan": 1} for number in range(count)]
        if is_stored:
            self.items = items
        await asyncio.gather(*(bill(item["id"]) for item in items))
