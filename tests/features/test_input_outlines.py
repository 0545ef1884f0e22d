"""The server refuses an input only if the handler's own decoder would refuse it."""

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag, IntEnum
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NotRequired
from uuid import UUID

import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, BeforeValidator, ConfigDict, Field
from typing_extensions import TypedDict

from perdure import TerminalError
from perdure.node.registry.input_check import find_problem
from perdure.sdk.serialization.signature import Signature, read_signature

pytestmark = pytest.mark.slow


class Colour(Enum):
    RED = "red"


class Forgiving(Enum):
    RED = "red"

    @classmethod
    def _missing_(cls, value):
        return cls.RED


class Level(IntEnum):
    LOW = 1


class Rights(Flag):
    READ = 1
    WRITE = 2


class Pair(NamedTuple):
    a: int
    b: int = 0


@dataclass
class Tree:
    a: int
    b: "list[Tree]" = field(default_factory=list)


@dataclass
class Derived:
    a: int
    b: int = field(init=False)

    def __post_init__(self):
        self.b = self.a


class Partial(TypedDict):
    a: int
    b: NotRequired[str]


class Renamed(
    msgspec.Struct, rename={"c": "a"}, tag="x", tag_field="b", forbid_unknown_fields=True
):
    c: Annotated[int, msgspec.Meta(gt=0)]


class Row(msgspec.Struct, array_like=True):
    a: int


class Lax(BaseModel):
    a: int
    b: str = None


class Strict(BaseModel, strict=True, extra="forbid"):
    a: int
    b: Annotated[int, Field(strict=False)] = 0


class Aliased(BaseModel, extra="forbid"):
    c: int = Field(validation_alias=AliasChoices("a", AliasPath("b", 0)))


class Coercing(BaseModel):
    model_config = ConfigDict(coerce_numbers_to_str=True, str_strip_whitespace=True)
    a: str = Field(max_length=1)


class Unwrapping(BaseModel):
    a: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def wrap(cls, value):
        return value if isinstance(value, dict) else {"a": 0}


class Initialized(BaseModel):
    a: int

    def __init__(self, **fields):
        super().__init__(a=0)


class Cat(BaseModel):
    b: Literal["x"]
    a: int


class Dog(BaseModel):
    b: Literal["red"] = "red"


class Nested(BaseModel):
    a: "Nested | int"


TYPES = [
    *(int, float, str, bool, bytes, Decimal, UUID, Path, Any, int | str | None),
    *(datetime, date, time, timedelta, datetime | int, datetime | None),
    *(Colour, Forgiving, Level, Rights, Literal["red", 1], Literal[1], Literal[True]),
    *(list[int], set[int], tuple[int, str], tuple[int, ...], tuple[()], Iterable[int]),
    *(dict[str, int], dict[int, str], Pair, Tree, Derived, Partial, Tree | Derived),
]
MSGSPEC_ONLY = [Renamed, Row, bytearray]
MODELS = [
    *(Lax, Strict, Aliased, Coercing, Unwrapping, Initialized, Nested, pydantic.RootModel[int]),
    *(Annotated[Cat | Dog, Field(discriminator="b")], Annotated[int, Field(gt=0)]),
    *(Annotated[int, BeforeValidator(lambda _: 0)], list[pydantic.OnErrorOmit[int]]),
    *(pydantic.Json[int], pydantic.SecretStr, pydantic.HttpUrl, pydantic.AwareDatetime),
]
SCALARS = [
    *(None, True, 0, 1, 3, -1, 1.0, 1.5, 1e30, 10**30, float("nan"), 1471015408),
    *("", "1", " 1 ", "1.5", "true", "red", "x", "NaN", "AQ==", "\ud83d", "PT1H", "P1Y"),
    *("2016-08-12", "15:23:28", "15:23:28+0200", "15:23:28.123456789z", "23:59:59.9999999"),
    *("2016-08-12T15:23:28", "2016-08-12t15:23:28.123456789z", "2016-08-12 15:23:28 UTC"),
    *("2016-08-12 15:23:28 +0200", "2016-08-12 15:23:28 CST", "0001-01-01T00:00:00+23:59"),
    *(str(UUID(int=7)), UUID(int=7).hex, "https://example.com"),
]
VALUES = [
    *SCALARS,
    *([], {}, [1, "x"], [1, 2, 3], {"1": "x"}, {"c": 1}, {"b": [1]}, {"a": {"a": "x"}}),
    *([each] for each in SCALARS),
    *({"a": each} for each in SCALARS),
    *({"a": 1, "b": each} for each in SCALARS),
    {"a": "1", "b": [{"a": 1}]},
]


def signature_of(hint: Any) -> Signature:
    def handle(event): ...

    handle.__annotations__ = {"event": hint}
    return read_signature(handle)


def judge(signature: Signature, value: object) -> str:
    return find_problem(msgspec.json.encode([signature.outline()]).decode(), encode(value))


def encode(value: object) -> bytes:
    return json.dumps(value).encode()


def check_refusals(signature: Signature, values: list[object]) -> None:
    for value in values:
        if problem := judge(signature, value):
            with pytest.raises((TerminalError, TypeError)):
                signature.decode(encode(value))
                pytest.fail(f"the handler reads {value!r}, but the server reports: {problem}")


@pytest.mark.parametrize("hint", [*TYPES, *MSGSPEC_ONLY, *MODELS])
def test_refused_argument_is_unreadable(hint):
    check_refusals(signature_of(hint), VALUES)


@pytest.mark.parametrize("is_strict", [False, True])
@pytest.mark.parametrize("hint", [*TYPES, *MODELS])
def test_refused_field_of_a_model_is_unreadable(hint, is_strict):
    model = pydantic.create_model("Event", __config__=ConfigDict(strict=is_strict), f=(hint, ...))
    check_refusals(signature_of(model), [{}, *({"f": each} for each in VALUES)])


def test_refused_arguments_are_unreadable():
    def both(a: int, b: str): ...
    def first(a: int, b: str = ""): ...
    def record(event: Tree, c: int = 0): ...
    def neither(a: list[int] = [], b: bytes = b""): ...  # noqa: B006

    for function in (both, first, record, neither):
        check_refusals(read_signature(function), VALUES)
    assert judge(read_signature(first), {"a": "1"}).startswith("a: ")
    assert judge(read_signature(first), "1").startswith("value: ")
    assert judge(read_signature(record), {"event": 1}).startswith("event: ")


@pytest.mark.parametrize(
    ("hint", "value", "problem"),
    [
        (int, "1500", "valid integer"),
        (Colour, "blue", "'red'"),
        (datetime, 1471015408, "a time such as"),
        (datetime, "2016-08-12 15:23:28 CST", "a time such as"),
        (date | None, "yesterday", "valid date"),
        (list[Tree], [{"b": []}], "0.a: Field required"),
        (Renamed, {"a": 0}, "greater than 0"),
        (Lax, {"a": "one"}, "a: Input should be a valid integer"),
        (Strict, {"a": "1"}, "a: Input should be a valid integer"),
        (Strict, {"a": 1, "z": 1}, "z: Extra inputs"),
        (Aliased, {}, "a: Field required"),
        (Cat | Lax, {"b": "x"}, "Cat.a: Field required"),
    ],
)
def test_common_mistakes_are_refused(hint, value, problem):
    assert problem in judge(signature_of(hint), value)


def test_outline_of_a_huge_type_is_bounded():
    hint = int
    for level in range(20):
        hint = msgspec.defstruct(f"Level{level}", [(name, hint) for name in "abc"])
    signature = signature_of(hint)
    assert len(msgspec.json.encode(signature.outline())) < 100_000
    assert "Field required" in judge(signature, {})


@pytest.mark.parametrize("outlines", ["{", '[{"body": {"type": "new"}}]', '[{"body": {}}]', "[]"])
def test_unknown_outline_refuses_nothing(outlines):
    assert find_problem(outlines, b"1") == ""
