"""What goes into a step and comes out of it: copies, and values that can be recorded."""

import asyncio
import grp
import re
from collections import ChainMap, UserDict, deque, namedtuple
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from threading import Lock
from types import SimpleNamespace
from typing import Any

import httpx
import msgspec
import pytest
from pydantic import BaseModel, SecretStr
from tests.sdk.handler_runs import make, run

from perdure import Object, Retry, Service, handler, mapping, state, step
from perdure.core.limits import MESSAGE_BYTES_MAX
from perdure.sdk.api.handlers import Handler
from perdure.sdk.detectors import guard
from perdure.sdk.serialization.copies import copy_value


@dataclass
class Order:
    status: str = "new"
    items: list[str] = field(default_factory=list)

    @step(thread=False)
    def pay(self) -> None:
        self.status = "paid"


@dataclass
class Rush(Order):
    hours: int = 1


@dataclass(frozen=True)
class Price:
    cents: list[int]


class Row(msgspec.Struct, frozen=True):
    cells: list[int]


class User(BaseModel):
    tags: dict[str, list[int]]


class Form(BaseModel, extra="allow"):
    """A model whose fields aren't declared."""


class Login(BaseModel):
    password: SecretStr


@dataclass
class Bank:
    """A client, and no value: nothing can record its lock."""

    lock: Any
    calls: Lock  # type: ignore[valid-type]
    count: int = 0


@pytest.fixture
def _guarded() -> Iterator[None]:
    guard.install()
    yield
    guard.remove()


def _clear(value: Any) -> None:
    value.clear()


def _change_order(order: Order) -> None:
    order.status = "paid"
    order.items.append("tea")


CHANGES: list[tuple[Any, Callable[[Any], Any]]] = [
    ([1], _clear),
    ({"a": 1}, _clear),
    ({1, 2}, _clear),
    (deque([1]), _clear),
    (bytearray(b"a"), _clear),
    ({"a": [{"b": [1]}]}, lambda value: value["a"][0]["b"].append(2)),
    (([1], 2), lambda value: value[0].append(2)),
    (Order(), _change_order),
    ([Order()], lambda value: _change_order(value[0])),
    (Price([1]), lambda value: value.cents.append(2)),
    (Row([1]), lambda value: value.cells.append(2)),
    (User(tags={"a": [1]}), lambda value: value.tags["a"].append(2)),
    (SimpleNamespace(items=[1]), lambda value: value.items.append(2)),
    (ChainMap({"a": 1}, {"b": [1]}), lambda value: value["b"].append(2)),
    (UserDict(a=[1]), lambda value: value["a"].append(2)),
    (Form.model_validate({"names": ["a"]}), lambda value: value.names.append("b")),
]


@pytest.mark.parametrize(("value", "change"), CHANGES, ids=range(len(CHANGES)))
@pytest.mark.parametrize("has_thread", [True, False])
def test_each_attempt_gets_a_new_copy(
    value: Any, change: Callable[[Any], Any], has_thread: bool
) -> None:
    before, seen = repr(value), list[str]()

    @step(thread=has_thread, retry=Retry(first=0.001))
    def work(argument: Any, *, named: Any) -> None:
        assert argument is named
        seen.append(repr(argument))
        if len(seen) == 1:
            change(argument)
            raise ValueError("the next try gets the same")

    @make
    async def main() -> str:
        await work(value, named=value)
        return repr(value)

    assert run(main, cut=0, close=0).value.content == msgspec.json.encode(before)
    assert seen == [before, before]


@pytest.mark.parametrize(("value", "change"), CHANGES, ids=range(len(CHANGES)))
def test_change_that_would_vanish_stops_the_handler(
    value: Any, change: Callable[[Any], Any]
) -> None:
    @step(thread=False)
    def work(argument: Any) -> None:
        change(argument)

    @make
    async def main() -> None:
        await work(value)

    line = main.function.__code__.co_firstlineno + 2
    said = rf"step work \(test_step_values.py:\d+\), called from .*:{line} in main, modified "
    with pytest.raises(AssertionError, match=said):
        run(main, cut=0, close=0)


@pytest.mark.usefixtures("_guarded")
def test_changed_value_may_be_returned() -> None:
    @step
    def pay(order: Order) -> dict[str, Order]:
        order.status = "paid"
        return {"order": order}

    @make
    async def main() -> str:
        order = Order()
        paid = (await pay(order))["order"]
        return f"{order.status} {paid.status}"

    assert run(main).value.content == b'"new paid"'


def test_method_that_changes_its_value_stops_the_handler() -> None:
    @make
    async def main() -> str:
        order = Order()
        await order.pay()
        return order.status

    with pytest.raises(AssertionError, match=r"modified its argument \(Order.status\)"):
        run(main, cut=0, close=0)


def test_clients_are_passed_as_they_are() -> None:
    bank = Bank(Lock(), Lock())

    @step
    def call(client: Bank) -> None:
        client.count += 1

    @make
    async def main() -> int:
        await call(bank)
        return bank.count

    assert run(main, cut=0, close=0).value.content == b"1"


def test_result_belongs_to_the_handler() -> None:
    kept = ["tea"]

    @step
    async def load() -> list[str]:
        return kept

    @make
    async def main() -> list[str]:
        found = await load()
        kept.append("cake")
        await asyncio.sleep(1)
        return found

    assert run(main, cut=0, close=0).value.content == b'["tea"]'


def test_result_has_its_type_whatever_the_arguments_are() -> None:
    @step
    def load(client: Lock, *names: str) -> Order:  # type: ignore[valid-type]
        return Order(names[0])

    @make
    async def main() -> str:
        return (await load(Lock(), "paid")).status

    assert run(main).value.content == b'"paid"'


class Shelf(Object, elsewhere=True):
    text = state("")
    items = state(factory=list[str])

    @handler
    async def write(self, size: int) -> None:
        self.text = "x" * size

    @handler
    async def fill(self, size: int) -> None:
        self.items.append("x" * size)


class Cart(Object, elsewhere=True):
    items = state(factory=list[str])
    total = state(5)
    parts = mapping(int)

    @step
    async def count(self) -> int:
        return len(self.items) + self.total

    @step
    async def grow(self) -> None:
        self.items.append("tea")

    @step(retry=Retry(tries=1))
    async def write(self) -> None:
        self.total = 1

    @step(retry=Retry(tries=1))
    async def ask(self) -> None:
        await self.parts.get("a")

    @handler
    async def look(self) -> int:
        return await self.count()

    @handler
    async def add(self) -> int:
        self._note = ["tea"]
        await self.grow()
        return len(self.items)

    @handler
    async def add_within(self) -> int:
        await step(lambda: self.items.append("tea"))()
        return len(self.items)

    @handler
    async def fail(self) -> None:
        await self.write()

    @handler
    async def fail_to_ask(self) -> None:
        await self.ask()


def test_steps_of_an_object_read_copies_of_its_state() -> None:
    for seed in range(5):
        assert run(Cart.handlers["look"], seed, key="a").value.content == b"5"


def test_state_that_a_step_changes_stops_the_handler() -> None:
    with pytest.raises(AssertionError, match=r"in add, modified Cart.items"):
        run(Cart.handlers["add"], cut=0, close=0, key="a")
    with pytest.raises(AssertionError, match=r"in add_within, modified Cart.items"):
        run(Cart.handlers["add_within"], cut=0, close=0, key="a")


@pytest.mark.parametrize("name", ["fail", "fail_to_ask"])
def test_step_cannot_write_state(name: str) -> None:
    failure = run(Cart.handlers[name], cut=0, close=0, key="a").failure
    assert re.search(r"test_step_values.py:\d+ in .*Access state in the handler", failure.message)


@step
def load(size: int) -> str:
    return "x" * size


@make
async def from_step(size: int) -> None:
    await load(size)


@make
async def to_caller(size: int) -> str:
    return "x" * size


@make
async def to_other(size: int) -> None:
    await echo("x" * size)


@make
async def echo(text: str) -> str:
    return text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("main", "said"),
    [
        (from_step, r"step load \(.*\) has run, but its result is 33.0 MiB"),
        (to_caller, "the end of the handler is 33.0 MiB"),
        (to_other, r"call to echo/echo is 33.0 MiB.* \(test_step_values.py:\d+ in to_other\)"),
        (Shelf.handlers["write"], r'"text" is 33.0 MiB.* \(test_step_values.py:\d+ in write\)'),
        (Shelf.handlers["fill"], 'write of state "items" is 33.0 MiB'),
    ],
)
def test_value_that_is_too_large_pauses(
    main: Handler[..., Any], said: str, caplog: pytest.LogCaptureFixture
) -> None:
    size = MESSAGE_BYTES_MAX + 1024 * 1024
    with pytest.raises(AssertionError, match=said):
        run(main, cut=0, close=0, key="a", input=b"%d" % size)
    assert "is paused until you resume it" in caplog.messages[0]


class Response:
    """What a function of others returns."""


@pytest.mark.parametrize("hint", [Response, range, dict[tuple[int, int], str], "Response"])
def test_result_that_cannot_be_recorded_is_refused_where_it_is_declared(hint: Any) -> None:
    async def load() -> Any: ...

    load.__annotations__["return"] = hint
    with pytest.raises(TypeError, match=r"load \(test_step_values.py:\d+\): the type of the resul"):
        step(load)


def test_function_of_a_library_gets_another_advice() -> None:
    with pytest.raises(TypeError, match=r"build_request \(.*Request.*in your own function"):
        step(httpx.Client.build_request)


def test_handler_that_returns_a_secret_is_refused() -> None:
    async def read() -> list[Login]: ...

    with pytest.raises(TypeError, match=r"read \(test_step_values.py:\d+\) returns a secret"):
        Service("Logins", elsewhere=True).handler(read)


@pytest.mark.parametrize(
    ("hint", "value", "said"),
    [
        (Order, Rush(), "the value is of type Rush, but would be deserialized as Order"),
        (dict[str, list[Order]], {"a": [Rush()]}, r"\['a'\]\[0\] is of type Rush"),
        (str, 5, "Expected `str`, got `int`"),
        (int, 1.5, "Expected `int`, got `float`"),
        (bytes, 5, "expected bytes"),
        (Any, Response(), "Response"),
        (list[str], [1], r"Expected `str`, got `int` - at `\$\[0\]`"),
    ],
)
def test_result_that_would_come_back_as_another_is_not_recorded(
    hint: Any, value: Any, said: str
) -> None:
    async def load() -> Any:
        return value

    load.__annotations__["return"] = hint
    work = step(load)

    @make
    async def main() -> None:
        await work()

    with pytest.raises(AssertionError) as found:
        run(main, cut=0, close=0)
    text = str(found.value)
    assert re.search(said, text) and "step load (test_step_values.py:" in text
    assert f"test_step_values.py:{main.function.__code__.co_firstlineno + 2} in main" in text


class Row(tuple):
    def __new__(cls, cells, table):
        row = super().__new__(cls, cells)
        row.table = table
        return row


@pytest.mark.parametrize(
    "value",
    [
        Row([[1, 2]], "orders"),
        namedtuple("Pair", "key items")("a", [1]),
        grp.struct_group(("staff", "x", 50, ["ada"])),
    ],
)
def test_tuple_subclasses_are_copied_whatever_their_constructor_takes(value):
    copied = copy_value(value)
    assert (type(copied), copied) == (type(value), value)
    assert copied[-1] is not value[-1]
    assert getattr(copied, "table", None) == getattr(value, "table", None)
