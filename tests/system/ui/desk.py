"""A program with something for every action and form of the web UI to work on."""

from perdure import Object, Retry, Service, Workflow, handler, promise, state, step

desk = Service("Desk")


@step(retry=Retry(tries=1))
def post(text: str) -> None:
    if text == "undeliverable":
        raise ConnectionError("the mail server is down")


@desk.handler
async def write(text: str) -> None:
    await post(text)


class Drawer(Object):
    pens = state(0)

    @handler
    async def fill(self) -> None:
        self.pens += 1


class Request(Workflow):
    approved = promise(bool)

    @handler
    async def run(self) -> bool:
        await post("please approve")
        return await self.approved
