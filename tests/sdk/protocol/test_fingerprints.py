"""Fingerprints are stable, tell data apart, and ignore everything else."""

from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest

from perdure.sdk.protocol.fingerprints import take_fingerprint

Colour = Enum("Colour", ["RED", "BLUE"])


@dataclass(frozen=True)
class Region:
    name: str


class Point(msgspec.Struct):
    x: int


class Line(pydantic.BaseModel):
    sku: str


def fingerprint(*args: Any, **kwargs: Any) -> str:
    return take_fingerprint(args, kwargs).hex()


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("a", "\ud800"),
        (1, 10**5000 + 2),
        ("a" * 10**6 + "x", "a" * 10**6 + "y"),
        ([1, [2]], [1, [3]]),
        ({"a": 1}, {"a": 2}),
        ({Region("a")}, {Region("b")}),
        (Point(1), Point(2)),
        (Line(sku="a"), Line(sku="b")),
        (Colour.RED, Colour.BLUE),
        (UUID(int=1), UUID(int=2)),
        (date(2026, 1, 1), date(2026, 1, 2)),
        (datetime(2026, 1, 1, 1), datetime(2026, 1, 1, 2)),
        (time(1), time(2)),
        (timedelta(1), timedelta(2)),
        (Decimal(1), Decimal(2)),
        (Path("a"), Path("b")),
        (ip_address("10.0.0.1"), ip_address("10.0.0.2")),
        (bytearray(b"a"), bytearray(b"b")),
        (Point, Region),
    ],
    ids=lambda value: type(value).__name__,
)
def test_different_data_has_different_fingerprints(one: Any, other: Any) -> None:
    assert fingerprint(one) != fingerprint(other)


def test_order_of_sets_dictionaries_and_keywords_is_ignored() -> None:
    assert fingerprint({0, 8}) == fingerprint({8, 0})
    assert fingerprint({"a": 1, 2: 2}) == fingerprint({2: 2, "a": 1})
    assert fingerprint(a=1, b=2) == fingerprint(b=2, a=1)


def test_no_user_code_runs() -> None:
    class Client:
        __repr__ = __iter__ = __len__ = None

    class Rows(list):
        __repr__ = __iter__ = __len__ = None

    assert fingerprint(Client(), Rows([1])) == fingerprint(object(), [1])


def test_cycles_end() -> None:
    cycle: list[Any] = []
    cycle += [cycle] * 100
    assert fingerprint(cycle)


def test_stored_fingerprints_never_change() -> None:
    assert fingerprint("eu", 1, 0.5, None) == "9b9ac03b"
    assert fingerprint({"a", "b"}, Region("é"), at=date(2026, 1, 1)) == "fecbd71e"
