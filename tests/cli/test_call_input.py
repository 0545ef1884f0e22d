"""Checks the input of ``perdure call`` against the schemas that the SDK generates."""

import json
from dataclasses import dataclass
from decimal import Decimal

import click
import pydantic
import pytest

from perdure.cli.call_input import encode_input, json_type
from perdure.sdk.serialization.signature import read_signature


@dataclass
class Order:
    order_id: int = 0
    count: int = 1


class Price(pydantic.BaseModel):
    amount: Decimal | None
    parts: "list[Price | Order]" = []


def collect(order: Order, dry_run: bool = False): ...
def merge(lists: dict[str, list[Order]], pair: tuple[int, Order] | None, notes: dict): ...
def quote(price: Price): ...


def encode(function, *words):
    signature = read_signature(function)
    handler = {
        "name": function.__name__,
        "input_json_schema": signature.schema(),
        "metadata": {"perdure.input": ",".join(signature.parameters)},
    }
    return encode_input(handler, words).content


@pytest.mark.parametrize(
    ("function", "value", "path"),
    [
        (collect, {"order": {}, "dry-run": True}, "dry-run"),
        (collect, {"order": {}, "DRYRUN": True}, "DRYRUN"),
        (collect, {"order_id": 1, "dry-run": True}, "dry-run"),
        (collect, {"order": {}, **dict.fromkeys("abcdefghijkl"), "dryRun": True}, "dryRun"),
        (merge, {"lists": {"a": [{}, {"cuont": 2}]}}, "lists.a[].cuont"),
        (merge, {"pair": [1, {"counts": 2}]}, "pair[].counts"),
        (quote, {"amount": 1, "parts": [{"amuont": 2}]}, "parts[].amuont"),
    ],
)
def test_near_miss_of_an_absent_name_is_refused(function, value, path):
    with pytest.raises(click.UsageError) as raised:
        encode(function, json.dumps(value))
    assert f"{path!r} (did you mean" in raised.value.message


def test_json_in_an_assignment_is_checked():
    with pytest.raises(click.UsageError, match="did you mean 'count'"):
        encode(collect, 'order={"cuont": 2}')


@pytest.mark.parametrize(
    ("function", "value", "warnings"),
    [
        (collect, {"order": {"amount": 1}, "source": "web"}, 2),
        (collect, {"order": {}, "dry_run": True, "dry-run": True}, 1),
        (collect, {"order_id": 1}, 0),
        (merge, {"lists": {"a": [{"colour": 1}] * 50}}, 1),
        (merge, {"notes": {"list": {"cuont": 1}}}, 0),
        (quote, {"amount": 1, "parts": [{"count": 2}, {"amount": 2}]}, 0),
    ],
)
def test_other_names_are_sent_with_a_warning_if_unknown(function, value, warnings, capsys):
    text = json.dumps(value)
    assert encode(function, text) == text.encode()
    assert capsys.readouterr().err.count("warning:") == warnings


@pytest.mark.parametrize("text", ["19.90", "0.1", "-7", "1234567890.12345678901234567890"])
def test_decimal_stays_exact(text):
    arguments = read_signature(quote).decode(encode(quote, f"amount={text}"))
    assert str(arguments["price"].amount) == text


@pytest.mark.parametrize(
    "words", [['{"amount": 1, "parts": [{"amount": N}]}'], ["amount=1", 'parts=[{"amount": N}]']]
)
def test_decimal_in_json_stays_exact(words):
    text = "1.123456789012345678"
    content = encode(quote, *(each.replace("N", text) for each in words))
    assert read_signature(quote).decode(content)["price"].parts[0].amount == Decimal(text)


def test_other_numbers_in_json_are_unchanged():
    def measure(price: Price, ratio: float, label: float | str): ...

    template = '{"price":{"amount":%s},"ratio":0.10000000000000001,"label":1.50}'
    assert encode(measure, template % "1e-400").decode() == template % '"1e-400"'


def test_json_with_half_an_emoji_is_recognized() -> None:
    assert json_type(r'"hi \ud83d"') == json_type(r'"hi \ud83d\ude00 \\ud"') == "string"
    assert json_type(r'{"\uDE00": 1}') == "object"
    assert json_type(r"hi \ud83d") is json_type(r'"\ud"') is None
