"""The suggested call of a handler is one that it accepts."""

import shlex
from dataclasses import dataclass
from datetime import date, timedelta
from enum import StrEnum
from typing import Any, Literal, TypedDict
from uuid import UUID

import pytest

from perdure import Object, Service, handler
from perdure.sdk.serving.sample_call import sample_call


class Size(StrEnum):
    SMALL = "s"


@dataclass
class Part:
    name: str
    size: Size
    parts: list["Part"] | None = None


class Order(TypedDict):
    parts: list[Part]
    day: date
    number: UUID


@pytest.mark.parametrize(
    "hint",
    [
        *(int, float, bool, str, Any, Size, Part, Order, timedelta, dict[str, int]),
        *(int | None, list[Order], tuple[int, str], Literal["a", "b"], str | int),
    ],
)
def test_handler_accepts_the_sample(hint: Any) -> None:
    service = Service("Shop", elsewhere=True)

    async def one(argument): ...

    async def two(argument, other, third=3): ...

    for function in (one, two):
        function.__annotations__ = {"argument": hint, "other": hint}
        made = service.handler(function)
        url, option, body = shlex.split(sample_call([service], "http://127.0.0.1:8080"))[1:]
        assert (url, option) == (f"127.0.0.1:8080/Shop/{function.__name__}", "--json")
        assert made.signature.decode(body.encode()).keys() <= {"argument", "other"}


def test_services_without_a_key_are_preferred() -> None:
    class Stock(Object, elsewhere=True):
        @handler
        async def look(self) -> int: ...

    assert sample_call([Stock], "http://a") == "curl a/Stock/key/look -X POST"
    shop = Service("Shop", elsewhere=True)

    @shop.handler
    async def buy(item: str, card: str) -> str: ...

    expected = """curl a/Shop/buy --json '{"item": "...", "card": "..."}'"""
    assert sample_call([shop, Stock], "http://a") == expected


def test_services_for_tasks_of_django_have_no_sample() -> None:
    tasks = Service("Tasks", elsewhere=True)

    async def run(call: str) -> None: ...

    run.__module__ = "perdure.django.execution"
    tasks.handler(run)
    assert sample_call([tasks], "http://localhost:8080") == ""


def test_service_without_handlers_has_no_sample() -> None:
    assert sample_call([Service("Empty", elsewhere=True)], "http://a") == ""
