"""Inputs and signals whose missing fields have a default factory."""

import uuid

import pydantic
from tests.differential.harness import agrees
from tests.differential.steps import echo

from perdure import Service, invocation, running, signal


class Order(pydantic.BaseModel):
    user: str
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


@agrees
def test_default_factory_in_an_input(side):
    shop = Service("Orders")
    side.serve(shop)

    async def buy(order: Order) -> bool:
        return await echo(str(order.id)) == str(order.id)

    shop.handler(buy)

    @Service("Orders", elsewhere=True).handler(name="buy")
    async def post(order: dict[str, str]) -> bool: ...

    async def main(name):
        return await (post({"user": name}) if side.is_durable else buy(Order(user=name)))

    return main


@agrees
def test_default_factory_in_a_signal(side):

    async def main(name):
        if side.is_durable:
            await running(invocation().id).signal("order", {"user": name})
        order = await signal("order", Order) if side.is_durable else Order(user=name)
        return await echo(str(order.id)) == str(order.id)

    return main
