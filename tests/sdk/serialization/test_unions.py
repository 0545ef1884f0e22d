"""Values of declared types come back equal, or are refused: pairs of types in many places."""

from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from itertools import combinations
from pathlib import Path
from random import Random
from typing import Annotated, Any, Literal, NamedTuple, NewType, Union
from uuid import UUID

import pytest
from pydantic import BaseModel, create_model
from tests.sdk.handler_runs import make, run
from typing_extensions import TypedDict

from perdure import Object, State, handler, state, step
from perdure.sdk.serialization.codec_interface import Ambiguous
from perdure.sdk.serialization.codecs import codec_for

ID = str(UUID(int=5))


class Color(Enum):
    RED = "red"


class Tone(StrEnum):
    RED = "red"


class Rank(IntEnum):
    FIRST = 1


class Number(Enum):
    ONE = 1


@dataclass
class Order:
    x: int


@dataclass
class Refund:
    x: int


class Model(BaseModel):
    x: int


class Row(TypedDict):
    x: int


class Pair(NamedTuple):
    x: int
    y: str = "a"


VALUES: dict[Any, list[Any]] = {
    str: [
        "red",
        "",
        ID,
        "2026-01-02",
        "2026-01-02T00:00:00",
        "10:00:00",
        "P1D",
        "1.5",
        "/a",
        "Kg==",
    ],
    int: [0, 1, -(2**63), 2**70 + 1],
    float: [0.5, 1.0, 1e300],
    bool: [True],
    bytes: [b"hi", b""],
    UUID: [UUID(int=5)],
    datetime: [datetime(2026, 1, 2), datetime(2026, 1, 2, 3, tzinfo=UTC)],
    date: [date(2026, 1, 2)],
    time: [time(10)],
    timedelta: [timedelta(1)],
    Decimal: [Decimal("1.50"), Decimal(1)],
    Path: [Path("/a")],
    Color: [Color.RED],
    Tone: [Tone.RED],
    Rank: [Rank.FIRST],
    Number: [Number.ONE],
    Literal["red"]: ["red"],
    Order: [Order(1)],
    Refund: [Refund(1)],
    Model: [Model(x=1)],
    Row: [{"x": 1}],
    Pair: [Pair(1)],
    dict[str, int]: [{"x": 1}, {}],
    list[int]: [[1], []],
    tuple[int, ...]: [(1,), ()],
    set[int]: [{1}],
    list[str]: [[ID]],
    list[UUID]: [[UUID(int=5)]],
}


def _dataclass(hint: Any) -> Any:
    return make_dataclass("Made", [("a", hint)])


def _model(hint: Any) -> Any:
    return create_model("Shaped", a=(hint, ...))


PLACES: list[tuple[Callable[[Any], Any], Callable[[Any, Any], Any]]] = [
    (lambda hint: hint, lambda _, value: value),
    (lambda hint: list[hint], lambda _, value: [value]),
    (lambda hint: dict[str, hint], lambda _, value: {"a": value}),
    (lambda hint: tuple[int, hint], lambda _, value: (1, value)),
    (lambda hint: hint | None, lambda _, value: value),
    (lambda hint: Annotated[hint, "a note"], lambda _, value: value),
    (lambda hint: NewType("Named", hint), lambda _, value: value),
    (lambda hint: TypedDict("Typed", {"a": hint}), lambda _, value: {"a": value}),  # type: ignore[operator]
    (_dataclass, lambda made, value: made(value)),
    (_model, lambda model, value: model.model_construct(a=value)),
]
"""Types that have another one as a part, and what makes their values."""


def test_values_of_unions_come_back_equal_or_are_refused() -> None:
    random, refused, kept = Random(1), 0, 0
    for pair in random.sample(list(combinations(VALUES, 2)), 100):
        enclose, make_value = random.choice(PLACES)
        hint = enclose(Union[pair])  # noqa: UP007
        codec = codec_for(hint)
        for part in VALUES[pair[0]] + VALUES[pair[1]]:
            value = make_value(hint, part)
            try:
                content, found = codec.record(value)
            except ValueError:
                refused += 1
                assert codec.decode(codec.write(value)) != value, (hint, value)
            else:
                kept += 1
                assert found == codec.decode(content) == value, (hint, value)
    assert kept > 5 * refused > 0


class Message(BaseModel):
    at: str | datetime
    due: datetime | None = None
    order: Order | Refund | None = None
    notes: dict[str, Any] = {}
    next: "Message | None" = None


@pytest.mark.parametrize(
    ("fields", "found"),
    [
        ({"due": "2026-01-02T00:00:00"}, {"due": datetime(2026, 1, 2)}),
        ({"order": {"x": 1}}, {"order": Order(1)}),
        ({"notes": {"at": datetime(2026, 1, 2)}}, {"notes": {"at": "2026-01-02T00:00:00"}}),
        ({"next": Message(at="now")}, {"next": Message(at="now")}),
    ],
)
def test_value_of_another_type_becomes_what_is_declared(fields: Any, found: Any) -> None:
    value = Message.model_construct(at="now", **fields)
    assert codec_for(Message).record(value)[1] == Message.model_construct(at="now", **found)


def test_place_within_a_model_that_has_itself_is_named() -> None:
    inner = Message(at=datetime(2026, 1, 2))
    with pytest.raises(Ambiguous, match=r"^next\.at is of type datetime, .* as str, because both"):
        codec_for(Message).encode(Message(at="now", next=inner))


@pytest.mark.parametrize("enclose", [lambda hint: hint, _dataclass, _model])
@pytest.mark.parametrize("key", [1, date(2026, 1, 2), None])
def test_key_that_would_come_back_as_text_is_refused(
    key: Any, enclose: Callable[[Any], Any]
) -> None:
    hint = enclose(dict[type(key) | str, Path | None])  # type: ignore[misc]
    value = {key: None} if enclose(int) is int else hint(a={key: None})
    with pytest.raises(Ambiguous, match="different keys"):
        codec_for(hint).encode(value)


def test_step_pauses_with_its_name_and_line() -> None:
    @step
    def find() -> UUID | str:
        return ID

    @make
    async def main() -> None:
        await find()

    found = r"step find \(test_unions.py:\d+\) .*type str, .* as UUID, .*only one .* in main\)"
    with pytest.raises(AssertionError, match=found):
        run(main, cut=0, close=0)


class Shelf(Object, elsewhere=True):
    label: State[UUID | str] = state("")

    @handler
    async def write(self, label: str) -> None:
        self.label = label

    @handler
    async def copy(self, label: UUID | str) -> None: ...


def test_state_and_arguments_are_refused_with_their_name() -> None:
    assert run(Shelf.handlers["write"], key="a", input=b'"tea"').value.content == b""
    with pytest.raises(
        AssertionError, match=r"in write gives Shelf.label .* as UUID, because both"
    ):
        run(Shelf.handlers["write"], key="a", input=f'"{ID}"'.encode())
    with pytest.raises(TypeError, match=r"the argument label can't be serialized: .* as UUID"):
        Shelf.handlers["copy"].signature.encode((ID,), {})


def test_result_that_callers_would_misread_is_refused() -> None:
    @make
    async def main() -> str | datetime:
        return datetime(2026, 1, 2)

    with pytest.raises(AssertionError, match="another type: the value is of type datetime"):
        run(main)


class Bill(Object, elsewhere=True):
    due: State[date | None] = state(None)

    @handler
    async def delay(self, until: str) -> int:
        self.due = until  # type: ignore[assignment]
        return self.due.year  # type: ignore[union-attr]


def test_text_for_a_date_of_the_state_is_a_date_at_once() -> None:
    found = run(Bill.handlers["delay"], key="a", input=b'"2026-01-02"')
    assert found.value.content == b"2026"
