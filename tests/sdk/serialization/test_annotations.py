"""Declarations read annotations the same way on every Python, although 3.14 defers them."""

import functools
import sys
from dataclasses import dataclass
from types import ModuleType

import pytest
from tests.sdk.handler_runs import make, run

from perdure import step

# Before 3.14, the same source needs the future import.
_PROGRAM = (
    ("" if sys.version_info >= (3, 14) else "from __future__ import annotations\n")
    + """
from dataclasses import dataclass
from typing import TYPE_CHECKING
from perdure import Object, State, resource, state, step

if TYPE_CHECKING:
    from collections.abc import Iterator
    from sqlite3 import Connection

@resource
def database() -> Iterator[Connection]:
    yield None

@step
async def load(connection: Connection) -> list[Order] | None:
    return [Order(3)]

class Cart(Object):
    order: State[Order | None] = state(None)

@dataclass
class Order:
    count: int
"""
)


@dataclass
class Price:
    cents: int


@pytest.fixture
def program(monkeypatch):
    module = ModuleType("deferred_annotations")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(_PROGRAM, vars(module))
    return module


def test_step_over_a_callable_wrapper_keeps_its_type():
    @step(thread=False)
    @functools.cache
    def look_up(item: str) -> Price:
        return Price(990)

    @make
    async def main() -> str:
        return type(await look_up("tea")).__name__

    assert run(main).value.content == b'"Price"'


def test_result_type_may_be_defined_after_the_step(program):
    @make
    async def main() -> bool:
        return await program.load(None) == [program.Order(3)]

    assert run(main).value.content == b"true"


def test_state_type_may_be_defined_after_the_object(program):
    assert program.Cart.order.codec.decode(b'{"count":3}') == program.Order(3)
