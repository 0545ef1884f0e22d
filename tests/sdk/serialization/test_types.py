"""Arguments and results of all kinds of types, and values that don't fit."""

import sys
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from math import isnan, nan
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, NewType
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pytest
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    GetPydanticSchema,
    PlainSerializer,
    computed_field,
)
from pydantic_core import core_schema
from typing_extensions import TypeAliasType

from perdure import Service
from perdure.sdk.detectors import guard
from perdure.sdk.errors import TerminalError
from perdure.sdk.serialization.codecs import codec_for
from perdure.sdk.serialization.copies import copy_value
from perdure.sdk.serialization.signature import read_signature
from perdure.sdk.serialization.untyped import encode_untyped
from perdure.sdk.serving.manifest import make_manifest


@dataclass
class Item:
    name: str
    cents: int = 100


@dataclass
class Gift:
    text: str


class Order(BaseModel):
    items: list[str]


@dataclass(slots=True)
class Point:
    x: float


@dataclass
class Bounded:
    count: Annotated[int, msgspec.Meta(gt=0)]


@dataclass
class Flags:
    by_bool: dict[bool, int]
    by_path: dict[Path, int]


@dataclass
class Growing:
    count: int

    def __post_init__(self) -> None:
        self.count += 1


class Named(BaseModel):
    """A model whose form other programs know: with the names of its fields, and computed ones."""

    model_config = ConfigDict(populate_by_name=True)
    user_id: int = Field(alias="userId")
    nickname: str | None = None

    @computed_field  # type: ignore[prop-decorator]
    @property
    def label(self) -> str:
        return f"#{self.user_id}"


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (int, 5),
        (str, "Größe"),
        (bytes, b"\xff\0"),
        (None, None),
        (list[Item], [Item("tea"), Item("cake", 5)]),
        (dict[str, Item | None], {"a": None}),
        (datetime, datetime(2026, 1, 2, tzinfo=UTC)),
        (Order, Order(items=["tea"])),
        (list[Order], [Order(items=[])]),
        (list[Item | Gift], [Gift("a card"), Item("tea")]),
        (Annotated[int, Field(gt=0)], 1),
        (Any, {"a": [1, None]}),
        (dict[str, object], {"a": [1, None]}),
        (list[dict[str, object] | None], [{"a": 1}, None]),
        (Item, Item("null", 2**70)),
        (Point, Point(0.1)),
        (Bounded, Bounded(1)),
        (dict[Path, int], {Path("/a"): 1}),
        (list[dict[bool, int]], [{True: 1}]),
        (dict[int | str, int], {"1": 1}),
        (Flags, Flags({True: 1}, {Path("/a"): 2})),
    ],
)
def test_values_round_trip(hint: Any, value: object) -> None:
    codec = codec_for(hint)
    assert codec.decode(codec.encode(value)) == value


def _without_name() -> Item:
    item = Item("tea")
    del item.name
    item.label = "tea"  # type: ignore[attr-defined]
    return item


@pytest.mark.parametrize(
    "value",
    [Item(5), Item("tea", 1.5), Bounded(-1), Growing(1), Point(2**53 + 1), _without_name()],
)
def test_value_that_would_come_back_as_another_is_refused(value: object) -> None:
    with pytest.raises(ValueError):  # each has another reason
        codec_for(type(value)).encode(value)


class Markup(str):
    """Text as templates return it."""


class Mean(float):
    """A number as libraries for statistics return it."""


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (str, Markup("<p>")),
        (float, Mean(1.5)),
        (list[float | None], [Mean(1.5), None, float("inf")]),
        (Item, Item(Markup("tea"))),
        (Any, {"mean": Mean(1.5)}),
        (Mapping[str, int], MappingProxyType({"a": 1})),
    ],
)
def test_derived_text_and_numbers_come_back_equal(hint: Any, value: object) -> None:
    codec = codec_for(hint)
    assert codec.decode(codec.encode(value)) == value


@dataclass
class Reading:
    place: str
    celsius: float = field(default=nan, compare=False)


def test_nan_comes_back_from_a_field_that_comparisons_leave_out() -> None:
    content, found = codec_for(Reading).record(Reading("roof"))
    assert content == b'{"place":"roof","celsius":NaN}'
    assert isnan(found.celsius)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (list[Order], [Order(items=["tea"])]),
        (dict[str, Path], {"a": Path("/a")}),
        (list[Named | None], [Named(userId=7), None]),
        (defaultdict[str, int], defaultdict(int, a=1)),
    ],
)
def test_value_for_a_receiver_that_declares_its_type(hint: Any, value: object) -> None:
    assert codec_for(hint).decode(encode_untyped(value)) == value


def test_decimal_that_is_no_number_comes_back() -> None:
    assert codec_for(Decimal).record(Decimal("NaN"))[1].is_nan()


def test_hour_that_a_clock_repeats_comes_back() -> None:
    moment = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
    codec = codec_for(datetime)
    found = codec.decode(codec.encode(moment))
    assert (found.isoformat(), found.timestamp()) == (moment.isoformat(), moment.timestamp())


@pytest.mark.parametrize(
    ("hint", "text"), [(UUID | str, str(UUID(int=5))), (date | str, "2026-01-02")]
)
def test_text_that_would_come_back_as_something_else_is_refused_in_tests(
    hint: Any, text: str
) -> None:
    codec = codec_for(hint)
    assert codec.decode(codec.encode("tea")) == "tea"
    guard.install()
    try:
        with pytest.raises(ValueError, match=r"of type str, but would be deserialized as .*both"):
            codec.encode(text)
    finally:
        guard.remove()


class Client: ...


Json = dict[str, "Json"] | list["Json"] | int  # type: ignore[misc]


class WithClient(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)
    client: Client


@pytest.mark.parametrize("hint", [Callable[[], int], list[type[int]], type, WithClient])
def test_objects_of_python_are_refused_where_they_are_declared(hint: Any) -> None:
    with pytest.raises(TypeError, match="not JSON-serializable"):
        codec_for(hint)


@attrs.define
class Account:
    _balance: int


@attrs.define
class Counter:
    _sum: int = attrs.field(init=False, default=0)


@attrs.define
class Wallet:
    _cents: int = 0


def test_private_field_that_would_be_lost_is_refused_where_it_is_declared() -> None:
    with pytest.raises(TypeError, match=r"Account\._balance wouldn't be recorded, .* Rename it"):
        codec_for(list[Account])
    assert codec_for(Counter).record(Counter())[1] == Counter()
    assert codec_for(Wallet).record(Wallet())[1] == Wallet()
    with pytest.raises(ValueError, match="_cents"):
        codec_for(Wallet).record(Wallet(5))
    assert copy_value(account := Account(1)) is not account  # a step gets a copy all the same


@dataclass(slots=True)
class Parcel(Item):
    """Has slots and a ``__dict__``."""

    weight: int = 1
    gift: Item | None = None


def test_defaults_are_passed_on() -> None:
    """Also to programs in other languages, and after a change of the default."""
    codec = codec_for(dict[str, list[Item | None]])
    found = codec.decode(b'{"a":[{"name":"tea"},null]}')
    assert codec.encode(found) == b'{"a":[{"name":"tea","cents":100},null]}'
    parcel = codec_for(Parcel).decode(b'{"name":"tea","gift":{"name":"cup"}}')
    parcel.weight = 2
    assert (codec_for(Parcel).record(parcel)[1], parcel.gift) == (parcel, Item("cup"))
    assert b'"gift":{"name":"cup","cents":100}' in codec_for(Parcel).encode(parcel)


def test_type_that_has_itself_without_a_name_is_refused() -> None:
    with pytest.raises(TypeError, match="declare it as a TypeAliasType"):
        codec_for(Json)


def test_type_that_has_itself_comes_back() -> None:
    names = {"TypeAliasType": TypeAliasType}
    if sys.version_info >= (3, 12):
        exec("type Json = dict[str, Json] | list[Json] | int", names)
    else:
        exec("Json = TypeAliasType('Json', 'dict[str, Json] | list[Json] | int')", names)
    codec = codec_for(names["Json"])
    assert codec.decode(codec.encode({"a": [1, {}]})) == {"a": [1, {}]}


@pytest.mark.parametrize("key", [NewType("Place", tuple[int, int]), tuple[int, int], frozenset])
def test_keys_that_have_parts_are_refused_where_they_are_declared(key: Any) -> None:
    with pytest.raises(TypeError, match=r"keys that JSON doesn't support\. Use a list of pairs"):
        codec_for(dict[key, int])


def test_type_without_a_schema_hides_no_service() -> None:
    either = core_schema.union_schema([core_schema.int_schema(), core_schema.callable_schema()])
    hint = Annotated[Any, GetPydanticSchema(lambda *_: either), PlainSerializer(int)]
    shop = Service("Shop", elsewhere=True)

    async def buy(count: Any) -> None: ...

    buy.__annotations__["count"] = hint
    shop.handler(buy)
    assert b'"buy"' in make_manifest([shop], 4, is_streaming=True)


def test_model_with_bytes_that_are_no_text_is_told_how_to_write_them() -> None:
    class File(BaseModel):
        content: bytes

    with pytest.raises(ValueError, match='ser_json_bytes="base64"'):
        codec_for(File).encode(File(content=b"\xff"))


@pytest.mark.parametrize(
    ("hint", "value", "content"),
    [
        (Named, Named(user_id=7), b'{"user_id":7,"nickname"\t:null,"label":"#7"}'),
        (Item | None, Item("tea"), b'{"name":"tea","cents":100}'),
        (list[float | None], [1.0, None], b"[1.0,null]"),
        (datetime, datetime(2026, 1, 2, tzinfo=UTC), b'"2026-01-02T00:00:00Z"'),
        (bytes, b"\xff", b"\xff"),
    ],
)
def test_recorded_form_stays_the_same(hint: Any, value: object, content: bytes) -> None:
    assert codec_for(hint).encode(value) == content


def test_bytes_beside_other_arguments_are_text() -> None:
    def store(name: str, content: bytes) -> None: ...

    signature = read_signature(store)
    payload = signature.encode(("a", b"\xff"), {})
    assert payload == b'{"name":"a","content":"/w=="}'
    assert signature.decode(payload)["content"] == b"\xff"
    assert signature.decode(b'{"name":"a","content":{"b":1}}')["content"] == b'{"b":1}'


def test_type_that_cannot_be_encoded_is_named() -> None:
    class Socket:
        pass

    def handler(connection: Socket) -> None: ...

    handler.__annotations__["connection"] = Socket
    with pytest.raises(TypeError, match=r"handler \(test_types.py:\d+\): the type of connection"):
        read_signature(handler)


def test_several_arguments_are_an_object_with_their_names() -> None:
    def buy(item: str, count: int = 1, gift: Item | None = None) -> None: ...

    signature = read_signature(buy)
    assert signature.encode(("tea",), {"count": 2}) == b'{"item":"tea","count":2}'
    assert signature.decode(b'{"item":"tea","gift":{"name":"x"}}') == {
        "item": "tea",
        "gift": Item("x"),
    }
    assert signature.schema() is not None


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        (b'{"count":1}', "item is missing"),
        (b'{"item":5}', "item: Expected `str`, got `int`"),
        (b"[1]", "item: Expected `str`, got `array`"),
        (b"{", "the body"),
    ],
)
def test_wrong_input_is_a_result_that_names_the_field(payload: bytes, message: str) -> None:
    def buy(item: str, count: int = 1) -> None: ...

    with pytest.raises(TerminalError, match=message) as failed:
        read_signature(buy).decode(payload)
    assert failed.value.code == 400


def test_calls_are_checked_like_those_of_functions() -> None:
    def buy(item: str) -> None: ...

    with pytest.raises(TypeError, match="too many"):
        read_signature(buy).encode(("tea", 1), {})


def test_default_that_its_type_lacks_is_left_to_the_handler() -> None:
    missing = object()

    def find(name: str = missing) -> None: ...  # type: ignore[assignment]
    def count(least: int = None) -> None: ...  # type: ignore[assignment]  # noqa: RUF013
    def store(name: str, content: bytes = None) -> None: ...  # type: ignore[assignment]  # noqa: RUF013

    assert read_signature(find).encode((), {}) == b""
    for function, arguments in ((count, ()), (count, (None,)), (store, ("a", None))):
        signature = read_signature(function)
        found = signature.decode(signature.encode(arguments, {}))
        assert [*found.values()][-1] is None


def test_argument_without_a_name_is_refused() -> None:
    def buy(item: str, /) -> None: ...

    with pytest.raises(TypeError, match="item can't be positional-only"):
        read_signature(buy)
