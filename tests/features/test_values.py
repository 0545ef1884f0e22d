"""Values of all kinds: called, kept as state, returned from steps, crashed and replayed."""

import uuid
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag, StrEnum
from pathlib import Path, PurePosixPath
from typing import Any, Generic, Literal, NamedTuple, NotRequired, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pytest
from pydantic import (
    AliasChoices,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    PrivateAttr,
    RootModel,
    SecretStr,
    computed_field,
)
from pydantic.alias_generators import to_camel

from perdure import Object, Service, State, handler, mapping, state, step
from perdure.testing import Durable

T = TypeVar("T")
NAN, INFINITY = float("nan"), float("inf")


class Color(Enum):
    RED = "red"


class Size(IntEnum):
    SMALL = 1


class Word(StrEnum):
    TEA = "tea"


class Access(IntFlag):
    READ = 1
    WRITE = 2


@dataclass
class Item:
    name: str
    cents: int = 100
    tags: list[str] = field(default_factory=list)
    count: int = field(init=False, default=1)


@dataclass
class Gift(Item):
    text: str = ""


@dataclass(frozen=True, slots=True)
class Point:
    x: float
    y: float | None = None


@dataclass
class Box(Generic[T]):
    content: T


@dataclass
class Day(Box[date]):
    source: Path | None = None


@dataclass
class Tree:
    name: str
    parts: "list[Tree]" = field(default_factory=list)


class Pair(NamedTuple):
    left: int
    right: str = ""


class Options(TypedDict):
    color: Color
    size: NotRequired[int]


class Row(msgspec.Struct, frozen=True, rename="camel"):
    row_id: int
    seen: datetime | None = None


@attrs.define
class Ticket:
    number: int


class User(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    user_id: int
    full_name: str | None = None


class Payment(BaseModel):
    amount: int = Field(0, alias="amountInCents")


class Swapped(BaseModel):
    left: int = Field(alias="right")
    right: int = Field(alias="left")


class Choices(BaseModel):
    name: str = Field(validation_alias=AliasChoices("n", "label"), serialization_alias="title")


class Cube(BaseModel):
    model_config = ConfigDict(extra="forbid")
    side: int

    @computed_field  # type: ignore[prop-decorator]
    @property
    def volume(self) -> int:
        return self.side**3


class Tagged(BaseModel):
    tags: Json[list[int]]
    mean: float = 0.0


class Cached(BaseModel):
    name: str
    _length: int = PrivateAttr(default=0)


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    name: str


class Page(BaseModel, Generic[T]):
    items: list[T]


class Names(RootModel[list[str]]):
    pass


class Login(BaseModel):
    name: str
    password: SecretStr


def _gift() -> Item:
    item = Item("tea")
    item.count = 7
    return item


KEPT: list[tuple[Any, Any]] = [
    (int, 2**70),
    (float, 1.5),
    (float, NAN),
    (float, -INFINITY),
    (float | None, INFINITY),
    (list[float], [1.0, NAN, INFINITY]),
    (bool, True),
    (str, 'null "Größe" \0'),
    (bytes, b"\xff\0"),
    (list[bytes], [b"\xff", b""]),
    (int | str, "5"),
    (str | None, None),
    (Literal["a", "b"], "b"),
    (list[int], [1, 2]),
    (set[str], {"a", "b"}),
    (frozenset[int], frozenset({1})),
    (tuple[int, str], (1, "a")),
    (tuple[date, ...], (date(2026, 1, 2),)),
    (deque[int], deque([1, 2])),
    (dict[str, Item | None], {"a": Item("tea"), "b": None}),
    (dict[int, str], {1: "a"}),
    (dict[date, list[Pair]], {date(2026, 1, 2): [Pair(1, "a")]}),
    (defaultdict[str, int], defaultdict(int, a=1)),
    (OrderedDict[str, int], OrderedDict(b=1, a=2)),
    (Sequence[int], [1]),
    (Iterable[str], ["a", "b"]),
    (Mapping[str, float], {"a": NAN}),
    (Any, {"a": [1, None, {"b": NAN}]}),
    (dict[str, object], {"a": [1, None]}),
    (Decimal, Decimal("1.10")),
    (uuid.UUID, uuid.UUID(int=5)),
    (datetime, datetime(2026, 7, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))),
    (datetime, datetime(2026, 7, 1, 12, 0, 0, 5)),
    (time, time(12, 30, tzinfo=UTC)),
    (timedelta, timedelta(days=-1, microseconds=3)),
    (Path, Path("a/b")),
    (PurePosixPath, PurePosixPath("/a")),
    (Color, Color.RED),
    (Size, Size.SMALL),
    (Word, Word.TEA),
    (Access, Access.READ | Access.WRITE),
    (Item, _gift()),
    (list[Item], [Item("tea", 5, ["hot"]), Item("cake")]),
    (Point, Point(NAN, INFINITY)),
    (Box[list[Item]], Box([Item("tea")])),
    (Day, Day(date(2026, 1, 2))),
    (Tree, Tree("a", [Tree("b", [Tree("c")])])),
    (Pair, Pair(1, "a")),
    (Options, {"color": Color.RED}),
    (Row, Row(5, datetime(2026, 1, 2, tzinfo=UTC))),
    (Ticket, Ticket(5)),
    (User, User(userId=7)),
    (list[Payment | None], [Payment(amountInCents=7), None]),
    (Swapped, Swapped(right=1, left=2)),
    (Choices, Choices(n="ada")),
    (Cube, Cube(side=2)),
    (Tagged, Tagged(tags="[1]", mean=NAN)),
    (Cached, Cached(name="ada")),
    (Open, Open(name="ada", age=[5])),
    (Page[User], Page[User](items=[User(userId=7)])),
    (Names, Names(["ada"])),
    (dict[str, User | Item], {"a": User(userId=7), "b": Item("tea")}),
]
"""Types with a value. It comes back equal."""


def _annotated(function: Callable[..., Any], hint: Any, *names: str) -> Callable[..., Any]:
    function.__annotations__ = dict.fromkeys((*names, "return"), hint)
    return function


def _declare(hint: Any) -> tuple[Any, Any]:
    """Returns handlers that pass a value of a type on in all ways, and return what comes back."""
    echoes = Service("Echoes")

    async def look(value: Any) -> Any:
        return value

    async def reply(value: Any, count: int) -> Any:
        assert count == 1
        return value

    ask = step(_annotated(look, hint, "value"))
    answer = echoes.handler(_annotated(reply, hint, "value"))
    answer.function.__annotations__["count"] = int

    async def keep(self: Any, value: Any) -> Any:
        self.held = await ask(value)
        self.parts["a"] = await answer(self.held, 1)
        return await self.parts.get("a")

    async def read(self: Any) -> Any:
        return self.held

    members = {
        "__annotations__": {"held": State[hint]},
        "held": state(None),
        "parts": mapping(hint),
        "keep": handler(_annotated(keep, hint, "value")),
        "read": handler(_annotated(read, hint)),
    }
    keeper: Any = type(Object)("Keeper", (Object,), members)
    return echoes, keeper


def _is_same(was: Any, now: Any) -> bool:
    return type(was) is type(now) and (was == now or repr(was) == repr(now))  # NaN isn't itself


@pytest.mark.slow
@pytest.mark.parametrize(("hint", "value"), KEPT, ids=[str(hint) for hint, _ in KEPT])
def test_value_comes_back(durable: Durable, hint: Any, value: Any) -> None:
    echoes, keeper = _declare(hint)
    durable.serve(echoes, keeper, replay="each")
    for found in (durable.run(keeper("a").keep, value), durable.run(keeper("a").read)):
        assert _is_same(value, found.result), found.result
