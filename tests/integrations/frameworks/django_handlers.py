"""Handlers that tests start through the clients of ``perdure.django``."""

from perdure import (
    Object,
    Service,
    TerminalError,
    Workflow,
    awakeable,
    handler,
    promise,
    signal,
    state,
)

shop = Service("ClientShop", elsewhere=True)


@shop.handler
async def echo(text: str) -> str:
    return text


@shop.handler
async def collect(count: int) -> list[int | str]:
    items: list[int | str] = []
    for _ in range(count):
        try:
            items.append(await signal("item", int))
        except TerminalError as error:
            items.append(error.message)
    return items


@shop.handler(unique="all")
async def refresh() -> None:
    await signal("done", int)


class Log(Object, name="ClientLog", elsewhere=True):
    items = state(factory=list[int])

    @handler
    async def add(self, item: int) -> list[int]:
        self.items = [*self.items, item]
        return self.items


class Review(Workflow, name="ClientReview", elsewhere=True):
    approved = promise(bool)
    callback = promise(str)

    @handler
    async def run(self) -> bool:
        return await self.approved

    @handler
    async def approve(self) -> None:
        await self.approved.resolve(True)

    @handler
    async def ask(self) -> int:
        answer = awakeable(int)
        await self.callback.resolve(answer.id)
        return await answer

    @handler
    async def find_callback(self) -> str:
        return await self.callback


class Deploy(Workflow, name="ClientDeploy", reusable=True, elsewhere=True):
    @handler
    async def run(self) -> str:
        return self.key
