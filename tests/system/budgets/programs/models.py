"""A handler that passes a pydantic model with unset fields through a step."""

from pydantic import BaseModel

from perdure import Service, step

work = Service("Work")


class Line(BaseModel):
    sku: str
    count: int
    note: str | None = None


class Order(BaseModel):
    lines: list[Line]


@step
async def price(order: Order) -> Order:
    return order


@work.handler
async def place(order: Order) -> Order:
    return await price(order)
