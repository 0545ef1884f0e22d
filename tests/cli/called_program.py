"""The handlers that the tests of ``perdure call`` use."""

from dataclasses import dataclass

from perdure import Object, Service, TerminalError, Workflow, handler, signal, state, step

shop = Service("Shop")


@dataclass
class Address:
    zip: str
    floor: int = 0


@step
async def charge(card: str) -> str:
    if card == "broken":
        raise ConnectionError("the bank is down")
    if card == "stolen":
        raise TerminalError("card declined", code=402)
    return card


@shop.handler
async def buy(item: str, card: str, count: int = 1, tip: float | None = None) -> list[object]:
    return [item, await charge(card), count, tip]


@shop.handler
async def delegate() -> None:
    await buy("tea", "broken")


@shop.handler
async def crash() -> None:
    raise KeyError("price")


@shop.handler
async def greet(name: str) -> str:
    return name


@shop.handler
async def ship(address: Address) -> Address:
    return address


@shop.handler
async def upload(content: bytes) -> bytes:
    return content


@shop.handler
async def paint(item: str, colour: str) -> str:
    return colour


@paint.previous
async def paint_v1(item: str, color: str) -> str:
    return color


@shop.handler(retention=0)
async def forget() -> int:
    return 1


class Counter(Object):
    total = state(0)

    @handler
    async def add(self, amount: int) -> int:
        self.total += amount
        return self.total


class Order(Workflow):
    @handler
    async def run(self) -> int:
        return await signal("paid", int)
