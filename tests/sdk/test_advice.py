"""Habits from other frameworks, and other first mistakes, get an error with the next step."""

import asyncio
import sys
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import pytest
from pydantic import BaseModel
from tests.sdk.handler_runs import make, run

import perdure
from perdure import step, sync


@pytest.mark.parametrize(
    ("statement", "advice"),
    [
        ("from perdure import Service, sleep", "asyncio.sleep"),
        ("from perdure import activity", "@step"),
        ("from perdure import shared_task", "@shop.handler"),
        ("from perdure import Context", "doesn't pass a context"),
        ("from perdure import service", "mean `Service`"),
        ("from perdure import TerminalErorr", "mean `TerminalError`"),
        ("from perdure import banana", "api.md"),
        ("from perdure.sync import SyncClient", "from perdure import SyncClient"),
    ],
)
def test_unknown_import(statement: str, advice: str) -> None:
    with pytest.raises(ImportError, match=f"cannot import name .*{advice}"):
        exec(statement, {})


def test_unknown_attribute_is_still_an_attribute_error() -> None:
    assert not hasattr(perdure, "sleep")
    with pytest.raises(AttributeError, match=r"asyncio\.sleep"):
        perdure.sleep(1)


def test_submodule_is_found_during_a_circular_import(monkeypatch: pytest.MonkeyPatch) -> None:
    module, names = ModuleType("perdure.loading"), {}
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec("from perdure import loading", names)
    assert names["loading"] is module


class Context: ...


def test_context_parameter(caplog: pytest.LogCaptureFixture) -> None:
    async def argument(ctx: str) -> None: ...
    async def annotated(ctx: Context) -> None: ...
    async def bare(ctx, name: str) -> None: ...

    make(argument)
    assert not caplog.text
    with pytest.raises(TypeError, match="doesn't pass a context"):
        make(annotated)
    handler = make(bare)
    assert "has a `ctx` parameter" in caplog.text
    assert "doesn't pass a context" in run(handler, input=b'"Ada"').failure.message
    assert not run(handler, input=b'{"ctx": 1, "name": "Ada"}').HasField("failure")


class Model(BaseModel):
    ship_to: "Address"  # noqa: F821


class Outer(BaseModel):
    orders: list[Model]


@dataclass
class Record:
    ship_to: "Address"  # noqa: F821


@pytest.mark.parametrize("kind", [Model, Outer | None, Record, "Address"])
def test_type_that_is_defined_later_is_named(kind: Any) -> None:
    async def place(order: kind) -> None: ...

    with pytest.raises((TypeError, NameError), match=r"place \(.*Address.* above this function"):
        make(place)


async def greet(name: str) -> None: ...
async def buy(item: str, count: int) -> None: ...


@pytest.mark.parametrize(
    ("function", "body", "ending"),
    [
        (greet, b'{"name": "Ada"}', 'without {"name": ...} around it'),
        (greet, b'{"name": 5}', "got `object`"),
        (greet, b"Ada", "write '\"text\"'"),
        (buy, b'["Ada", 2]', '{"item": ..., "count": ...}'),
    ],
)
def test_input_of_the_wrong_shape(function: Any, body: bytes, ending: str) -> None:
    failure = run(make(function), input=body).failure
    assert failure.code == 400 and failure.message.endswith(ending)
    assert "Ada" not in failure.message


def test_asyncio_run_in_a_synchronous_handler() -> None:
    @step
    async def fetch() -> int:
        return 1

    def mistaken() -> int:
        return asyncio.run(fetch())

    def corrected() -> int:
        return sync.wait(fetch())

    with pytest.raises(AssertionError, match=r"perdure\.sync\.wait.*test_advice\.py"):
        run(make(mistaken))
    assert run(make(corrected)).value.content == b"1"
