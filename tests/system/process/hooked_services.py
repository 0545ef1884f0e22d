"""Services for test_hooks.py: one that fails, and an object that keeps the events of its hook."""

from typing import Any

from perdure import Object, Service, TerminalError, handler, state, step

orders = Service("Orders")


@step
async def pay(number: int) -> None:
    raise TerminalError(f"order {number} can't be paid", code=402)


@orders.handler
async def place(number: int) -> None:
    await pay(number)


class Failures(Object):
    numbers = state(factory=list[int])

    @handler
    async def take(self, event: dict[str, Any]) -> None:
        self.numbers = [*self.numbers, int(event["data"]["input"])]

    @handler
    async def show(self) -> list[int]:
        return self.numbers
