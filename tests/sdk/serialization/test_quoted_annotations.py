"""Annotations with quoted names."""

from dataclasses import dataclass
from types import FunctionType
from typing import Annotated, Literal, Optional

from perdure import Service, step
from perdure.sdk.serialization.signature import read_signature, result_type
from perdure.testing import Durable


@step
def find() -> Optional["Order"]:
    return Order(7)


@step
def find_all() -> dict[Literal["open"], list[Annotated["Order", "a note"]]]:
    return {"open": [Order(8)]}


@dataclass
class Order:
    number: int


def test_step_result_with_a_quoted_name_keeps_its_class(durable: Durable) -> None:
    orders = Service("QuotedOrders", elsewhere=True)

    @orders.handler
    async def check() -> bool:
        return (await find(), await find_all()) == (Order(7), {"open": [Order(8)]})

    durable.serve(orders)
    assert durable.run(check).result


def test_quoted_name_is_resolved_in_each_module() -> None:
    def original() -> Optional["Order"]: ...

    other = FunctionType(original.__code__, {"Order": int})
    other.__annotations__ = original.__annotations__
    assert result_type(original) == Order | None
    assert result_type(other) == int | None
    assert read_signature(original).result.decode(b'{"number":7}') == Order(7)
    assert read_signature(other).result.decode(b"7") == 7
