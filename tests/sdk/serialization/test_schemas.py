"""What pydantic writes comes back equal: enums, an ``Iterable``, and fields of generic bases."""

from collections.abc import Iterable
from dataclasses import dataclass, make_dataclass
from datetime import date
from enum import Enum
from fractions import Fraction
from pathlib import Path
from typing import Any, Generic, Literal, NamedTuple, TypeVar, cast
from uuid import UUID

import pytest
from pydantic import BaseModel, ConfigDict
from typing_extensions import TypedDict

from perdure.sdk.serialization.codec_interface import Ambiguous
from perdure.sdk.serialization.codecs import codec_for

T = TypeVar("T")
U = TypeVar("U")
DAY = date(2026, 1, 2)


class Planet(Enum):
    EARTH = (5.97, 6.37)
    MARS = (0.64, 3.39)

    def __init__(self, mass: float, radius: float) -> None:
        self.mass, self.radius = mass, radius


class Holiday(Enum):
    NEW_YEAR = date(2026, 1, 1)


class Part(Enum):
    HALF = Fraction(1, 2)
    NOTHING = None


class Size(Enum):
    SMALL = 1
    LARGE = 2**70


class Number(Enum):
    ONE = 1
    TEXT = "1"


class Missing(Enum):
    TOKEN = object()


@dataclass
class Trip:
    to: Planet
    photo: bytes
    luggage: Path | None = None


class Plan(BaseModel):
    stops: list[Planet]
    days: dict[Size, Holiday | None]
    next: "Plan | None" = None


class Message(TypedDict, total=False):
    """As the client of OpenAI declares it."""

    content: str | Iterable[Planet]
    calls: Iterable[int]


class Answer(BaseModel):
    parts: Iterable[Message]


@dataclass
class Page(Generic[T]):
    items: list[T]


@dataclass
class Days(Page[date]):
    """Pydantic writes it, because of the path."""

    source: Path | None = None


@dataclass
class Folder(Page["Folder | bytes"]):
    path: Path


@dataclass
class Mixed(Page[UUID | str]):
    path: Path | None = None


@dataclass
class Sorted(Page[U], Generic[U]):
    path: Path | None = None


class Entry(TypedDict, Generic[T]):
    at: T


class FileEntry(Entry[date]):
    path: Path


class Span(NamedTuple, Generic[T]):
    start: T


class DaySpan(Span[date]): ...


class Calendar(BaseModel):
    days: Days
    span: DaySpan


@pytest.mark.parametrize(
    ("hint", "value", "content"),
    [
        (Planet, Planet.MARS, b"[0.64,3.39]"),
        (list[Holiday | None], [Holiday.NEW_YEAR, None], b'["2026-01-01",null]'),
        (dict[Planet, Part], {Planet.MARS: Part.HALF}, b'{"0.64,3.39":"1/2"}'),
        (dict[Size, Size], {Size.LARGE: Size.SMALL}, b'{"%d":1}' % 2**70),
        (dict[Literal[1, 2], Path], {1: Path("a")}, b'{"1":"a"}'),
        (list[Message], [{"content": "hi"}, {"calls": [1]}], b'[{"content":"hi"},{"calls":[1]}]'),
        (Trip, Trip(Planet.MARS, b"\xff"), b'{\t\t"to":[0.64,3.39],"photo":"_w==","luggage":null}'),
        (
            Plan,
            Plan(stops=[], days={}, next=Plan(stops=[Planet.MARS], days={Size.SMALL: None})),
            b'{"stops":[],"days":{},"next":{"stops":[[0.64,3.39]],"days":{"1":null},"next"\t:null}}',
        ),
    ],
)
def test_member_comes_back_from_what_json_has_for_it(hint: Any, value: Any, content: bytes) -> None:
    codec = codec_for(hint)
    assert codec.encode(value) == content
    assert codec.decode(content) == value


class Hero(BaseModel):
    """Takes what it gets without a check, as the tables of SQLModel do."""

    model_config = cast("ConfigDict", {"table": True})
    born: date

    def __init__(self, **fields: Any) -> None:
        made = self.model_construct(**fields)
        for name in BaseModel.__slots__:
            object.__setattr__(self, name, getattr(made, name))

    @classmethod
    def model_validate(cls, obj: Any, **_: Any) -> "Hero":
        return cls(born=date.fromisoformat(obj["born"]))


class Team(BaseModel):
    heroes: list[Hero]


def test_field_of_a_table_has_its_type() -> None:
    team = Team(heroes=[Hero(born=DAY)])
    assert codec_for(Team).record(team)[1].heroes[0].born == DAY


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Days, Days([DAY])),
        (Folder, Folder([Folder([b"\xff"], Path("a"))], Path("b"))),
        (list[FileEntry], [{"at": DAY, "path": Path("a")}]),
        (Calendar, Calendar(days=Days([DAY]), span=DaySpan(DAY))),
        (Sorted[int], Sorted([1])),
    ],
)
def test_field_of_a_generic_base_comes_back(hint: Any, value: Any) -> None:
    codec = codec_for(hint)
    assert codec.decode(codec.encode(value)) == value


def test_field_of_a_generic_base_has_its_type() -> None:
    schema = codec_for(Days).schema()
    assert schema is not None
    assert schema["properties"]["items"]["items"] == {"type": "string", "format": "date"}
    with pytest.raises(
        Ambiguous, match=r"^items\[0\] is of type str, but would be deserialized as UUID"
    ):
        codec_for(Mixed).encode(Mixed([str(UUID(int=5))]))


def test_field_whose_type_pydantic_loses_is_refused_where_it_is_declared() -> None:
    with pytest.raises(
        TypeError, match=r"inherits items from a generic base class\. Repeat the declaration in"
    ):
        codec_for(Sorted[date])


def test_member_that_would_come_back_as_another_is_refused() -> None:
    with pytest.raises(Ambiguous, match="would be deserialized as NoneType"):
        codec_for(Part | None).encode(Part.NOTHING)
    with pytest.raises(ValueError, match="different keys"):
        codec_for(dict[Number, int]).encode({Number.ONE: 1})


def test_objects_of_python_are_refused_where_they_are_declared() -> None:
    with pytest.raises(TypeError, match="not JSON-serializable"):
        codec_for(list[Missing])
    with pytest.raises(TypeError, match="keys that JSON doesn't support"):
        codec_for(dict[Enum("Sides", {"BOTH": {"left", "right"}}), int])  # type: ignore[misc]
    assert codec_for(str | Missing).encode("tea") == b'"tea"'


def test_items_that_pydantic_reads_once_are_kept() -> None:
    codec = codec_for(Answer)
    answer = Answer(parts=[{"calls": [1, 2]}])
    content, found = codec.record(answer)
    assert content == codec.encode(answer) == codec.write(found) == b'{"parts":[{"calls":[1,2]}]}'
    assert codec.decode(content).parts == [{"calls": [1, 2]}]


class Line(BaseModel):
    count: int = 1


@dataclass
class Basket:
    lines: list[Line]


@pytest.mark.parametrize(
    ("hint", "wrap"),
    [
        (list[Line], lambda lines: lines),
        (Iterable[Line], lambda lines: lines),
        (list[Line] | None, lambda lines: lines),
        (dict[str, list[Line]], lambda lines: {"a": lines}),
        (Basket, Basket),
    ],
)
def test_iterator_is_refused_instead_of_being_stored_empty(hint, wrap):
    codec, lines = codec_for(hint), [Line(), Line(count=2)]
    assert codec.record(wrap(lines))[1] == wrap(lines)
    with pytest.raises(ValueError, match="is an iterator"):
        codec.record(wrap(line for line in lines))


def test_default_that_json_lacks_gives_no_warning() -> None:
    made = make_dataclass("Made", [("path", Path), ("mark", bytes, b"\xff")])
    schema = codec_for(made).schema()
    assert schema is not None and schema["required"] == ["path"]


@dataclass
class Club:
    lead: "Member | None"


@dataclass
class Member:
    club: Club | None


def test_schema_of_mutually_recursive_types_defines_both():
    assert set(codec_for(Club).schema()["$defs"]) == {"Club", "Member"}
