"""A saga that completes an order or rolls it back: ``perdure dev examples/python/order.py``.

    curl localhost:8080/Orders/place \\
        --json '{"item": "tea", "count": 2, "card": "4242", "address": "1 Main Street"}'

To trigger the compensations, use the card "0000", which is declined, or ship to the moon.
"""

from dataclasses import dataclass

from perdure import Object, Retry, Saga, Service, TerminalError, handler, state, step, uuid4


@dataclass
class Order:
    item: str
    count: int
    card: str
    address: str


class SoldOut(TerminalError, code=409):
    left: int


class Refused(TerminalError, code=402):
    """The bank declined the card."""


class Warehouse(Object):
    """The stock of one item. Its handlers run one at a time, so nothing is sold twice."""

    left = state(10)
    reserved = state(factory=dict[str, int])

    @handler
    async def reserve(self, number: str, count: int) -> int:
        if count > self.left:
            raise SoldOut(f"only {self.left} left", left=self.left)
        self.left -= count
        self.reserved[number] = count
        return self.left

    @handler
    async def release(self, number: str) -> None:
        self.left += self.reserved.pop(number, 0)


@step(retry=Retry(tries=5), timeout=10)
async def charge(number: str, card: str, cents: int) -> None:
    """A real application would call its bank here, using the number as the idempotency key."""
    if card == "0000":
        raise Refused("the bank refuses the card")
    print(f"{number}: {cents} cents charged to {card}")


@step
async def refund(number: str) -> None:
    print(f"{number}: refunded, if it was charged")


@step
async def ship(number: str, address: str) -> str:
    if "moon" in address:
        raise TerminalError("no parcels to the moon", code=422)
    return f"parcel {number[:8]}"


orders = Service("Orders")


@orders.handler
async def place(order: Order) -> str:
    """Reserves, charges and ships. If one fails permanently, the others are compensated."""
    number, warehouse = str(uuid4()), Warehouse(order.item)  # a replay gets the same number
    async with Saga() as saga:
        # Register each compensation first: a failed or cancelled action may still take effect.
        saga.undo(warehouse.release, number)
        await warehouse.reserve(number, order.count)
        saga.undo(refund, number)
        await charge(number, order.card, order.count * 990)
        return await ship(number, order.address)
