"""Decorators that pass an argument to a handler: its callers don't send that."""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
from tests.sdk.handler_runs import make, run

from perdure import Object, Service, handler, step
from perdure.sdk.serialization.wrappers import find_passed

Function = Callable[..., Any]


def first(function: Function) -> Function:
    @functools.wraps(function)
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        return await function("EUR", *args, **kwargs)

    return wrapper


def by_name(function: Function) -> Function:
    @functools.wraps(function)
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        if kwargs:
            return await function(*args, bank="Ada's", **kwargs)
        return await function(*args, bank="Bob's")

    return wrapper


def explicit(function: Function) -> Function:
    @functools.wraps(function)
    async def wrapper(cents: int) -> Any:
        return await function("EUR", cents, "Ada's")

    return wrapper


def method(function: Function) -> Function:
    @functools.wraps(function)
    async def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        return await function(self, "EUR", *args, **kwargs)

    return wrapper


def unchanged(function: Function) -> Function:
    @functools.wraps(function)
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        return await function(*args, **kwargs)

    return wrapper


@dataclass
class Price:
    cents: int


def add(cents: int, more: int) -> Price:
    return Price(cents + more)


async def pay(currency: str, cents: int, bank: str) -> str:
    return f"{cents} {currency} at {bank}"


@pytest.mark.parametrize(
    "decorated",
    [
        explicit(pay),
        first(by_name(pay)),
        unchanged(by_name(unchanged(first(pay)))),
    ],
)
def test_callers_send_only_what_decorators_leave(decorated: Function) -> None:
    called = make(decorated)
    assert called.signature.encode((990,), {}) == b"990"

    @make
    async def main() -> str:
        found: str = await called.function(cents=990)
        return found

    assert run(main).value.content == b'"990 EUR at Ada\'s"'


def test_other_decorators_change_nothing() -> None:
    assert find_passed(pay) == find_passed(unchanged(pay)) == set()
    assert find_passed(unchanged(functools.cache(first(pay)))) == {"currency"}
    declared = unchanged(pay)
    declared.__signature__ = "what the decorator says"  # type: ignore[attr-defined]
    assert find_passed(declared) == set()


def test_decorated_method_keeps_its_object() -> None:
    class Account(Object, elsewhere=True):
        @handler
        @method
        async def pay(self, currency: str, cents: int) -> str:
            return f"{cents} {currency} of {self.key}"

    called = Account.handlers["pay"]
    assert list(called.signature.arguments) == ["cents"]


def test_argument_with_a_default_may_still_be_sent() -> None:
    async def greet(name: str, bank: str = "Ada's") -> str:
        return f"{name} {bank}"

    assert list(make(by_name(greet)).signature.arguments) == ["name", "bank"]


class Cheap:
    """A decorator that is a class, as some libraries have them."""

    def __init__(self, function: Function) -> None:
        functools.update_wrapper(self, function)
        self.function = function

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.function(*args, **kwargs)


async def double(cents: int) -> Price:
    return Price(2 * cents)


class Doubled:
    async def __call__(self, cents: int) -> Price:
        return Price(2 * cents)


def plain(function: Function) -> Function:
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


@pytest.mark.parametrize(
    "called",
    [
        Cheap(Doubled().__call__),
        Doubled(),
        functools.partial(add, more=5),
        plain(Doubled().__call__),
    ],
)
def test_all_that_can_be_called_are_handlers_and_steps(called: Any) -> None:
    made = Service("Prices", elsewhere=True).handler(called)
    assert run(made, input=b"5").value.content == b'{"cents":10}'

    @make
    async def main() -> int:
        found: Price = await step(called)(5)
        return found.cents

    assert run(main).value.content == b"10"
