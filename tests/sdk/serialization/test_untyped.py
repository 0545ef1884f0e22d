"""Values that one program sends and another declares come back equal, or are refused."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import IntEnum, StrEnum
from fractions import Fraction
from pathlib import Path
from typing import Any, Generic, NamedTuple, NewType, TypeVar
from uuid import UUID

import pytest
from pydantic import BaseModel
from tests.sdk.handler_runs import make, run

from perdure import signal
from perdure.sdk.detectors import guard
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.untyped import encode_message, encode_untyped

Image = NewType("Image", bytes)
T = TypeVar("T")
DAY = date(2026, 1, 2)


class Tone(StrEnum):
    RED = "red"


class Rank(IntEnum):
    FIRST = 1


class Point(NamedTuple):
    x: Fraction


@dataclass
class Photo:
    content: bytes


@dataclass
class Place:
    at: Path | None


class Order(BaseModel):
    total: Decimal
    due: datetime


@dataclass
class Box(Generic[T]):
    item: T


class Price(Decimal):
    """A value of a derived class, as libraries return them."""


class Moment(datetime): ...


class Day(date): ...


class Span(timedelta): ...


class Identity(UUID): ...


class Mean(float): ...


class Ratio(BaseModel):
    value: float


class Notes(BaseModel):
    by_key: dict[Any, Any]


ORDER = Order(total=Decimal("1.10"), due=datetime(2026, 1, 2, tzinfo=UTC))


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (bytes, b"\xff"),
        (bytes, bytearray(b"\xff")),
        (bytearray, bytearray(b"\xff")),
        (Image, b"\xff"),
        (bytes | None, b"\xff"),
        (bytes | None, b""),
        (bytes | None, b"null"),
        (bytes | None, None),
        (Image | None, b'"/w=="'),
        (int | None, None),
        (Fraction, Fraction(1, 3)),
        (list[Fraction], [Fraction(1, 3)]),
        (dict[Fraction, set[Fraction]], {Fraction(1, 3): {Fraction(2, 3)}}),
        (Point, Point(Fraction(1, 3))),
        (list[complex], [1 + 2j]),
        (list[Rank], [Rank.FIRST]),
        (dict[Tone, Rank], {Tone.RED: Rank.FIRST}),
        (tuple[datetime, timedelta], (datetime(2026, 1, 2, tzinfo=UTC), timedelta(1))),
        (list[Order], [ORDER]),
        (tuple[bytes, Path], (b"text", Path("/a"))),
        (list[Photo | Place], [Photo(b"text"), Place(Path("/a"))]),
        (Photo | Place, Photo(b"\xff")),
        (list[Photo | Place], [Photo(b"text")]),
        (list[Ratio], [Ratio(value=float("inf"))]),
        (float, Mean(1.5)),
        (list[Decimal], [Price("1.10")]),
        (list[datetime], [Moment(2026, 1, 2, tzinfo=UTC)]),
        (date, Day(2026, 1, 2)),
        (timedelta, Span(seconds=1)),
        (dict[str, UUID], {"id": Identity(int=5)}),
    ],
)
def test_receiver_gets_what_was_sent(hint: Any, value: object) -> None:
    assert codec_for(hint, Use.SIGNAL).decode(encode_untyped(value)) == value


def test_generic_value_is_sent_also_during_development() -> None:
    guard.install()
    try:
        assert codec_for(Box[date], Use.SIGNAL).decode(encode_untyped(Box(DAY))) == Box(DAY)
    finally:
        guard.remove()


@pytest.mark.parametrize("value", [{"ratio": Fraction(1, 3)}, {"at": object()}])
def test_value_that_json_would_change_is_refused_without_a_type(value: Any) -> None:
    with pytest.raises(TypeError, match=r"objects of type .* are not JSON-serializable"):
        codec_for(Any).encode(value)


@pytest.mark.parametrize(
    "value",
    [
        {1: "a", "1": "b"},
        [{1.5: "a", "1.5": "b"}],
        {"days": {date(2026, 1, 2): 1, "2026-01-02": 2}},
        {5: {UUID(int=5): 1, str(UUID(int=5)): 2}},
        {Fraction(1, 3): 1, "1/3": 2},
        {5: {1: float("nan"), "1": 2}},
        Notes(by_key={5: {1: None, "1": 2}}),
    ],
)
def test_keys_that_json_writes_alike_are_refused(value: Any) -> None:
    for encode in (encode_untyped, encode_message):
        with pytest.raises(ValueError, match="two keys that both become"):
            encode(value)


def test_keys_that_json_writes_alike_are_refused_without_a_type() -> None:
    for value in ({5: {1: "a", "1": "b"}}, {"items": {5: {1: float("nan"), "1": 2}}}):
        with pytest.raises(ValueError, match="two keys that both become"):
            codec_for(dict[str, Any]).encode(value)


def test_bytes_beside_another_type_are_refused_where_they_are_declared() -> None:
    @make
    async def main() -> None:
        await signal("photo", bytes | str | None)

    said = r"can't be distinguished from str. Declare `bytes`, .*\(test_untyped.py:\d+ in main\)"
    with pytest.raises(AssertionError, match=said):
        run(main, cut=0, close=0)


def test_readers_of_streams_get_json() -> None:
    message = [b"\xff", ORDER, Fraction(1, 3), Ratio(value=float("nan"))]
    expected = b'["/w==",{"total":"1.10","due":"2026-01-02T00:00:00Z"},"1/3",{"value":null}]'
    assert encode_message(message) == expected
