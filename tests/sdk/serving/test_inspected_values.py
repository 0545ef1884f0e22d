"""An inspection formats values like ``repr``, within a budget and without their secrets."""

import json
from collections import OrderedDict, deque, namedtuple
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import msgspec
import pydantic
import pytest

from perdure.sdk.serving.inspection.values import VALUE_CHARACTERS_MAX, format_value
from perdure.sdk.serving.inspection.whole_values import to_json

Point = namedtuple("Point", "x y")


@dataclass
class Box:
    content: Any


class Struct(msgspec.Struct):
    content: Any


class Model(pydantic.BaseModel):
    content: Any


@dataclass
class Card:
    holder: str
    number: str = field(repr=False)


@dataclass(repr=False)
class BoxWithKey(Box):
    key: str


@dataclass
class Token:
    text: str

    def __repr__(self) -> str:
        return "Token(***)"


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr
    pin: str = pydantic.Field(repr=False)


class Uncounted:
    calls = 0

    def __repr__(self) -> str:
        Uncounted.calls += 1
        return "item"


@pytest.mark.parametrize(
    "value",
    [
        *(None, 1.5, "it's", b"\x00", (), (1,), [], {}, set(), {1}, frozenset({1}), deque([1])),
        *(Point(1, 2), Box([Box(1)]), Struct({"a": 1}), Model(content=Decimal(1)), Box),
        *(date(2026, 1, 2), KeyError("total"), range(3)),
        {"id": 7, "items": [{"sku": f"sku-{n}", "cents": n, "note": "x" * 20} for n in range(40)]},
    ],
    ids=lambda value: type(value).__name__,
)
def test_ordinary_value_looks_like_its_repr(value: object) -> None:
    assert format_value(value) == repr(value)


@pytest.mark.parametrize(
    "value",
    [
        Card("Ada", "hunter2"),
        BoxWithKey(1, "hunter2"),
        Token("hunter2"),
        type("Masked", (str,), {"__repr__": lambda _: "***"})("hunter2"),
        pydantic.SecretBytes(b"hunter2"),
        Login(password="hunter2", pin="hunter2"),
        type("Client", (), {"key": "hunter2"})(),
    ],
    ids=lambda value: type(value).__name__,
)
def test_secret_is_masked_at_any_depth(value: object) -> None:
    nested = [value, {"nested": Model(content=Box(value))}]
    for text in (format_value(nested), to_json(nested, 1000)):
        assert "nested" in text and "hunter2" not in text


def test_hidden_field_is_listed_without_its_value() -> None:
    assert format_value(Card("Ada", "4242")) == "Card(holder='Ada', number=<hidden>)"


@pytest.mark.parametrize(
    "wrap",
    [
        *(list, deque, Box, Struct, lambda v: Model(content=v), lambda v: Point(v, v)),
        *(lambda v: OrderedDict(a=v), lambda v: SimpleNamespace(a=v), lambda v: [[v] * 99] * 99),
    ],
)
def test_huge_value_is_not_formatted_in_full(wrap) -> None:
    Uncounted.calls = 0
    text = format_value(wrap([Uncounted()] * 100_000))
    assert len(text) <= VALUE_CHARACTERS_MAX
    assert "more" in text
    assert Uncounted.calls < 2000


def test_large_items_leave_room_for_later_ones() -> None:
    text = format_value({"scan": bytes(10**6), "lines": [*range(10**4)], "total": "12,50"})
    assert "(1,000,000 bytes)" in text
    assert text.endswith("'total': '12,50'}")


def test_cycles_and_deep_nesting_are_cut() -> None:
    cycle, deep = list[Any](), Box(0)
    cycle.append(cycle)
    for _ in range(5000):
        deep = Box(deep)
    assert format_value(cycle) == "[[…]]"
    assert "Box(…)" in format_value(deep)


def test_broken_repr_spoils_only_its_own_item() -> None:
    broken = type("Broken", (), {"__repr__": lambda _: 1 / 0})()
    assert format_value([broken, 2]) == "[<Broken object, whose repr raised ZeroDivisionError>, 2]"


def test_invalid_unicode_is_escaped() -> None:
    assert format_value(type("Odd", (), {"__repr__": lambda _: "\ud800"})()) == "\\ud800"


@pytest.mark.parametrize("length", [10, 300, 1500, 3990, 100_000])
@pytest.mark.parametrize("filler", ["x", "xxxx\n", "\x00"])
def test_long_conversation_keeps_both_ends(length: int, filler: str) -> None:
    padding = (filler * length)[:length]
    messages = [{"role": "user", "content": f"<{n}{padding}{n}>"} for n in range(300)]
    text = format_value({"messages": messages})
    assert text.index("<0") < text.index(" more") < text.index("<299") < text.index("299>")
    assert text.endswith("}]}")


def test_nested_string_has_the_full_limit() -> None:
    prompt = "One line of prompt.\n" * 200
    assert repr(prompt) in format_value([Box("hello")] * 500 + [{"content": prompt}])


def test_whole_value_is_json_with_reprs_for_other_types() -> None:
    cycle, broken = list[Any](), type("Broken", (), {"__repr__": lambda _: 1 / 0})()
    cycle.append(cycle)
    value = Box({(1, 2): [None, 1.5, float("nan"), b"a", {3}, "\ud800", cycle], "a": "é" * 20_000})
    assert json.loads(to_json(value, 50_000)) == {
        "content": {"(1, 2)": [None, 1.5, "nan", "b'a'", [3], "?", ["[…]"]], "a": "é" * 20_000}
    }
    assert to_json(value, 30_000) == ""
    assert "ZeroDivisionError" in json.loads(to_json([broken], 100))[0]
