"""Default factories in inputs, signals and state."""

import random
import time
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

import pydantic
import pytest
from tests.integrations.differential.harness import agrees
from tests.integrations.differential.steps import echo

from perdure import Object, Service, handler, invocation, running, signal, state, step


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


@pytest.mark.parametrize(
    "factory", [uuid.uuid4, time.time, random.random, partial(datetime.now, UTC)]
)
@agrees
def test_unstable_default_of_state(side, factory):
    class Cart(Object):
        token = state(factory=factory)

        @handler
        async def read(self) -> str:
            return str(self.token)

    side.serve(Cart)

    async def main(name):
        return not side.is_durable or await Cart(name).read() == await Cart(name).read()

    return main


@agrees
def test_dataclass_with_an_attribute_that_pydantic_also_uses(side):
    @dataclass
    class Export:
        model_fields: tuple[str, ...] = ("id",)

    @step
    async def plan() -> Export:
        return Export()

    async def main(name):
        return (await plan()).model_fields

    return main
